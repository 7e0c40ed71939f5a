//! Replaces an SQLite database together with its journals. SQLite corrupts a database that has the journal of another state.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::RenameFlags;

use super::restored_files::ConfinedDirectory;

/// SQLite appends these suffixes to the name of a database.
pub const SQLITE_JOURNAL_SUFFIXES: [&str; 3] = ["-wal", "-shm", "-journal"];
/// The only entry of the placeholder. It tells a user why the database cannot be opened.
const PLACEHOLDER_HINT: &str = "repeat-kube-config-volume-restore";

pub(crate) fn list_journals(directory: &ConfinedDirectory, database: &Path) -> Vec<PathBuf> {
    let paths =
        SQLITE_JOURNAL_SUFFIXES.map(|suffix| PathBuf::from(format!("{}{suffix}", database.display())));
    paths.into_iter().filter(|path| directory.has_file(path)).collect()
}

/// Moves the present files to the private directory `kept`, and takes those of `download`. With `RenameFlags::NOREPLACE`,
/// the volume must not have the database.
///
/// No rename replaces several files. So a directory takes the place of the database meanwhile, and after a power cut
/// SQLite opens nothing until the restore is repeated.
pub(crate) fn replace_database(
    volume: &ConfinedDirectory,
    download: &ConfinedDirectory,
    kept: &Path,
    database: &Path,
    flags: RenameFlags,
) -> io::Result<()> {
    fs::create_dir_all(kept.join(database).join(PLACEHOLDER_HINT))?;
    let (kept_files, journals) = (ConfinedDirectory::open(kept)?, list_journals(volume, database));
    // The journals arrive first, so that a database in `kept` is always whole.
    journals.iter().try_for_each(|journal| volume.link_to(journal, &kept_files))?;
    rustix::fs::syncfs(File::open(kept)?)?;
    volume.take_from(&kept_files, database, flags)?;
    journals.iter().try_for_each(|journal| volume.remove_file_durably(journal))?;
    for journal in list_journals(download, database) {
        volume.take_from(download, &journal, RenameFlags::NOREPLACE)?;
    }
    volume.take_from(download, database, RenameFlags::EXCHANGE)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create_files(names: &[&str], content: &str) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        names.iter().for_each(|name| fs::write(root.path().join(name), content).unwrap());
        root
    }

    fn read_files(root: &tempfile::TempDir) -> [String; 4] {
        ["db", "db-wal", "db-shm", "db-journal"]
            .map(|name| fs::read_to_string(root.path().join(name)).unwrap_or_default())
    }

    fn replace(volume: &tempfile::TempDir, saved_names: &[&str]) -> (io::Result<()>, [String; 4]) {
        let (download, kept) = (create_files(saved_names, "old"), create_files(&[], ""));
        let [files, saved] = [volume, &download].map(|root| ConfinedDirectory::open(root.path()).unwrap());
        (
            replace_database(&files, &saved, kept.path(), Path::new("db"), RenameFlags::EXCHANGE),
            read_files(&kept),
        )
    }

    #[test]
    fn database_and_journals_change_together() {
        let volume = create_files(&["db", "db-wal", "db-shm"], "new");
        let (result, kept) = replace(&volume, &["db", "db-wal", "db-journal"]);
        result.unwrap();
        assert_eq!(read_files(&volume), ["old", "old", "", "old"]);
        assert_eq!(kept, ["new", "new", "new", ""]);
    }

    #[test]
    fn interruption_leaves_no_database_to_open_and_is_repaired_by_a_repetition() {
        let volume = create_files(&["db", "db-wal"], "new");
        // Without the database in the download, the last step fails.
        let (result, kept) = replace(&volume, &["db-wal"]);
        assert!(result.is_err() && volume.path().join("db").join(PLACEHOLDER_HINT).exists());
        assert_eq!(kept, ["new", "new", "", ""]);
        replace(&volume, &["db"]).0.unwrap();
        assert_eq!(read_files(&volume), ["old", "", "", ""]);
    }
}
