//! Gives a node that has become the master the files of the former master.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::Result;
use api_client::ApiClient;
use sys::ignore_missing;

use super::ManifestDirectory;
use super::copy::{DirectoryCopy, write_private_file};
use super::scan::{ID_FILE, ManifestDirectoryKind, read_directory};
use crate::master_record::StoredMasterRecord;

/// Has the digest of the files that a handover has written.
const INSTALLED_FILE: &str = ".bramble-copy";

#[derive(Debug, PartialEq, Eq)]
enum InstallOutcome {
    Installed,
    /// The directory had other files, and was renamed to this path first.
    SetAside(PathBuf),
    /// The owner has named the directory in `manifests_dir`, so its files replace the copy.
    Kept,
}

impl ManifestDirectory<'_> {
    /// Does nothing if the directory has the cluster's files, or changes of them. The record changes last, so an
    /// interrupted handover is repeated.
    pub(crate) async fn take_over(&self, client: &ApiClient, stored: &mut StoredMasterRecord) -> Result<()> {
        let (name, path) = (self.kind.name(), self.path.clone());
        let record = stored.record.directory(name);
        if record.is_current_on(self.node) {
            return Ok(sys::run_blocking(move || sys::create_private_directory(&path)).await?);
        }
        let copy = self.load_copy(client, &record).await?;
        let mut warnings = Vec::new();
        if copy.is_none() && record.source(client).is_copied().await?.is_some() {
            let path = path.display();
            warnings.push(format!("the cluster has no copy of the former master's files: their objects stay. Copy the files to {path}"));
        }
        let (kind, keeps_other_files) = (self.kind, self.node.has_manifests_dir);
        let copy = copy.map(|copy| (copy, record.directory_id));
        let outcome = sys::run_blocking(move || install_copy(&path, kind, copy, keeps_other_files)).await?;
        let is_kept = outcome == InstallOutcome::Kept;
        stored.update(client, |record| record.record_takeover(self.node, name, is_kept)).await?;
        if let InstallOutcome::SetAside(path) = outcome {
            warnings.push(format!(
                "the files that this node had before it became the master are in {}",
                path.display()
            ));
        }
        for warning in &warnings {
            tracing::warn!(directory = %self.path.display(), warning, "took over directory");
        }
        self.events.record_warnings("ManifestsHandedOver", warnings).await;
        Ok(())
    }
}

/// `copy` comes with the id of its directory. The id is written last, because with that id a missing file would delete
/// its objects.
fn install_copy(
    root: &Path,
    kind: ManifestDirectoryKind,
    copy: Option<(DirectoryCopy, String)>,
    keeps_other_files: bool,
) -> io::Result<InstallOutcome> {
    let own = ignore_missing(read_directory(root, kind, &HashSet::new(), None))?;
    let own_copy = own.map(|content| content.copy).unwrap_or_default();
    let (copy, id) = copy.unwrap_or_default();
    let mut outcome = InstallOutcome::Installed;
    if own_copy != copy && !own_copy.files.is_empty() {
        if keeps_other_files {
            return Ok(InstallOutcome::Kept);
        }
        let mut paths = (1..).map(|number: u32| root.with_added_extension(format!("unused-{number}")));
        let unused_path = paths.find(|path| path.symlink_metadata().is_err()).unwrap_or_default();
        fs::rename(root, &unused_path)?;
        outcome = InstallOutcome::SetAside(unused_path);
    }
    sys::create_private_directory(root)?;
    if own_copy != copy {
        copy.write_files(root)?;
        write_private_file(&root.join(INSTALLED_FILE), copy.digest().as_bytes())?;
    }
    // An empty id gets a new value at the next scan.
    match write_private_file(&root.join(ID_FILE), id.as_bytes()) {
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => Ok(InstallOutcome::Kept),
        result => result.map(|()| outcome),
    }
}

/// Deletes the files of a handover when the node has left, unless the owner has changed them. They contain Secrets, and the
/// node's next cluster would apply them.
pub fn delete_unchanged_copies(data_dir: &Path) -> io::Result<()> {
    for kind in ManifestDirectoryKind::ALL {
        let root = data_dir.join(kind.name());
        let Some(digest) = ignore_missing(fs::read_to_string(root.join(INSTALLED_FILE)))? else { continue };
        let copy = read_directory(&root, kind, &HashSet::new(), None)?.copy;
        if copy.digest() == digest {
            let mut paths =
                [ID_FILE, INSTALLED_FILE].into_iter().chain(copy.files.keys().map(String::as_str));
            paths.try_for_each(|path| fs::remove_file(root.join(path)))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn install(root: &Path, text: Option<&str>, keeps_other_files: bool) -> InstallOutcome {
        let files = |text: &str| [("apps/web.yaml".to_owned(), Some(text.into()))].into();
        let copy = text.map(|text| (DirectoryCopy { files: files(text) }, "id".to_owned()));
        install_copy(root, ManifestDirectoryKind::Manifests, copy, keeps_other_files).unwrap()
    }

    #[test]
    fn other_files_are_set_aside_and_an_equal_checkout_stays() {
        let directory = tempfile::tempdir().unwrap();
        let (root, path) = (directory.path().join("manifests"), |name: &str| directory.path().join(name));
        let read = |name: &str| fs::read_to_string(path(name)).unwrap();
        assert_eq!(install(&root, Some("1"), false), InstallOutcome::Installed);
        fs::write(root.join(".git"), "checkout").unwrap();
        assert_eq!(install(&root, Some("1"), false), InstallOutcome::Installed);
        assert_eq!([read("manifests/.git"), read("manifests/.bramble-id")], ["checkout", "id"]);

        assert_eq!(install(&root, Some("2"), true), InstallOutcome::Kept);
        assert_eq!(install(&root, Some("2"), false), InstallOutcome::SetAside(path("manifests.unused-1")));
        assert_eq!([read("manifests.unused-1/apps/web.yaml"), read("manifests/apps/web.yaml")], ["1", "2"]);
        assert_eq!(install(&root, None, false), InstallOutcome::SetAside(path("manifests.unused-2")));
        assert!(!root.join("apps").exists());
    }

    #[test]
    fn leaving_node_deletes_only_an_unchanged_copy() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("manifests");
        install(&root, Some("1"), false);
        for (text, is_kept) in [("edited", true), ("1", false)] {
            fs::write(root.join("apps/web.yaml"), text).unwrap();
            delete_unchanged_copies(directory.path()).unwrap();
            assert_eq!(root.join("apps/web.yaml").exists(), is_kept);
        }
    }

    #[test]
    fn emptied_directory_loses_its_id_without_a_copy() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("manifests");
        install(&root, Some("1"), false);
        fs::remove_dir_all(root.join("apps")).unwrap();
        assert_eq!(install(&root, None, false), InstallOutcome::Installed);
        let content = read_directory(&root, ManifestDirectoryKind::Manifests, &HashSet::new(), None).unwrap();
        assert_ne!(content.identity.id, "id", "with this id, all objects would be deleted");
    }
}
