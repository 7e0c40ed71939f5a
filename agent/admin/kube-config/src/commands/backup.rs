//! `kube-config backup` and `kube-config restore`. The agent handles the cluster's state. This program reads
//! and writes the backup, and runs tar for the volumes.

pub(crate) mod automatic;
mod disks;
mod listing;
mod restore;
mod ssh_hint;
pub(crate) mod target;

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use agent_socket::{AgentRequestError, BackupRequest, DiskSpaceRequest, RestoreRequest, describe_age};
use anyhow::{Context, Result, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use clap::Args;
use cluster::backup::{self, BackupError, IncludedVolumes, Manifest, StateBackup};
use jiff::Timestamp;
use resources::rules::storage::LOCAL_VOLUMES_DIR;
use serde::Serialize;
use volume_copy::{SourceTree, version_of};

use self::restore::RESTORE_LOSS;
use crate::agent_request::{AgentCommandError, fetch_from_agent, post_to_agent, request_agent_info};
use crate::commands::cluster::access::with_kubeconfig_warning;
use crate::commands::install;
use crate::host::agent_settings::AgentSettings;
use crate::host::files::{check_archive_output, write_new_file};
use crate::output::confirmation::{Confirmation, confirm_destruction, confirm_overwrite};
use crate::output::json::print_json;

/// Options of tar that keep everything that a file system knows about a file.
const TAR_OPTIONS: [&str; 4] = ["--numeric-owner", "--xattrs", "--xattrs-include=*", "--acls"];
/// GNU tar exits with this code if files changed while it read them.
const TAR_FILES_CHANGED: i32 = 1;

/// How many unreadable records a message names.
const MAX_NAMED_RECORDS: usize = 10;

/// Reads a backup as a restore does, without a running agent. Returns an error if it cannot be restored, and
/// otherwise the keys of the records that cannot be decrypted.
pub type BackupVerifier = fn(&StateBackup) -> Result<Vec<String>>;

#[derive(Debug, Args)]
pub(crate) struct BackupArgs {
    /// The file to write, or - for the standard output.
    file: PathBuf,
    /// Include the data of the local-path volumes on this node.
    #[arg(long)]
    volumes: bool,
}

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// The backup, or - for the standard input.
    file: PathBuf,
    /// Only verify the backup and describe it.
    #[arg(long)]
    check: bool,
    /// Only put back this node's volumes, for example before it joins again with a new card.
    #[arg(long, conflicts_with_all = ["check", "address", "replace", "force"])]
    only_volumes: bool,
    /// A lost node that this one replaces: its volumes move here, and it is removed from the cluster.
    #[arg(long, value_name = "NODE")]
    replace: Option<String>,
    /// Restore the backup although the cluster still runs. All its nodes return to the state in the backup.
    #[arg(long)]
    force: bool,
    /// This node's address, if it has several.
    #[arg(long)]
    address: Option<IpAddr>,
}

/// A backup in the output of `--json`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct BackupDocument<'a> {
    cluster_id: &'a str,
    revision: u64,
    created: String,
    /// The version of the agent that created it.
    version: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    volumes: Option<&'a IncludedVolumes>,
}

impl<'a> From<&'a Manifest> for BackupDocument<'a> {
    fn from(manifest: &'a Manifest) -> Self {
        Self {
            cluster_id: &manifest.cluster_id,
            revision: manifest.revision,
            created: Timestamp::from_second(manifest.created).unwrap_or_default().to_string(),
            version: &manifest.version,
            volumes: manifest.volumes.as_ref(),
        }
    }
}

