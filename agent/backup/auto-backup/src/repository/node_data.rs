//! Saves and downloads the snapshot of a node, and downloads hand-made volumes.

use std::cell::Cell;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, chown, symlink};
use std::path::{Path, PathBuf};

use agent_socket::{BackupLosses, BackupSnapshot};
use disk_space::{SpaceNeed, make_room_blocking};
use local_volumes::{
    DOWNLOADED_FILES_DIR, INSTALLATION_MARKER, MISSING_FILES_LIST, UNFINISHED_RESTORE_DIR, has_host_data,
};
use runtime::LoadedImage;
use rustix::mount::mount_bind;
use sys::ignore_missing;

use super::lost_files::LostFiles;
use super::process::ResticSession;
use crate::error::{AutoBackupError, Result, io_error};
use crate::node_data::files::{DIRECTORY_ID_FILE, install_file, list_files};
use crate::node_data::sources::{NODE_KIND, NodeDataSources, SETTINGS_FILE};
use crate::rules::download::describe_memory_shortage;
use crate::rules::failure::FailureCause;
use crate::rules::snapshots::{SnapshotOrigin, UNVERIFIED_TAG, format_extra_tags};

const IMAGES_FILE: &str = "images.json";

#[derive(Default)]
pub(crate) struct ImageDownload {
    /// Has a text for each loaded image that has failed.
    pub failures: Vec<String>,
    pub has_damage: bool,
}

/// No namespace begins with an underscore, so the path cannot collide with the directory of a claim.
fn format_root(node: &str) -> String {
    format!("_nodes/{node}")
}

pub(crate) fn path_error(path: &Path) -> impl Fn(io::Error) -> AutoBackupError {
    move |source| AutoBackupError::File { path: path.to_owned(), source }
}

/// The mounts end with the session.
fn mount_directory(source: &Path, target: &Path) -> Result<()> {
    fs::create_dir_all(target).and_then(|()| Ok(mount_bind(source, target)?)).map_err(path_error(source))
}

fn mount_file_if_present(source: &Path, target: &Path) -> Result<()> {
    let mount = || {
        fs::create_dir_all(target.parent().unwrap_or(target))?;
        let Some(mut file) = ignore_missing(File::open(source))? else {
            return ignore_missing(source.read_link())?.map_or(Ok(()), |link| symlink(link, target));
        };
        // restic would write a snapshot without a file that it cannot read.
        io::copy(&mut file, &mut io::sink())?;
        File::create(target).and_then(|_| Ok(mount_bind(source, target)?))
    };
    mount().map_err(path_error(source))
}

/// Keeps the entries that `target` already has, so a second call completes an interrupted call.
fn move_entries(source: &Path, target: &Path) -> io::Result<()> {
    fs::create_dir_all(target)?;
    rustix::fs::syncfs(File::open(target)?)?;
    for entry in ignore_missing(fs::read_dir(source))?.into_iter().flatten() {
        let entry = entry?;
        let path = target.join(entry.file_name());
        match ignore_missing(path.symlink_metadata())? {
            None => fs::rename(entry.path(), path)?,
            Some(present) if present.is_dir() && entry.file_type()?.is_dir() => {
                move_tree(&entry.path(), &path)?
            }
            Some(present) if present.is_dir() => {
                fs::remove_dir(&path).and_then(|()| fs::rename(entry.path(), path))?
            }
            Some(_) => {}
        }
    }
    File::open(target)?.sync_all()
}

/// `target` can be a mount point, so it is filled instead of replaced.
fn move_tree(source: &Path, target: &Path) -> io::Result<()> {
    let metadata = fs::metadata(source)?;
    move_entries(source, target)?;
    chown(target, Some(metadata.uid()), Some(metadata.gid()))?;
    fs::set_permissions(target, metadata.permissions())
}

