//! Keeps the restore of a path from splitting the files of a database.

use std::path::{Path, PathBuf};

use super::sqlite_files::SQLITE_JOURNAL_SUFFIXES;

/// A file by which the data directory of a server is recognized, and the name of that server.
const DIRECTORY_MARKERS: [(&str, &str); 3] =
    [("global/pg_control", "PostgreSQL"), ("ibdata1", "MariaDB or MySQL"), ("WiredTiger", "MongoDB")];
/// These files in a data directory do not depend on the data.
const SETTINGS_SUFFIXES: [&str; 2] = [".conf", ".cnf"];

#[derive(Debug, thiserror::Error)]
#[error("{path:?} is a part of a {server} database, which a partial restore would corrupt: {remedy}")]
pub struct SplitDatabaseError {
    path: String,
    server: &'static str,
    remedy: String,
}

fn strip_journal_suffix(path: &str) -> Option<&str> {
    SQLITE_JOURNAL_SUFFIXES
        .iter()
        .find_map(|suffix| path.strip_suffix(suffix))
        .filter(|name| !name.ends_with('/'))
}

/// Returns the possible markers above `path`, each with its directory and its server.
fn list_markers(path: &str) -> impl Iterator<Item = (PathBuf, &Path, &'static str)> {
    Path::new(path).ancestors().skip(1).flat_map(|directory| {
        DIRECTORY_MARKERS.map(|(marker, server)| (directory.join(marker), directory, server))
    })
}

/// Returns the files whose existence decides what a restore of `path` includes.
pub fn list_related_files(path: &str) -> Vec<PathBuf> {
    let names = strip_journal_suffix(path).into_iter().chain([path]).flat_map(|database| {
        SQLITE_JOURNAL_SUFFIXES.into_iter().chain([""]).map(move |suffix| format!("{database}{suffix}"))
    });
    names.map(PathBuf::from).chain(list_markers(path).map(|(marker, ..)| marker)).collect()
}

/// Returns the database if `path` is a journal of SQLite, and otherwise `path`. `is_file` tells whether the backup or the
/// volume has a regular file.
pub fn select_restored_path(path: &str, is_file: impl Fn(&Path) -> bool) -> Result<&str, SplitDatabaseError> {
    let is_settings_file = SETTINGS_SUFFIXES.iter().any(|suffix| path.ends_with(suffix));
    if let Some((_, directory, server)) =
        list_markers(path).find(|(marker, ..)| !is_settings_file && is_file(marker))
    {
        let remedy = match directory.as_os_str().is_empty() {
            true => "leave out --path to restore the whole volume".to_owned(),
            false => format!("restore the whole database with --path {directory:?}"),
        };
        return Err(SplitDatabaseError { path: path.to_owned(), server, remedy });
    }
    Ok(strip_journal_suffix(path).filter(|database| is_file(Path::new(database))).unwrap_or(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only the related files can be seen, as in the listing of a backup.
    fn select(path: &str, files: &[&str]) -> String {
        let related = list_related_files(path);
        let is_file = |file: &Path| {
            related.iter().any(|own| own == file) && files.iter().any(|own| file == Path::new(own))
        };
        select_restored_path(path, is_file).map_or_else(|error| error.remedy, str::to_owned)
    }

    #[test]
    fn journal_stands_for_its_database() {
        for path in ["a/app.db", "a/app.db-wal", "a/app.db-shm", "a/app.db-journal"] {
            assert_eq!(select(path, &["a/app.db"]), "a/app.db");
        }
        assert_eq!(select("travel-journal", &["travel-journal"]), "travel-journal");
    }

    #[test]
    fn only_the_whole_directory_of_a_server_is_restored() {
        let files = ["pg/17/global/pg_control"];
        for path in ["pg/17/base", "pg/17/base/1/1259", "pg/17/global/pg_control"] {
            assert!(select(path, &files).ends_with("--path \"pg/17\""), "{path}");
        }
        for path in ["pg", "pg/17", "pg/dump.sql", "pg/17/pg_hba.conf"] {
            assert_eq!(select(path, &files), path);
        }
        assert!(select("shop/orders.ibd", &["ibdata1"]).starts_with("leave out --path"));
    }
}
