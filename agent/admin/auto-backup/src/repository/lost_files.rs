//! Restores the intact files of a snapshot, and names the damaged files.

use std::collections::{BTreeSet, HashSet};
use std::fmt;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use agent_socket::BackupLosses;
use local_volumes::{
    ConfinedDirectory, DAMAGED_FILES_DIR, DOWNLOADED_FILES_DIR, MISSING_FILES_LIST, walk_private_tree,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::process::{ResticSession, RunMode};
use super::rest_server::BAD_SECTOR_TEXT;
use crate::error::{Result, io_error};
use crate::rules::failure::FailureCause;

const MAX_NAMED_FILES: usize = 10;
/// With each of these errors, the target has answered, and its data is wrong, too short or absent.
const SIGNS_OF_DAMAGE: [&str; 12] = [
    BAD_SECTOR_TEXT,
    "ciphertext verification failed",
    "nonce is invalid",
    "decompressing blob",
    "wrong data returned",
    "not found in repository",
    "> does not exist",
    "file does not exist",
    "key does not exist",
    "file is too short",
    "restic-file-too-short",
    "response (416)",
];

/// The files and directories that a restore has left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) struct LostFiles {
    pub count: usize,
    /// Has only the first few paths.
    pub paths: Vec<String>,
}

impl LostFiles {
    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }
}

impl fmt::Display for LostFiles {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let losses = BackupLosses { count: self.count, paths: self.paths.clone() };
        write!(formatter, "the backup has damaged files: {losses}")
    }
}

/// Returns the damaged paths in the messages of `restic restore --json`. Returns `None` unless restic has tried all
/// files, and damage explains each of its errors.
fn parse_damaged_paths(messages: &str, target: &str) -> Option<BTreeSet<String>> {
    let (mut paths, mut count) = (BTreeSet::new(), 0);
    for line in messages.lines() {
        let line: Value = serde_json::from_str(line).unwrap_or_default();
        let (Some(path), Some(error)) = (line["item"].as_str(), line["error"]["message"].as_str()) else {
            continue;
        };
        let is_damage = match error.contains(target) {
            // restic cannot link a file of which no block has arrived, or set its owner.
            true => !paths.is_empty() && error.ends_with("no such file or directory"),
            false => SIGNS_OF_DAMAGE.iter().any(|sign| error.contains(sign)),
        };
        paths.insert(is_damage.then(|| path.trim_start_matches('/').to_owned())?);
        count += 1;
    }
    messages.contains(&format!("Fatal: There were {count} errors")).then_some(paths)
}

/// restic's JSON has a replacement character for each byte that is not UTF-8.
fn format_like_restic(path: &Path) -> String {
    let chunks = path.as_os_str().as_bytes().utf8_chunks();
    chunks.map(|chunk| chunk.valid().to_owned() + &"\u{fffd}".repeat(chunk.invalid().len())).collect()
}

/// restic leaves zeros in place of damaged blocks, and reports only one name of a file. This moves all names out of
/// `files`, and adds them to `paths`.
fn move_damaged_files(files: &Path, remains: &Path, paths: &mut BTreeSet<String>) -> io::Result<()> {
    let mut inodes = HashSet::new();
    walk_private_tree(files, |path, metadata| {
        inodes.extend(paths.contains(&format_like_restic(path)).then(|| metadata.ino()));
        Ok(())
    })?;
    walk_private_tree(files, |path, metadata| {
        if !inodes.contains(&metadata.ino()) {
            return Ok(());
        }
        paths.insert(format_like_restic(path));
        fs::create_dir_all(remains)?;
        ConfinedDirectory::open(files)?.move_to(path, &ConfinedDirectory::open(remains)?)
    })
}

fn escape_pattern(path: &str) -> String {
    path.chars()
        .flat_map(|character| r"\*?[".contains(character).then_some('\\').into_iter().chain([character]))
        .collect()
}

