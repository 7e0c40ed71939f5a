//! Keeps a copy of the node's kubeconfig where Helm and other clients look for one.
//!
//! It is no symbolic link, because a user who writes to `~/.kube/config` would then overwrite the node's own file.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::Result;

use crate::pki::KUBECONFIG_COPY_HEADER;

/// Writes the copy, or deletes it if the node has no kubeconfig. A file or link that a user has put there stays.
pub(super) fn update_kubeconfig_copy(path: &Path, kubeconfig: Option<&str>) -> Result<()> {
    let old_copy = match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_file() => Some(fs::read(path)?),
        Ok(_) => return Ok(()),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => return Err(error.into()),
    };
    let new_copy = kubeconfig.map(|kubeconfig| format!("{KUBECONFIG_COPY_HEADER}{kubeconfig}").into_bytes());
    let belongs_to_user =
        old_copy.as_ref().is_some_and(|text| !text.starts_with(KUBECONFIG_COPY_HEADER.as_bytes()));
    if belongs_to_user || old_copy == new_copy {
        return Ok(());
    }
    let Some(new_copy) = new_copy else { return Ok(fs::remove_file(path)?) };
    if let Some(directory) = path.parent() {
        sys::create_private_directory(directory)?;
    }
    Ok(state_file::write_atomically(path, &new_copy, 0o600)?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn copy_follows_the_kubeconfig_of_the_node() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join(".kube/config");
        for kubeconfig in ["first", "renewed"] {
            update_kubeconfig_copy(&path, Some(kubeconfig)).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), format!("{KUBECONFIG_COPY_HEADER}{kubeconfig}"));
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        }
        update_kubeconfig_copy(&path, None).unwrap();
        assert!(!path.exists());
    }

    #[test]
    fn file_or_link_of_the_user_stays() {
        let home = tempfile::tempdir().unwrap();
        let (file, link) = (home.path().join("file"), home.path().join("link"));
        fs::write(&file, "mine").unwrap();
        symlink("missing", &link).unwrap();
        for kubeconfig in [Some("node"), None] {
            update_kubeconfig_copy(&file, kubeconfig).unwrap();
            update_kubeconfig_copy(&link, kubeconfig).unwrap();
            assert_eq!(fs::read_to_string(&file).unwrap(), "mine");
            assert!(link.is_symlink());
        }
    }
}