/// Executes `kube-config backup`.
pub(crate) async fn run_backup(
    args: &BackupArgs,
    socket: &Path,
    json: bool,
    confirmation: Confirmation,
    verify: BackupVerifier,
) -> Result<()> {
    let is_stdout = check_archive_output(&args.file, "backup", json)?;
    if let Some(hint) = args.file.to_str().and_then(automatic::suggest_for_verb) {
        let warning = format!(
            "This writes the cluster's state and keys to a file named {}. {hint}",
            args.file.display()
        );
        confirm_destruction(confirmation, &warning)?;
    }
    confirm_overwrite(confirmation, &args.file)?;
    // The standard output may be the backup.
    let request = BackupRequest { volumes: args.volumes };
    let archive = BASE64.decode(fetch_from_agent(socket, &request).await?)?;
    let (unreadable_records, manifest) = {
        let backup = StateBackup::read(&mut &*archive)?;
        (verify(&backup)?, backup.manifest)
    };
    let mut inconsistency = None;
    let mut write = |mut output: &mut dyn Write| {
        output.write_all(&archive)?;
        if let Some(volumes) = &manifest.volumes {
            inconsistency = append_volumes(&volumes_directory()?, volumes, &mut output)?;
        }
        anyhow::Ok(output.flush()?)
    };
    if is_stdout {
        write(&mut io::stdout().lock()).context("cannot write the backup")?;
    } else {
        // It contains the CA's key and all Secrets, and only root can read it.
        write_new_file(&args.file, write).with_context(|| format!("cannot write {}", args.file.display()))?;
    }
    ensure_all_readable(&unreadable_records).context("the backup was written")?;
    match inconsistency {
        Some(risk) if confirmation == Confirmation::Given => eprintln!("warning: {risk}"),
        Some(risk) => bail!("the backup was written, but {risk}. To accept this risk, add --yes"),
        None => {}
    }
    if is_stdout {
        return Ok(());
    }
    if json {
        print_json(&BackupDocument::from(&manifest))?;
    } else {
        println!("{}: {}", args.file.display(), describe_backup(&manifest));
    }
    Ok(())
}

fn ensure_all_readable(unreadable_records: &[String]) -> Result<()> {
    ensure!(
        unreadable_records.is_empty(),
        "it can be restored, but {} of its values cannot be decrypted and have to be created again: {}",
        unreadable_records.len(),
        unreadable_records[..unreadable_records.len().min(MAX_NAMED_RECORDS)].join(", ")
    );
    Ok(())
}

fn volumes_directory() -> Result<PathBuf> {
    Ok(AgentSettings::load(Path::new("/"))?.data_dir.join("volumes"))
}

/// Returns the directory that contains a volume. Earlier versions did not put volumes into `data_dir`.
fn find_parent_of_volume<'a>(directory: &'a Path, name: &str) -> Option<&'a Path> {
    [directory, Path::new(LOCAL_VOLUMES_DIR)].into_iter().find(|parent| parent.join(name).exists())
}

/// Returns a message if pods wrote to the volumes meanwhile. The backup stays valid then, because a shell may already have
/// overwritten the previous backup.
fn append_volumes(
    directory: &Path,
    volumes: &IncludedVolumes,
    output: &mut dyn Write,
) -> Result<Option<String>> {
    if volumes.names.is_empty() {
        backup::write_volumes(io::empty(), output)?;
        return Ok(None);
    }
    let mut command = Command::new("tar");
    command.args(["--create", "--sparse", "--one-file-system"]).args(TAR_OPTIONS);
    let mut earlier_versions = Vec::new();
    for name in &volumes.names {
        let parent = find_parent_of_volume(directory, name).unwrap_or(directory);
        command.arg("--directory").arg(parent).arg(name);
        let path = parent.join(name);
        let version = sum_file_versions(&path);
        // A write through a memory mapping changes the version only if the page is clean. A sync before the versions are
        // read would let a pod make the page dirty again unnoticed.
        let _ = File::open(&path).map(rustix::fs::syncfs);
        earlier_versions.push((name.as_str(), path, version));
    }
    let mut tar = command.stdout(Stdio::piped()).spawn().context("cannot run tar")?;
    let archive = tar.stdout.take().context("tar has no output")?;
    backup::write_volumes(archive, output)?;
    let status = tar.wait()?;
    // tar misses a change between two of its reads, such as of a database and of its journal.
    earlier_versions.retain(|(_, path, version)| sum_file_versions(path) != *version);
    let changed_names = Vec::from_iter(earlier_versions.iter().map(|(name, ..)| *name));
    match status.code() {
        Some(0) if changed_names.is_empty() => Ok(None),
        Some(0 | TAR_FILES_CHANGED) => Ok(Some(describe_changed_volumes(&changed_names))),
        _ => bail!("tar failed ({status})"),
    }
}

