//! Keeps the last valid content of each file, so that the next agent still knows the pod of an invalid file.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;
use std::{fs, io};

use sys::{FileReplacement, ignore_missing};

use super::pod_file::{self, PodFile};

/// No file of a static pod has this name.
const TEMPORARY_FILE: &str = ".new";

/// The directory of the copies, which have the names of their files. All methods block.
#[derive(Clone)]
pub struct PodFileCopies(pub PathBuf);

impl PodFileCopies {
    /// Returns `None` if the file has no usable copy.
    pub fn read(&self, file: &OsStr, node_name: &str) -> Option<PodFile> {
        pod_file::read_pod_file(&self.0.join(file), node_name).ok().flatten()
    }

    /// Returns the UIDs of the pods of all usable copies.
    pub fn pod_uids(&self, node_name: &str) -> Vec<String> {
        let entries = fs::read_dir(&self.0).into_iter().flatten().flatten();
        entries.filter_map(|entry| self.read(&entry.file_name(), node_name)?.pod.metadata.uid).collect()
    }

    pub fn write(&self, file: &OsStr, text: &str) -> io::Result<()> {
        let path = self.0.join(file);
        if fs::read(&path).is_ok_and(|old_text| old_text == text.as_bytes()) {
            return Ok(());
        }
        fs::create_dir_all(&self.0)?;
        // Only root may read the copy, because the environment of a pod can contain passwords.
        Ok(FileReplacement::new(&path, &self.0.join(TEMPORARY_FILE))
            .with_mode(0o600)
            .write(text.as_bytes())?)
    }

    /// Deletes the copies of all other files.
    pub fn retain(&self, files: &BTreeSet<OsString>) -> io::Result<()> {
        for entry in ignore_missing(fs::read_dir(&self.0))?.into_iter().flatten() {
            let entry = entry?;
            if !files.contains(&entry.file_name()) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }
}
