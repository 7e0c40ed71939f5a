//! Applies the manifests in a directory of this node, and follows its changes. The charts in the directory `static`
//! are applied in the same way, each as the manifest of a Secret.

use std::collections::{BTreeSet, HashSet};
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use api_client::{ApiClient, NodeEventRecorder};
use problem_kinds::{FaultRegistry, ObjectFault, ProblemKind};
use resources::rules::static_charts::MAX_STATIC_CHART_BYTES;
use sys::{Backoff, DirectoryWatch};
use tokio::time::{Instant, sleep};

use crate::{
    FileContent, ManifestFile, ManifestProblem, ManifestSource, PendingDeletions, static_chart_manifest,
};

const MANIFEST_EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];
const CHART_EXTENSIONS: [&str; 2] = ["tgz", "gz"];
/// A file `web.yaml.skip` keeps changes of `web.yaml` from being applied.
const SKIP_SUFFIX: &str = ".skip";
/// Contains a random id, which tells this directory from an empty one on a new card or below a missing mount.
const ID_FILE: &str = ".bramble-id";
/// Larger files would take too much memory.
const MAX_MANIFEST_BYTES: u64 = 8 << 20;
/// Pauses after a failure. They double after each.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);
/// From this pause on, a failure is more than the start or the election of a leader.
const REPORTED_RETRY_DELAY: Duration = Duration::from_secs(30);
/// An object can need a definition that a chart in the same directory installs first.
const FAULT_DELAY: Duration = Duration::from_secs(90);

/// Applies the manifests of one directory.
pub struct ManifestDirectory {
    pub path: PathBuf,
    pub kind: ManifestDirectoryKind,
    pub node_name: String,
    /// Has the identity of the node, and records its events.
    pub node_client: ApiClient,
}

/// What the files of a directory are.
#[derive(Clone, Copy, Debug)]
pub enum ManifestDirectoryKind {
    Manifests,
    StaticCharts,
}

impl ManifestDirectoryKind {
    fn source_name(self, node_name: &str) -> String {
        match self {
            Self::Manifests => format!("manifests-{node_name}"),
            Self::StaticCharts => format!("static-{node_name}"),
        }
    }

    fn includes_file(self, path: &Path) -> bool {
        let extensions: &[&str] = match self {
            Self::Manifests => &MANIFEST_EXTENSIONS,
            Self::StaticCharts => &CHART_EXTENSIONS,
        };
        path.extension()
            .and_then(|extension| extension.to_str())
            .is_some_and(|text| extensions.contains(&text))
    }

    fn max_file_bytes(self) -> u64 {
        match self {
            Self::Manifests => MAX_MANIFEST_BYTES,
            Self::StaticCharts => MAX_STATIC_CHART_BYTES,
        }
    }

    fn read_as_manifest(self, path: &Path, relative_path: &str) -> io::Result<String> {
        match self {
            Self::Manifests => text_file::read_text(path),
            Self::StaticCharts => Ok(static_chart_manifest(relative_path, std::fs::read(path)?)),
        }
    }
}

/// Tells a directory from others with the same path.
#[derive(Clone, Debug, PartialEq, Eq)]
struct DirectoryIdentity {
    /// The content of `ID_FILE`.
    id: String,
    device: u64,
    inode: u64,
}

/// The content of the directory and all directories in it.
struct DirectoryContent {
    identity: DirectoryIdentity,
    directories: Vec<PathBuf>,
    files: Vec<ManifestFile>,
}