/// Errors are left to tar, which names the file.
fn sum_file_versions(directory: &Path) -> u64 {
    let mut sum = 0_u64;
    let _ = SourceTree::open(directory).and_then(|tree| {
        tree.walk(|entry| {
            sum = sum.wrapping_add(version_of(&entry.status));
            Ok(())
        })
    });
    sum
}

fn describe_changed_volumes(names: &[&str]) -> String {
    let volumes = if names.is_empty() { "their volumes".to_owned() } else { names.join(", ") };
    format!(
        "pods wrote to {volumes} meanwhile, so a database in this backup may be unusable. Stop these pods first, or use \
         `kube-config auto-backup`"
    )
}

/// Executes `kube-config restore`.
pub(crate) async fn run_restore(
    args: &RestoreArgs,
    socket: &Path,
    json: bool,
    confirmation: Confirmation,
    verify: BackupVerifier,
) -> Result<()> {
    let mut source = open_backup(&args.file)?;
    let backup = StateBackup::read(&mut source)?;
    let manifest = &backup.manifest;
    if !(args.check && json) {
        println!("{}", describe_backup(manifest));
    }
    if args.check {
        backup::read_volumes(manifest, source, io::sink())?;
        ensure_all_readable(&verify(&backup)?).context("the backup is incomplete")?;
        if json {
            return Ok(print_json(&BackupDocument::from(manifest))?);
        }
        println!("The backup is complete.");
        return Ok(());
    }
    if !args.only_volumes {
        if let Err(error) = ensure_all_readable(&verify(&backup)?) {
            eprintln!("warning: the backup is incomplete: {error}");
        }
        install::require_memory_controller()?;
    }
    let info = request_agent_info(socket).await?;
    if !args.only_volumes
        && let Some(fault) = info.faults.iter().find(|fault| fault.name == "leader")
    {
        bail!("this node is in a cluster already, but {fault}");
    }
    ensure!(
        args.only_volumes || !info.role.is_in_cluster(),
        "this node is in a cluster already (as {}): kube-config disable-node --force takes it out, deletes its state, and keeps its volumes",
        info.node
    );
    // Without `--force`, the agent restores only a cluster that no longer runs, so a script needs no `--yes`.
    if !args.only_volumes && (args.force || confirmation == Confirmation::Ask) {
        let removal = args
            .replace
            .as_ref()
            .filter(|node| **node != info.node)
            .map(|node| format!(" {node} is removed from the cluster."));
        confirm_destruction(confirmation, &format!("{RESTORE_LOSS}{}", removal.unwrap_or_default()))?;
    }
    let restored_names = [Some(&info.node), args.replace.as_ref()];
    let own_volumes =
        manifest.volumes.as_ref().filter(|volumes| restored_names.contains(&Some(&volumes.node)));
    ensure!(!args.only_volumes || own_volumes.is_some(), "the backup has no volumes of {}", info.node);
    let restored_volumes = match (own_volumes, &manifest.volumes) {
        (Some(volumes), _) => {
            let directory = volumes_directory()?;
            make_room_for_volumes(&args.file, volumes, &directory, socket).await;
            unpack_volumes(manifest, volumes, source, &directory)?
        }
        (None, other_volumes) => {
            backup::read_volumes(manifest, source, io::sink())?;
            if let Some(IncludedVolumes { node, .. }) = other_volumes {
                println!(
                    "The volumes in the backup belong to {node} and are not restored here. If that node is lost, and \
                     this one replaces it, add --replace {node}"
                );
            }
            Vec::new()
        }
    };
    if args.only_volumes {
        return Ok(());
    }
    let request = RestoreRequest {
        archive: BASE64.encode(backup.encode()?),
        address: args.address,
        replaced_node: args.replace.clone(),
        force: args.force,
    };
    match with_kubeconfig_warning(socket, post_to_agent(socket, &request)).await {
        Ok(result) => println!("{result}"),
        Err(error) => {
            if has_no_cluster_after(&error, socket).await {
                restored_volumes.iter().try_for_each(|path| remove_directory(path))?;
            }
            return Err(error.into());
        }
    }
    Ok(())
}

