//! Lists and exports the data of volumes on this node, without the agent and without a cluster.

use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use local_volumes::{VolumeDirectories, describe_copy, measure_used_bytes};
use volume_copy::{CopyError, CopyLock, CopyStore, export_copy};
use volume_rules::{StoredVolume, StoredVolumeKind};

use super::format_usage;
use crate::host::agent_settings::AgentSettings;
use crate::host::files::{check_archive_output, write_new_or_incomplete_file};
use crate::output::table::align_columns;

const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(200);

fn list_own_data() -> Result<Vec<StoredVolume>> {
    Ok(VolumeDirectories::new(&AgentSettings::load(Path::new("/"))?.data_dir).list_stored_volumes())
}

fn format_data<'a>(data: impl IntoIterator<Item = &'a StoredVolume>) -> String {
    let rows = data.into_iter().map(|stored| {
        let (claim, path) =
            (stored.claim().unwrap_or("unknown").to_owned(), stored.path.display().to_string());
        [claim, stored.describe(), format_usage(measure_used_bytes(stored)), path]
    });
    align_columns([["CLAIM", "DATA", "USED", "PATH"].map(str::to_owned)].into_iter().chain(rows)).join("\n")
}

/// Prints what `volume ls` can tell if the cluster does not answer.
pub(super) fn print_own_data() -> Result<()> {
    let data = list_own_data()?;
    if !data.is_empty() {
        println!("Only the data on this node is known:\n{}", format_data(&data));
    }
    if data.iter().any(|stored| stored.exportable_age_seconds().is_some()) {
        println!(
            "`kube-config volume export CLAIM FILE` writes a copy as a tar archive. It also takes the copy's path."
        );
    }
    Ok(())
}

/// `name` is a claim or a volume. A copy that was put aside counts only if there is no other.
fn select_copy(data: &[StoredVolume], name: &str) -> Result<StoredVolume> {
    let is_selected =
        |stored: &&StoredVolume| stored.is_of(name) && stored.exportable_age_seconds().is_some();
    let (replaced, current): (Vec<_>, Vec<_>) =
        data.iter().filter(is_selected).partition(|stored| stored.kind == StoredVolumeKind::Replaced);
    match (&current[..], &replaced[..]) {
        ([copy], _) | ([], [copy]) => Ok((*copy).clone()),
        ([], []) if data.is_empty() => {
            bail!("this node has no copies: run the command on the node that has the copy")
        }
        ([], []) => {
            bail!("this node has no complete copy of {name}. It has this data:\n{}", format_data(data))
        }
        _ => bail!(
            "this node has several copies of {name}: choose one by its path\n{}",
            format_data(current.into_iter().chain(replaced))
        ),
    }
}

fn wait_for_lock(store: &CopyStore) -> Result<CopyLock, CopyError> {
    let mut is_reported = false;
    loop {
        match store.try_lock() {
            Err(CopyError::Locked(_)) if is_reported => std::thread::sleep(LOCK_POLL_INTERVAL),
            Err(CopyError::Locked(_)) => {
                eprintln!("Waiting for the end of a transfer or of another export");
                is_reported = true;
            }
            result => return result,
        }
    }
}

/// The first entry of the archive sets the owner and the mode of the directory, so that directory has to be a new one.
fn format_unpack_command(archive: &Path) -> Result<String> {
    // tar would take a relative name with a colon for a file on another host.
    let archive = std::path::absolute(archive)?.display().to_string();
    let directory = format!("{archive}.files");
    let [archive, directory] = [archive, directory].map(problem_kinds::CommandArgument::Text);
    Ok(format!(
        "mkdir {directory} && tar --numeric-owner --xattrs --xattrs-include='*' -xf {archive} -C {directory}"
    ))
}

/// Messages go to the standard error, because the standard output may be the archive.
pub(super) fn export(name: &str, file: &Path, as_json: bool) -> Result<()> {
    let is_stdout = check_archive_output(file, "tar archive", as_json)?;
    let path =
        if name.starts_with(['/', '.']) { name.into() } else { select_copy(&list_own_data()?, name)?.path };
    let store = CopyStore::new(path.clone());
    let lock = wait_for_lock(&store)?;
    let copy = describe_copy(path);
    ensure!(
        copy.exportable_age_seconds().is_some(),
        "{} is not a complete copy of a volume",
        copy.path.display()
    );
    eprintln!("Exporting {}: {}", copy.claim().unwrap_or(&copy.volume), copy.describe());
    if store.read_info()?.is_some_and(|info| !info.has_checksums) {
        eprintln!(
            "warning: this copy is from an earlier version and may lack checksums, so damage may go unnoticed"
        );
    }
    let mut damaged_files = 0u64;
    let mut write = |output: &mut dyn Write| -> Result<bool> {
        let mut report_damage = |path: &Path| {
            // Containers choose the names, so they are quoted.
            eprintln!("damaged: {path:?}");
            damaged_files += 1;
        };
        export_copy(&store, &lock, output, &mut report_damage)?;
        Ok(damaged_files == 0)
    };
    if is_stdout {
        write(&mut BufWriter::new(io::stdout().lock()))?;
    } else {
        let archive = write_new_or_incomplete_file(file, write)
            .with_context(|| format!("cannot write {}", file.display()))?;
        println!("Wrote {}. Unpack it with: {}", archive.display(), format_unpack_command(&archive)?);
    }
    ensure!(
        damaged_files == 0,
        "the archive has all intact files, and lacks the damaged files: {damaged_files}"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use volume_rules::{DataDetails, DataOrigin};

    use super::*;

    #[test]
    fn copy_is_selected_by_its_claim_or_volume_unless_that_is_ambiguous() {
        let stored = |volume: &str, claim: &str, kind| {
            let origin = DataOrigin { claim: claim.to_owned(), ..DataOrigin::default() };
            let details = DataDetails { origin, unchanged_seconds: Some(1), ..DataDetails::default() };
            let (path, used_bytes, problem) = Default::default();
            StoredVolume { volume: volume.to_owned(), path, kind, used_bytes, problem, details }
        };
        let copy = StoredVolumeKind::Copy { epoch: 0, age_seconds: 1 };
        let data = [
            stored("pvc-1", "default/db", StoredVolumeKind::Replaced),
            stored("pvc-2", "default/db", copy),
            stored("pvc-3", "", copy),
            stored("pvc-4", "home/db", copy),
            stored("pvc-5", "home/db", copy),
            stored("pvc-6", "default/web", StoredVolumeKind::Directory { epoch: None }),
        ];
        let select =
            |name| select_copy(&data, name).map_or_else(|error| error.to_string(), |copy| copy.volume);
        assert_eq!(["db", "default/db", "pvc-1", "pvc-3"].map(select), ["pvc-2", "pvc-2", "pvc-1", "pvc-3"]);
        assert!(select("home/db").contains("several copies"));
        assert!(["web", ""].map(select).iter().all(|message| message.contains("no complete copy")));
    }
}