impl ManifestDirectory {
    /// Each scan gets a new client with the rights of an administrator, because such a client expires.
    pub async fn run<F: Future<Output = Result<ApiClient>>>(
        self,
        create_client: impl Fn() -> F,
        faults: FaultRegistry,
    ) {
        let reporter = faults.add_reporter(FAULT_DELAY).judging(&[ProblemKind::InvalidManifest]);
        let directory_reporter = faults.add_reporter(FAULT_DELAY);
        let directory = self.path.display();
        let path = self.path.clone();
        // Only root may read the directory, since manifests contain Secrets.
        if let Err(error) = sys::run_blocking(move || sys::create_private_directory(&path)).await {
            tracing::warn!(%directory, %error, "cannot create directory for manifests");
        }
        let mut watch = match DirectoryWatch::new(&self.path) {
            Ok(watch) => watch,
            Err(error) => return tracing::error!(%directory, %error, "cannot watch manifests"),
        };
        let (mut history, mut backoff) =
            (ProblemHistory::default(), Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY));
        let (mut known_identity, mut pending_deletions) = (None, PendingDeletions::default());
        let events = NodeEventRecorder::start(self.node_client.clone(), &self.node_name);
        loop {
            let retry_delay = backoff.next_delay();
            let result = self
                .synchronize(create_client(), &mut watch, &mut known_identity, &mut pending_deletions)
                .await;
            // Other errors come from the API, and are no mistake in the directory.
            let read_error = result.as_ref().err().and_then(|error| error.downcast_ref::<io::Error>());
            directory_reporter.set(
                read_error.map(|error| {
                    ObjectFault::of_manifest_file(&self.node_name, &self.path, &error.to_string())
                }),
            );
            let needs_retry = match result {
                Ok(problems) => {
                    let needs_retry = problems.iter().any(|problem| problem.is_temporary);
                    reporter.set(problems.iter().map(|ManifestProblem { file, message, .. }| {
                        ObjectFault::of_manifest_file(&self.node_name, &self.path.join(file), message)
                    }));
                    report_problems(&events, history.add(problems)).await;
                    needs_retry
                }
                Err(error) => {
                    let error = format_args!("{error:#}");
                    if retry_delay < REPORTED_RETRY_DELAY {
                        tracing::debug!(%directory, error, "cannot apply manifests yet");
                    } else {
                        tracing::warn!(%directory, error, "cannot apply manifests");
                    }
                    true
                }
            };
            tokio::select! {
                () = watch.changed() => backoff.reset(),
                () = sleep(retry_delay), if needs_retry => {}
                () = sys::sleep_until_deadline(pending_deletions.next_scan_time()) => {}
            }
        }
    }

    /// `known_identity` is the one that the directory had before.
    async fn synchronize(
        &self,
        client: impl Future<Output = Result<ApiClient>>,
        watch: &mut DirectoryWatch,
        known_identity: &mut Option<DirectoryIdentity>,
        pending_deletions: &mut PendingDeletions,
    ) -> Result<Vec<ManifestProblem>> {
        pending_deletions.begin_scan(Instant::now());
        let (id, files) = loop {
            let (root, open_files, old_identity) =
                (self.path.clone(), watch.open_files().clone(), known_identity.clone());
            let kind = self.kind;
            let read = move || read_directory(&root, kind, &open_files, old_identity.as_ref());
            let content = sys::run_blocking(read).await;
            let DirectoryContent { identity, directories, files } =
                content.with_context(|| format!("cannot read {}", self.path.display()))?;
            let id = identity.id.clone();
            *known_identity = Some(identity);
            // A new directory may have changed before it was watched.
            if !watch.add_directories(&directories).context("cannot watch the directory")? {
                break (id, files);
            }
        };
        let client = client.await?;
        let source = ManifestSource::new(client, self.kind.source_name(&self.node_name), id);
        Ok(source.synchronize_scan(files, pending_deletions).await?)
    }
}

/// Logs problems, and records an event of the node for each.
async fn report_problems(events: &NodeEventRecorder, problems: Vec<ManifestProblem>) {
    if problems.is_empty() {
        return;
    }
    for ManifestProblem { file, message, .. } in &problems {
        tracing::warn!(%file, problem = %message, "cannot apply manifest");
    }
    let messages = problems.iter().map(ToString::to_string);
    events.record_warnings("InvalidManifest", messages).await;
}

/// Remembers problems, so that each is reported once.
#[derive(Debug, Default)]
struct ProblemHistory {
    last: BTreeSet<ManifestProblem>,
    reported: BTreeSet<ManifestProblem>,
}

