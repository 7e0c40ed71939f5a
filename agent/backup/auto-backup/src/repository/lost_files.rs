//! Restores the intact files of a snapshot, and names the damaged files.

use std::collections::{BTreeSet, HashSet};
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use agent_socket::BackupLosses;
use local_volumes::{
    ConfinedDirectory, DAMAGED_FILES_DIR, DOWNLOADED_FILES_DIR, MISSING_FILES_LIST, walk_private_tree,
};

use super::process::{ResticSession, RunMode};
use super::progress::follow_restore;
use crate::error::{Result, io_error};
use crate::rules::failure::FailureCause;
use crate::rules::messages::parse_damaged_paths;

const MAX_NAMED_FILES: usize = 10;

/// A restore has brought back only the intact files.
#[derive(Debug, thiserror::Error)]
#[error("the backup has damaged files: {0}")]
pub(crate) struct LostFiles(pub BackupLosses);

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
    pub(crate) fn restore_files(&self, id: &str, root: &str, directory: &Path) -> Result<BackupLosses> {
        self.restore_with_journals(id, root, &[], directory)
    }

    /// Also restores the files whose paths are `root` with one of `suffixes`, and fails if such a file is damaged.
    pub(crate) fn restore_with_journals(
        &self,
        id: &str,
        root: &str,
        suffixes: &[&str],
        directory: &Path,
    ) -> Result<BackupLosses> {
        let files = directory.join(DOWNLOADED_FILES_DIR);
        let (target, include) = (files.to_string_lossy(), format!("--include=/{}", escape_pattern(root)));
        let journals: Vec<String> = suffixes.iter().map(|suffix| format!("{include}{suffix}")).collect();
        let mut arguments =
            vec!["restore", "--json", "--no-lock", "--sparse", "--delete", &include, "--target", &target, id];
        arguments.extend(journals.iter().map(String::as_str));
        let run = self.execute(RunMode::Download(directory), &arguments, Some(&mut follow_restore))?;
        let Some(failure) = run.failure else { return Ok(BackupLosses::default()) };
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
        Ok(BackupLosses { count: paths.len(), paths: paths.into_iter().take(MAX_NAMED_FILES).collect() })
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;

    use super::*;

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