impl ResticSession {
    /// Restores the path `root` of a snapshot to `DIRECTORY/files/ROOT`. Files that are already there are compared by
    /// their content. The lost paths are relative to `root`.
    pub(crate) fn restore_files(&self, id: &str, root: &str, directory: &Path) -> Result<LostFiles> {
        let files = directory.join(DOWNLOADED_FILES_DIR);
        let (target, include) = (files.to_string_lossy(), format!("--include=/{}", escape_pattern(root)));
        let arguments =
            ["restore", "--no-lock", "--json", "--sparse", "--delete", &include, "--target", &target, id];
        let run = self.execute(RunMode::Download(directory), &arguments, None)?;
        let Some(failure) = run.failure else { return Ok(LostFiles::default()) };
        let damaged = parse_damaged_paths(&run.messages, &target).ok_or(failure)?;
        // A server that has lost its disk also answers that files do not exist.
        self.run(RunMode::Quick, &["cat", "config", "--no-lock"])?;
        let make_relative = |path: &String| Some(path.strip_prefix(root)?.strip_prefix('/')?.to_owned());
        let mut paths =
            damaged.iter().map(make_relative).collect::<Option<BTreeSet<_>>>().ok_or_else(|| {
                FailureCause::Damaged
                    .with_detail(format!("this backup has lost {root:?}, but another backup may have it"))
            })?;
        let lost_error = io_error("put the damaged files aside");
        move_damaged_files(&files.join(root), &directory.join(DAMAGED_FILES_DIR), &mut paths)
            .map_err(&lost_error)?;
        let lines: Vec<String> = paths.iter().map(|path| format!("{path:?}\n")).collect();
        fs::write(directory.join(MISSING_FILES_LIST), lines.concat()).map_err(lost_error)?;
        Ok(LostFiles { count: paths.len(), paths: paths.into_iter().take(MAX_NAMED_FILES).collect() })
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;

    use serde_json::json;

    use super::*;

    #[test]
    fn only_wrong_or_absent_data_counts_as_damage() {
        let count_damaged = |errors: &[&str], total: usize| {
            let format = |(index, error)| {
                json!({"error": {"message": error}, "item": format!("/{index}")}).to_string()
            };
            let lines: Vec<String> = errors.iter().enumerate().map(format).collect();
            let messages = format!("{}\nFatal: There were {total} errors", lines.join("\n"));
            parse_damaged_paths(&messages, "/target").map(|paths| paths.len())
        };
        let flipped = "decrypting blob <data/287f0ab2> from 19614e40 failed: ciphertext verification failed";
        let link = "link /target/a /target/b: no such file or directory";
        assert_eq!(
            count_damaged(&[flipped, link, "ReadFull(<data/19>): <data/19> does not exist"], 3),
            Some(3)
        );
        assert_eq!(count_damaged(&[flipped], 2), None);
        assert_eq!(count_damaged(&[link], 1), None);
        for other in [
            "ReadFull(<data/19>): unexpected EOF",
            "ReadFull(<data/19>): ssh command exited: exit status 255",
            "ReadFull(<data/19>): circuit breaker open for file <data/19>",
            "ReadFull(<data/19>): unexpected HTTP response (403): 403 Forbidden",
            "write /target/file is too short: no space left on device",
        ] {
            assert_eq!(count_damaged(&[flipped, other], 2), None, "{other}");
        }
    }

    #[test]
    fn all_names_of_a_damaged_file_are_left_out() {
        let [files, remains] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (files, remains, name) = (files.path(), remains.path(), OsStr::from_bytes(b"album/\xe4\x80.jpg"));
        fs::create_dir_all(files.join("album/lost")).unwrap();
        fs::write(files.join(name), "half").unwrap();
        fs::write(files.join("intact"), "").unwrap();
        fs::hard_link(files.join(name), files.join("link")).unwrap();
        let mut paths = ["album/\u{fffd}\u{fffd}.jpg", "album/lost", "absent"].map(str::to_owned).into();
        move_damaged_files(files, remains, &mut paths).unwrap();
        assert!(paths.contains("link") && !files.join("link").exists() && files.join("intact").exists());
        assert_eq!(fs::read_dir(files.join("album")).unwrap().count(), 0);
        assert_eq!(fs::read(remains.join(name)).unwrap(), b"half");
    }
}