impl ProblemHistory {
    /// Returns the problems to report. Temporary ones are reported when they happen again: often an object only needs
    /// another one that is created at the same time.
    fn add(&mut self, problems: Vec<ManifestProblem>) -> Vec<ManifestProblem> {
        let problems: BTreeSet<ManifestProblem> = problems.into_iter().collect();
        self.reported.retain(|problem| problems.contains(problem));
        let is_new = |problem: &&ManifestProblem| {
            !self.reported.contains(*problem) && (!problem.is_temporary || self.last.contains(*problem))
        };
        let new_problems: Vec<ManifestProblem> = problems.iter().filter(is_new).cloned().collect();
        self.reported.extend(new_problems.iter().cloned());
        self.last = problems;
        new_problems
    }
}

/// Reads all manifests, sorted by path. Follows links, and reads each directory once.
fn read_directory(
    root: &Path,
    kind: ManifestDirectoryKind,
    open_files: &HashSet<PathBuf>,
    known_identity: Option<&DirectoryIdentity>,
) -> io::Result<DirectoryContent> {
    let identity = load_identity(root, known_identity)?;
    let mut content = DirectoryContent { identity, directories: Vec::new(), files: Vec::new() };
    let real_root = root.canonicalize()?;
    // Links come last, so that a directory with two paths is read under its own name.
    let (mut directories, mut linked_directories) = (vec![root.to_owned()], BTreeSet::new());
    let mut visited = HashSet::new();
    while let Some(directory) = directories.pop().or_else(|| linked_directories.pop_first()) {
        let real_path = directory.canonicalize()?;
        // A link to a directory above the manifests would include all of the node's data.
        let is_above_root = real_path != real_root && real_root.starts_with(&real_path);
        if is_above_root || !visited.insert(real_path) {
            continue;
        }
        for entry in std::fs::read_dir(&directory)? {
            let entry = entry?;
            let path = entry.path();
            // Editors and `kubectl cp` use hidden files for incomplete versions.
            if entry.file_name().as_encoded_bytes().starts_with(b".") {
                continue;
            }
            let is_link = entry.file_type()?.is_symlink();
            let relative_path = path.strip_prefix(root).unwrap_or(&path).to_string_lossy().into_owned();
            let file_content = match std::fs::metadata(&path) {
                Ok(metadata) if metadata.is_dir() => {
                    if is_link {
                        linked_directories.insert(path);
                    } else {
                        directories.push(path);
                    }
                    continue;
                }
                Ok(metadata) if kind.includes_file(&path) => {
                    read_manifest(kind, &path, &relative_path, &metadata, open_files)
                }
                // The target of a link can be a directory on a disk that is not mounted.
                Err(error) if !is_missing(&path) => unreadable(&error),
                _ => continue,
            };
            content.files.push(ManifestFile { path: relative_path, content: file_content });
        }
        content.directories.push(directory);
    }
    content.files.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(content)
}

/// Reads the id of the directory, and creates it if there is none. An id that is not the known one came with the files of
/// another directory that are being copied, or with another disk. It is replaced, because files that are not copied yet
/// would count as deleted.
fn load_identity(root: &Path, known: Option<&DirectoryIdentity>) -> io::Result<DirectoryIdentity> {
    let (path, metadata) = (root.join(ID_FILE), std::fs::metadata(root)?);
    let identity = |id| DirectoryIdentity { id, device: metadata.dev(), inode: metadata.ino() };
    let stored_id = match std::fs::read(&path) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).trim().to_owned(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        Err(error) => return Err(error),
    };
    if !stored_id.is_empty() && known.is_none_or(|known| known.id == stored_id) {
        return Ok(identity(stored_id));
    }
    let new_id = match known {
        // Programs such as `rsync --delete` remove the file.
        Some(known) if stored_id.is_empty() && *known == identity(known.id.clone()) => known.id.clone(),
        _ => format!("{:016x}", rand::random::<u64>()),
    };
    match std::fs::write(&path, &new_id) {
        // Such a directory cannot be the empty one below a missing mount.
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => Ok(identity(stored_id)),
        result => result.map(|()| identity(new_id)),
    }
}