impl ResticSession {
    pub(crate) fn save_node(
        &self,
        origin: &SnapshotOrigin,
        node: &str,
        sources: &NodeDataSources,
        with_images: bool,
    ) -> Result<()> {
        let (root, tags) = (format_root(node), format_extra_tags(NODE_KIND, node));
        let tree = self.config.directory.join(&root);
        let files = tree.join("files");
        sources.record_backup(origin.time.as_second()).map_err(path_error(&sources.records_dir()))?;
        mount_file_if_present(&sources.settings_file, &files.join(SETTINGS_FILE))?;
        for (name, directory) in sources.list_directories().iter().filter(|(_, directory)| directory.is_dir())
        {
            for file in list_files(directory)
                .map_err(path_error(directory))?
                .into_iter()
                .chain([DIRECTORY_ID_FILE.into()])
            {
                mount_file_if_present(&directory.join(&file), &files.join(name).join(file))?;
            }
        }
        if !with_images {
            return self.save(origin, &tags, &root).map(drop);
        }
        let save = |images: &[LoadedImage], layers: &Path| {
            fs::write(files.join(IMAGES_FILE), serde_json::to_vec(images)?)
                .map_err(io_error("list the images"))?;
            mount_directory(&sources.blobs_dir(), &tree.join("registry"))?;
            for layer in images.iter().flat_map(LoadedImage::layers) {
                mount_directory(&layers.join(layer), &tree.join("layers").join(layer))?;
            }
            self.mark_complete(origin, &tags, &self.save(origin, UNVERIFIED_TAG, &root)?)
        };
        sources.images.export(save).map_err(io_error("read the loaded images"))?
    }

    /// Returns where the part is in `directory`.
    fn download_part(
        &self,
        snapshot: &BackupSnapshot,
        part: &str,
        directory: &Path,
    ) -> Result<(PathBuf, BackupLosses)> {
        let root = format!("{}/{part}", format_root(&snapshot.name));
        let lost = self.restore_files(&snapshot.id, &root, directory)?;
        Ok((directory.join(DOWNLOADED_FILES_DIR).join(root), lost))
    }

    fn download_into(&self, snapshot: &BackupSnapshot, part: &str, target: &Path) -> Result<BackupLosses> {
        let scratch = target.with_file_name(UNFINISHED_RESTORE_DIR);
        sys::create_private_directory(&scratch).map_err(path_error(&scratch))?;
        let result = self.download_part(snapshot, part, &scratch).and_then(|(files, lost)| {
            move_entries(&files, target).map(|()| lost).map_err(path_error(target))
        });
        sys::remove_tree(&scratch).map_err(path_error(&scratch))?;
        result
    }

    /// Replaces the node's [`NodeDataSources::restored_dir`].
    pub(crate) fn download_node_files(
        &self,
        snapshot: &BackupSnapshot,
        sources: &NodeDataSources,
    ) -> Result<BackupLosses> {
        let target = sources.restored_dir(&snapshot.name);
        sys::remove_tree(&target).map_err(path_error(&target))?;
        self.download_into(snapshot, "files", &target)
    }

    /// Needs the result of [`Self::download_node_files`].
    pub(crate) fn download_images(
        &self,
        snapshot: &BackupSnapshot,
        sources: &NodeDataSources,
        needs_registry: bool,
    ) -> Result<ImageDownload> {
        let list = sources.restored_dir(&snapshot.name).join(IMAGES_FILE);
        let Some(list) = ignore_missing(fs::read(&list)).map_err(path_error(&list))? else {
            return Ok(ImageDownload::default());
        };
        // The caller names the images that lack blobs in the end, because another node's snapshot may have those blobs.
        let has_damage = Cell::new(
            needs_registry && !self.download_into(snapshot, "registry", &sources.blobs_dir())?.is_empty(),
        );
        let download_layer = |layer: &str, directory: &Path| {
            if let Some(losses) = &snapshot.losses {
                let affects_layer = |path: &String| path.contains(layer);
                if losses.paths.iter().any(affects_layer) || losses.count > losses.paths.len() {
                    return Err(io::Error::other(format!("the backup has lost {losses}")));
                }
            }
            let (root, lost) = self
                .download_part(snapshot, &format!("layers/{layer}"), directory)
                .map_err(io::Error::other)?;
            has_damage.set(has_damage.get() || !lost.is_empty());
            if lost.is_empty() { Ok(root) } else { Err(io::Error::other(LostFiles(lost))) }
        };
        let import = |image: &LoadedImage| {
            let error = sources.images.import(image, download_layer).err()?;
            Some(format!("The image {}: {}", image.name(), sys::format_error_chain(&error)))
        };
        let failures = serde_json::from_slice::<Vec<LoadedImage>>(&list)?.iter().filter_map(import).collect();
        Ok(ImageDownload { failures, has_damage: has_damage.get() })
    }

