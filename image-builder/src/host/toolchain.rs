//! Unpacks Debian packages as tools of the build machine, without installing them.
//! `image-builder/toolchain/*.toml` lists their exact versions.

use crate::debian::archive_client::ArchiveClient;
use crate::debian::cache::{DownloadFallback, PackageCache};
use crate::debian::deb_archive;
use crate::debian::lock::{LockedDeb, validate_locked_packages};
use crate::root_fs::file_tree::{FileKind, FileTree};
use crate::schema::TomlDocument;
use anyhow::{Context, Result};
use indicatif::MultiProgress;
use serde::Deserialize;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

/// A file with the hash of the list that the directory was unpacked from.
const STAMP_FILE: &str = ".unpacked-from";

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ToolchainPackages {
    /// URL of an archive of old package versions. `@ARCHIVE@` is replaced with the last part of the package's
    /// `uri`.
    fallback: Option<String>,
    deb: Vec<LockedDeb>,
}

/// Downloads and unpacks a list of packages. Returns false if the directory already has them.
pub fn unpack_toolchain(
    list: &Path,
    target: &Path,
    cache: &PackageCache,
    progress: &MultiProgress,
) -> Result<bool> {
    let text = fs::read(list).with_context(|| list.display().to_string())?;
    let sum = crate::host::hash::sha256_hex(&text);
    if fs::read_to_string(target.join(STAMP_FILE)).is_ok_and(|stamp| stamp == sum) {
        return Ok(false);
    }
    let packages: ToolchainPackages = TomlDocument::read(list)?.parse()?;
    let debs = &packages.deb;
    validate_locked_packages(debs).with_context(|| list.display().to_string())?;
    let fallback = DownloadFallback {
        alternative_url: &|deb| deb.fallback_url(packages.fallback.as_deref()?),
        advice: &format!("run `image-builder lock-tools {}` for today's versions", list.display()),
    };
    cache.download_missing(
        &ArchiveClient::default(),
        &debs.iter().collect::<Vec<_>>(),
        &fallback,
        progress,
    )?;
    let mut tree = FileTree::default();
    for package in debs {
        deb_archive::unpack_deb(&cache.read(package)?, &mut tree).with_context(|| package.file_name())?;
    }
    let parent = target.parent().context("--into is not the path of a directory")?;
    fs::create_dir_all(parent).with_context(|| parent.display().to_string())?;
    let scratch = tempfile::Builder::new().prefix(".unpack-").tempdir_in(parent)?;
    write_tree(&tree, scratch.path())?;
    fs::write(scratch.path().join(STAMP_FILE), sum)?;
    if target.exists() {
        fs::remove_dir_all(target).with_context(|| target.display().to_string())?;
    }
    fs::rename(scratch.keep(), target).with_context(|| target.display().to_string())?;
    Ok(true)
}

/// Writes a tree to a new directory. Parents in a tree are never symbolic links, so all files are written
/// inside of it.
fn write_tree(tree: &FileTree, directory: &Path) -> Result<()> {
    for (path, node) in tree.iter() {
        let target_path = directory.join(path);
        match &node.kind {
            FileKind::Directory => fs::create_dir_all(&target_path)?,
            FileKind::Symlink(target) => symlink(target, &target_path)?,
            FileKind::File(bytes) => {
                fs::write(&target_path, bytes)?;
                fs::set_permissions(&target_path, Permissions::from_mode(u32::from(node.mode & 0o755)))?;
            }
        }
    }
    Ok(())
}