/// Logs a warning if a directory that this node does not apply contains files. The cluster may have been restored on
/// another node.
pub fn warn_about_unused_directory(directory: &Path) {
    let mut entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    if entries.any(|entry| !entry.file_name().as_encoded_bytes().starts_with(b".")) {
        tracing::warn!(
            directory = %directory.display(),
            "this node does not apply its manifests: set manifests_dir in config.toml to this directory, or move the files to the first node"
        );
    }
}

/// Whether a file was deleted after its directory was read. A link without a target is not missing.
fn is_missing(path: &Path) -> bool {
    std::fs::symlink_metadata(path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

/// Reads a file. If that is impossible, its objects stay as they are: the card may be failing.
fn read_manifest(
    kind: ManifestDirectoryKind,
    path: &Path,
    relative_path: &str,
    metadata: &Metadata,
    open_files: &HashSet<PathBuf>,
) -> FileContent {
    let mut skip_file = path.as_os_str().to_owned();
    skip_file.push(SKIP_SUFFIX);
    if open_files.contains(path) || Path::new(&skip_file).exists() {
        return FileContent::Ignored;
    }
    let invalid = |message: String| Err(io::Error::new(io::ErrorKind::InvalidData, message));
    let result = match metadata.len() {
        _ if !metadata.is_file() => invalid("it is not a regular file".to_owned()),
        size if size <= kind.max_file_bytes() => kind.read_as_manifest(path, relative_path),
        size => {
            let limit = kind.max_file_bytes() >> 20;
            invalid(format!("the file has {} KiB, and at most {limit} MiB are possible", size.div_ceil(1024)))
        }
    };
    result.map_or_else(|error| unreadable(&error), FileContent::Text)
}

fn unreadable(error: &io::Error) -> FileContent {
    let is_temporary = error.kind() != io::ErrorKind::InvalidData;
    FileContent::Unreadable { message: format!("cannot be read: {error}"), is_temporary }
}

#[cfg(test)]
mod tests {
    use super::ManifestDirectoryKind::{Manifests, StaticCharts};
    use super::*;

    #[test]
    fn charts_become_secrets_unless_they_are_too_large() {
        let directory = tempfile::tempdir().unwrap();
        let charts = directory.path().join("charts");
        sys::create_private_directory(&charts).unwrap();
        for (name, size) in [("a.tgz", 3), ("b.tgz", (1 << 20) + 1), ("index.yaml", 1)] {
            std::fs::write(charts.join(name), vec![0xff; size]).unwrap();
        }
        let files = read_directory(directory.path(), StaticCharts, &HashSet::new(), None).unwrap().files;
        let message = "cannot be read: the file has 1025 KiB, and at most 1 MiB are possible".to_owned();
        let expected = [
            FileContent::Text(static_chart_manifest("charts/a.tgz", vec![0xff; 3])),
            FileContent::Unreadable { message, is_temporary: false },
        ];
        assert_eq!(files.into_iter().map(|file| file.content).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn manifests_in_all_directories_are_read() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("manifests");
        let write = |path: &str, text: &str| {
            let path = root.join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        sys::create_private_directory(&root).unwrap();
        assert!(read_directory(&root, Manifests, &HashSet::new(), None).unwrap().files.is_empty());
        for path in [
            "b.yml",
            "apps/a.json",
            "skipped.yaml",
            "skipped.yaml.skip",
            "open.yaml",
            ".hidden.yaml",
            "notes.txt",
        ] {
            write(path, path);
        }
        std::os::unix::fs::symlink(root.join("notes.txt"), root.join("link.yaml")).unwrap();
        std::os::unix::fs::symlink(root.join("missing"), root.join("dangling.yaml")).unwrap();
        let open_files = HashSet::from([root.join("open.yaml")]);
        let content = read_directory(&root, Manifests, &open_files, None).unwrap();
        assert_eq!(content.directories, [root.clone(), root.join("apps")]);
        let text = |text: &str| FileContent::Text(text.to_owned());
        let files: Vec<_> = content.files.into_iter().map(|file| (file.path, file.content)).collect();
        let expected_files = [
            ("apps/a.json", text("apps/a.json")),
            ("b.yml", text("b.yml")),
            ("dangling.yaml", unreadable(&rustix::io::Errno::NOENT.into())),
            ("link.yaml", text("notes.txt")),
            ("open.yaml", FileContent::Ignored),
            ("skipped.yaml", FileContent::Ignored),
        ];
        assert_eq!(files, expected_files.map(|(path, content)| (path.to_owned(), content)));
    }

    #[test]
    fn linked_directories_are_read_once() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        for name in ["manifests/own", "repo"] {
            sys::create_private_directory(&path(name)).unwrap();
            std::fs::write(path(name).join("a.yaml"), b"\xff\xfea\0\r\0\n\0").unwrap();
        }
        std::fs::write(path("state.json"), "{}").unwrap();
        std::fs::write(path("repo/latin1.yaml"), b"a: \xe4").unwrap();
        for (link, target) in [
            ("manifests/alias", "own"),
            ("manifests/disk", "../missing"),
            ("manifests/repo", "../repo"),
            ("manifests/up", ".."),
            ("repo/back", "../manifests"),
            ("repo/itself", "."),
        ] {
            std::os::unix::fs::symlink(target, path(link)).unwrap();
        }
        let content = read_directory(&path("manifests"), Manifests, &HashSet::new(), None).unwrap();
        assert_eq!(content.directories, ["manifests", "manifests/own", "manifests/repo"].map(path));
        let describe = |file: &ManifestFile| match &file.content {
            FileContent::Unreadable { is_temporary, .. } => format!("{} temporary={is_temporary}", file.path),
            content => format!("{} {content:?}", file.path),
        };
        let expected = [
            "disk temporary=true",
            r#"own/a.yaml Text("a\n")"#,
            r#"repo/a.yaml Text("a\n")"#,
            "repo/latin1.yaml temporary=false",
        ];
        assert_eq!(content.files.iter().map(describe).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn directory_keeps_its_id_and_refuses_a_copied_one() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let identity = load_identity(root, None).unwrap();
        assert_eq!(load_identity(root, None).unwrap(), identity);
        assert_eq!(load_identity(root, Some(&identity)).unwrap(), identity);
        std::fs::write(root.join(ID_FILE), "copied").unwrap();
        let new_identity = load_identity(root, Some(&identity)).unwrap();
        assert!(new_identity.id != "copied" && new_identity != identity);
        std::fs::remove_file(root.join(ID_FILE)).unwrap();
        assert_eq!(load_identity(root, Some(&new_identity)).unwrap(), new_identity, "rsync --delete");
        // Another disk was mounted or removed.
        std::fs::remove_file(root.join(ID_FILE)).unwrap();
        let on_other_disk = DirectoryIdentity { device: 0, ..new_identity.clone() };
        assert_ne!(load_identity(root, Some(&on_other_disk)).unwrap().id, new_identity.id);
    }

    #[test]
    fn problems_are_reported_once() {
        let problem = |message: &str, is_temporary| ManifestProblem {
            file: "a.yaml".to_owned(),
            message: message.to_owned(),
            is_temporary,
        };
        let (invalid, missing) = (problem("invalid", false), problem("no namespace", true));
        let mut history = ProblemHistory::default();
        let both = || vec![invalid.clone(), missing.clone()];
        assert_eq!(history.add(both()), std::slice::from_ref(&invalid));
        assert_eq!(history.add(both()), std::slice::from_ref(&missing));
        assert!(history.add(both()).is_empty());
        assert!(history.add(Vec::new()).is_empty());
        assert_eq!(history.add(both()), std::slice::from_ref(&invalid));
    }
}