/// Whether a failed restore has certainly left this node without a cluster. Otherwise pods may already use the
/// restored volumes.
async fn has_no_cluster_after(error: &AgentCommandError, socket: &Path) -> bool {
    matches!(error, AgentCommandError::Request(AgentRequestError::Failed(_)))
        && request_agent_info(socket).await.is_ok_and(|info| !info.role.is_in_cluster())
}

fn open_backup(path: &Path) -> Result<Box<dyn BufRead>> {
    if path == Path::new("-") {
        return Ok(Box::new(BufReader::new(io::stdin())));
    }
    let file = File::open(path).with_context(|| format!("cannot read {}", path.display()))?;
    Ok(Box::new(BufReader::new(file)))
}

fn describe_backup(manifest: &Manifest) -> String {
    let created = SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(manifest.created).unwrap_or(0));
    // The clock may have been set back since then.
    let age = describe_age(created.elapsed().unwrap_or_default());
    let volumes = match &manifest.volumes {
        Some(volumes) => format!(", volumes of {}: {}", volumes.node, volumes.names.len()),
        None => String::new(),
    };
    format!("state of cluster {} at revision {}, {age} old{volumes}", manifest.cluster_id, manifest.revision)
}

/// A backup does not state the size of its volumes, so the length of its file serves as a lower limit.
async fn make_room_for_volumes(file: &Path, volumes: &IncludedVolumes, directory: &Path, socket: &Path) {
    let file = if file == Path::new("-") { Path::new("/dev/stdin") } else { file };
    let bytes = file.metadata().map_or(0, |metadata| metadata.len());
    let is_needed =
        bytes > 0 && volumes.names.iter().any(|name| find_parent_of_volume(directory, name).is_none());
    let directory = directory.ancestors().find(|path| path.exists()).unwrap_or(directory).to_owned();
    if is_needed && let Err(error) = post_to_agent(socket, &DiskSpaceRequest { directory, bytes }).await {
        eprintln!("warning: cannot make room for the volumes: {error}");
    }
}

/// Unpacks volumes, and moves them into `directory` when the whole backup is verified. Existing volumes are
/// not changed. Returns the new directories.
fn unpack_volumes(
    manifest: &Manifest,
    volumes: &IncludedVolumes,
    source: impl BufRead,
    directory: &Path,
) -> Result<Vec<PathBuf>> {
    let unpacked_directory = directory.join(".restore");
    remove_directory(&unpacked_directory)?;
    fs::create_dir_all(directory)?;
    fs::DirBuilder::new().mode(0o700).create(&unpacked_directory)?;
    let unpack_and_move = || {
        run_tar_extract(manifest, source, &unpacked_directory)?;
        // The volumes have to survive a power failure as soon as the restored cluster uses them.
        rustix::fs::syncfs(File::open(&unpacked_directory)?)?;
        let mut restored_volumes = Vec::new();
        for name in &volumes.names {
            let path = directory.join(name);
            if let Some(parent) = find_parent_of_volume(directory, name) {
                println!("{} exists and was not changed", parent.join(name).display());
            } else {
                fs::rename(unpacked_directory.join(name), &path)?;
                println!("restored {}", path.display());
                restored_volumes.push(path);
            }
        }
        anyhow::Ok(restored_volumes)
    };
    let result = unpack_and_move().context("cannot restore the volumes");
    remove_directory(&unpacked_directory)?;
    result
}