    /// restic cannot measure a damaged snapshot, whose intact files are still downloaded.
    fn ensure_download_fits(&self, snapshot: &BackupSnapshot, path: &Path) -> Result<()> {
        let inodes = self.read_statistic(&snapshot.id, "restore-size", "total_file_count").unwrap_or(0);
        if let Some(shortage) = describe_memory_shortage(inodes, self.memory_limit()).filter(|_| inodes > 0) {
            return Err(FailureCause::NoMemory.with_detail(shortage).into());
        }
        let make_room = |bytes| make_room_blocking(path, SpaceNeed::Known(sys::DiskUsage { bytes, inodes }));
        if make_room(snapshot.bytes.unwrap_or_default()).is_err()
            && let Ok(bytes) = self.measure_distinct_bytes(&snapshot.id)
        {
            make_room(bytes)?;
        }
        Ok(())
    }

    /// The directory has no data, and no pod uses it. The file `lost_list` gets the names of all damaged files.
    pub(crate) fn download_host_volume(
        &self,
        snapshot: &BackupSnapshot,
        path: &Path,
        lost_list: &Path,
    ) -> Result<BackupLosses> {
        let (scratch, marker) = (path.join(UNFINISHED_RESTORE_DIR), path.join(INSTALLATION_MARKER));
        clear_scratch(path, &snapshot.id).map_err(path_error(path))?;
        self.ensure_download_fits(snapshot, path)?;
        let lost = match self.restore_files(&snapshot.id, &snapshot.claim, &scratch) {
            Ok(lost) => lost,
            Err(error) => return clear_scratch(path, &snapshot.id).map_err(path_error(path)).and(Err(error)),
        };
        if !lost.is_empty() {
            install_file(&scratch.join(MISSING_FILES_LIST), lost_list).map_err(path_error(lost_list))?;
        }
        let files = scratch.join(DOWNLOADED_FILES_DIR).join(&snapshot.claim);
        let install = || {
            if has_host_data(path)? {
                sys::remove_tree(&scratch)?;
                return Err(io::Error::other(
                    "the directory has got files during the download, and keeps those files",
                ));
            }
            // The backup can contain the remains of an earlier download.
            remove_entry(&files.join(UNFINISHED_RESTORE_DIR))?;
            sys::write_atomic(&marker, snapshot.id.as_bytes())?;
            move_tree(&files, path)?;
            sys::remove_tree(&scratch)?;
            sys::sync_parent_directory(&scratch)
        };
        install().map(|()| lost).map_err(path_error(path))
    }
}

/// Follows no link.
fn remove_entry(path: &Path) -> io::Result<()> {
    match ignore_missing(path.symlink_metadata())? {
        Some(metadata) if metadata.is_dir() => sys::remove_tree(path),
        Some(_) => fs::remove_file(path),
        None => Ok(()),
    }
}

/// Keeps only the marker of an interrupted installation of the snapshot `id`. A pod of the volume can have left links there.
fn clear_scratch(volume: &Path, id: &str) -> io::Result<()> {
    let (scratch, marker) = (volume.join(UNFINISHED_RESTORE_DIR), volume.join(INSTALLATION_MARKER));
    fs::create_dir_all(volume)?;
    if scratch.is_symlink() || !marker.symlink_metadata().is_ok_and(|metadata| metadata.is_file()) {
        return remove_entry(&scratch).and_then(|()| sys::create_private_directory(&scratch));
    }
    let installed_id = io::read_to_string(io::Read::take(File::open(&marker)?, 64))?;
    if installed_id != id {
        return Err(io::Error::other(format!(
            "it has a part of another backup: continue with --at {installed_id:?}, or move all files out, also {UNFINISHED_RESTORE_DIR}"
        )));
    }
    sys::list_directory(&scratch)
        .iter()
        .filter(|entry| **entry != marker)
        .try_for_each(|entry| remove_entry(entry))
}