fn run_tar_extract(manifest: &Manifest, source: impl BufRead, directory: &Path) -> Result<()> {
    let mut command = Command::new("tar");
    command.args(["--extract", "--same-owner", "--same-permissions"]).args(TAR_OPTIONS);
    command.arg("--directory").arg(directory).stdin(Stdio::piped());
    let mut tar = command.spawn().context("cannot run tar")?;
    let archive = tar.stdin.take().context("tar has no input")?;
    let read_result = backup::read_volumes(manifest, source, archive);
    let status = tar.wait()?;
    match read_result {
        // tar ended early and has printed the reason.
        Err(BackupError::Damaged(error)) if error.kind() == io::ErrorKind::BrokenPipe => {}
        result => result?,
    }
    ensure!(status.success(), "tar failed ({status})");
    Ok(())
}

fn remove_directory(path: &Path) -> Result<()> {
    sys::ignore_missing(fs::remove_dir_all(path))
        .map(drop)
        .with_context(|| format!("cannot delete {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest_with_volumes(names: &[&str]) -> Manifest {
        let volumes = IncludedVolumes {
            node: "node1".into(),
            names: names.iter().map(|name| (*name).to_owned()).collect(),
        };
        Manifest {
            format: backup::BACKUP_FORMAT,
            created: 0,
            version: String::new(),
            cluster_id: "cafe".into(),
            revision: 1,
            incarnation: 0,
            volumes: Some(volumes),
        }
    }

    #[test]
    fn backup_is_described_for_scripts() {
        let manifest = manifest_with_volumes(&["pvc-1"]);
        assert_eq!(
            serde_json::to_value(BackupDocument::from(&manifest)).unwrap(),
            serde_json::json!({
                "clusterId": "cafe", "revision": 1, "created": "1970-01-01T00:00:00Z", "version": "",
                "volumes": {"node": "node1", "names": ["pvc-1"]},
            })
        );
    }

    /// Collects a backup, and appends its bytes to a file of a volume, as a running pod would change that file.
    struct ChangingOutput {
        backup: Vec<u8>,
        journal: File,
    }

    impl Write for ChangingOutput {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.journal.write_all(bytes)?;
            self.backup.write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn backup_names_a_changing_volume_and_stays_valid() {
        let dir = tempfile::tempdir().unwrap();
        let manifest = manifest_with_volumes(&["pvc-1", "pvc-2"]);
        let volumes = manifest.volumes.as_ref().unwrap();
        volumes.names.iter().for_each(|name| fs::create_dir(dir.path().join(name)).unwrap());
        let journal = File::create(dir.path().join("pvc-2/journal")).unwrap();
        let mut output = ChangingOutput { backup: Vec::new(), journal };
        let message = append_volumes(dir.path(), volumes, &mut output).unwrap().unwrap();
        assert!(message.starts_with("pods wrote to pvc-2 meanwhile"), "{message}");
        backup::read_volumes(&manifest, &output.backup[..], io::sink()).unwrap();
        assert_eq!(append_volumes(dir.path(), volumes, &mut io::sink()).unwrap(), None);
    }

    /// Answers one request for the node's role.
    async fn answer_with_role(listener: &tokio::net::UnixListener, role: &str) {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let (mut stream, _) = listener.accept().await.unwrap();
        assert_ne!(stream.read(&mut [0; 1024]).await.unwrap(), 0);
        let info = format!(
            r#"{{"done":{{"version":"","kubernetes":"","role":"{role}","node":"a","leader":null,"voters":[],"problem":null}}}}"#
        );
        let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{info}\n", info.len() + 1);
        stream.write_all(response.as_bytes()).await.unwrap();
    }

    #[tokio::test]
    async fn volumes_are_only_deleted_if_no_cluster_uses_them() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("agent.sock");
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        let failure = AgentCommandError::Request(AgentRequestError::Failed(
            agent_socket::CommandErrorCode::Other.with_message("no kubeconfig"),
        ));
        for (role, has_no_cluster) in [("none", true), ("master", false)] {
            let (result, ()) =
                tokio::join!(has_no_cluster_after(&failure, &socket), answer_with_role(&listener, role));
            assert_eq!(result, has_no_cluster, "{role}");
        }
        // The agent may still restore the cluster.
        let lost_connection = AgentCommandError::Request(AgentRequestError::IncompleteResponse(None));
        assert!(!has_no_cluster_after(&lost_connection, &socket).await);
    }

    #[tokio::test]
    async fn member_of_a_cluster_restores_missing_data_without_a_question() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("agent.sock");
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        tokio::spawn(async move { answer_with_role(&listener, "master").await });
        restore::confirm_cluster_restore(&socket, Confirmation::Ask).await.unwrap();
    }

    mod as_root {
        use std::os::unix::fs::{FileExt, MetadataExt, chown};

        use super::*;

        #[test]
        fn volumes_come_back_with_owners_links_holes_and_attributes() {
            let (old_disk, new_disk) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
            let volume = old_disk.path().join("pvc-1");
            fs::create_dir_all(volume.join("sub")).unwrap();
            fs::write(volume.join("file"), "data").unwrap();
            chown(volume.join("file"), Some(1234), Some(5678)).unwrap();
            fs::hard_link(volume.join("file"), volume.join("sub/link")).unwrap();
            std::os::unix::fs::symlink("/etc/passwd", volume.join("symlink")).unwrap();
            let sparse_file = File::create(volume.join("sparse")).unwrap();
            sparse_file.write_all_at(b"end", 64 << 20).unwrap();
            let flags = rustix::fs::XattrFlags::empty();
            // The file system of the test may not support this attribute.
            let has_attribute =
                rustix::fs::setxattr(volume.join("file"), "trusted.test", b"value", flags).is_ok();
            let manifest = manifest_with_volumes(&["pvc-1", "pvc-2"]);
            let volumes = manifest.volumes.as_ref().unwrap();
            fs::create_dir(old_disk.path().join("pvc-2")).unwrap();
            let mut bytes = Vec::new();
            append_volumes(old_disk.path(), volumes, &mut bytes).unwrap();
            assert!(bytes.len() < 1 << 20, "{} bytes", bytes.len());

            let directory = new_disk.path().join("volumes");
            fs::create_dir_all(directory.join("pvc-2/existing")).unwrap();
            assert!(unpack_volumes(&manifest, volumes, &bytes[..bytes.len() - 1], &directory).is_err());
            assert_eq!(fs::read_dir(&directory).unwrap().count(), 1, "nothing of a damaged backup remains");
            let restored = unpack_volumes(&manifest, volumes, &bytes[..], &directory).unwrap();
            assert_eq!(restored, [directory.join("pvc-1")]);
            assert!(directory.join("pvc-2/existing").exists());
            let file = fs::metadata(restored[0].join("file")).unwrap();
            assert_eq!((file.uid(), file.gid(), file.nlink()), (1234, 5678, 2));
            assert_eq!(fs::metadata(restored[0].join("sub/link")).unwrap().ino(), file.ino());
            assert_eq!(fs::read_link(restored[0].join("symlink")).unwrap(), Path::new("/etc/passwd"));
            let sparse = fs::metadata(restored[0].join("sparse")).unwrap();
            assert!(sparse.len() == (64 << 20) + 3 && sparse.blocks() * 512 < 1 << 20, "{sparse:?}");
            if has_attribute {
                let mut value = [0; 16];
                let length =
                    rustix::fs::getxattr(restored[0].join("file"), "trusted.test", &mut value).unwrap();
                assert_eq!(&value[..length], b"value");
            }
        }
    }
}
