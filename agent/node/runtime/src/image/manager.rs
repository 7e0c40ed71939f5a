//! Manages the images of this node: their list and their layers.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use oci_spec::distribution::Reference;
use parking_lot::Mutex;

use crate::api::{Image, RuntimeError};
use crate::config::{RegistryConfigs, RuntimeConfig};
use crate::image::layers::image_sharing::ImageSharing;
use crate::image::layers::store::{LayerStore, NamedLocks};
use crate::image::manifest::ImageConfig;
use crate::image::registry::client::RateLimits;
use crate::image::store::{ImageRecord, ImageStore};

/// Older unfinished downloads are deleted instead of continued.
const PARTIAL_DOWNLOAD_LIFETIME: Duration = Duration::from_secs(24 * 3600);

pub(crate) struct ImageManager {
    dir: PathBuf,
    pub(crate) registries: Mutex<RegistryConfigs>,
    pub(crate) layers: Arc<LayerStore>,
    pub(crate) blob_locks: Arc<NamedLocks>,
    pub(crate) rate_limits: Arc<RateLimits>,
    pub(crate) sharing: Arc<ImageSharing>,
    pub(super) store: ImageStore,
    /// Held while images are added or their files deleted. Only background threads may wait for it.
    file_lock: Mutex<()>,
    /// Held while the images of a new container are looked up, and while an unused image is removed.
    pub(crate) use_lock: Mutex<()>,
    next_unique_number: std::sync::atomic::AtomicU64,
}

fn node_error(operation: &str) -> impl FnOnce(io::Error) -> RuntimeError + '_ {
    move |e| RuntimeError::NodeFailure(format!("{operation}: {e}"))
}

impl ImageManager {
    /// Opens the image directory, and deletes incomplete images and downloads that an earlier agent left.
    pub(crate) fn open(config: &RuntimeConfig) -> Result<Self, RuntimeError> {
        let dir = config.images_dir();
        fs::create_dir_all(dir.join("ingest")).map_err(node_error("create the image directory"))?;
        let store = ImageStore::open(&dir).map_err(node_error("read the list of images"))?;
        let layers = LayerStore::open(config.layers_dir(), config.helper_program.clone())
            .map(Arc::new)
            .map_err(node_error("open the layer directory"))?;
        let mut incomplete_records = store.records();
        incomplete_records.retain(|r| !r.layers.iter().all(|l| layers.contains(l)));
        for ImageRecord { image, .. } in &incomplete_records {
            store.remove_image(&image.id);
            tracing::warn!(image = image.tags.first(), id = image.id, "removed image with missing layers");
        }
        if !incomplete_records.is_empty() {
            sys::ignore_disk_failure(store.save_removals())
                .map_err(node_error("remove an incomplete image"))?;
        }
        let images = Self {
            dir,
            registries: Mutex::new(config.registries.clone()),
            layers,
            blob_locks: Arc::default(),
            rate_limits: Arc::default(),
            sharing: Arc::default(),
            store,
            file_lock: Mutex::default(),
            use_lock: Mutex::default(),
            next_unique_number: Default::default(),
        };
        sys::ignore_disk_failure(images.delete_stale_downloads())
            .map_err(node_error("delete unfinished downloads"))?;
        images.delete_unused_layers()?;
        Ok(images)
    }

    pub(crate) fn ingest_dir(&self) -> PathBuf {
        self.dir.join("ingest")
    }

    fn delete_stale_downloads(&self) -> io::Result<()> {
        for file in fs::read_dir(self.ingest_dir())? {
            let file = file?;
            if file.file_type()?.is_dir() {
                fs::remove_dir_all(file.path())?;
                continue;
            }
            let is_partial = file.path().extension().is_some_and(|e| e == "partial");
            let age = SystemTime::now().duration_since(file.metadata()?.modified()?).unwrap_or_default();
            if !is_partial || age > PARTIAL_DOWNLOAD_LIFETIME {
                fs::remove_file(file.path())?;
            }
        }
        Ok(())
    }

    /// Deletes the files of removed images. This can take seconds.
    pub(crate) fn delete_removed_images(&self) -> Result<(), RuntimeError> {
        let save = || {
            let _lock = self.file_lock.lock();
            self.store.save_removals().map_err(node_error("save the list of images"))
        };
        let first_result = save();
        // A full disk may have space for the list only after this.
        self.delete_unused_layers()?;
        first_result.or_else(|_| save())
    }

    fn delete_unused_layers(&self) -> Result<(), RuntimeError> {
        let unused_dirs = {
            // No image can be added in between, so the layers of new images are not deleted.
            let _lock = self.file_lock.lock();
            let used_layers: BTreeSet<String> =
                self.store.records().into_iter().flat_map(|r| r.layers).collect();
            self.layers.take_unused(&used_layers)
        };
        let deletion = unused_dirs.and_then(|dirs| dirs.iter().try_for_each(fs::remove_dir_all));
        sys::ignore_disk_failure(deletion).map_err(node_error("delete unused layers"))
    }

    /// Records an image. All of its layers must be in the store.
    pub(crate) fn add_image(&self, mut record: ImageRecord, blobs: &[(&str, &[u8])]) -> io::Result<Image> {
        record.image.size = self.layers.total_size(&record.layers);
        self.layers.sync_names()?;
        let _lock = self.file_lock.lock();
        self.store.add_image(record, blobs)
    }

    /// Finds a stored image by the digest of its manifest, and adds the tag and digest of `reference` to it.
    pub(crate) fn reuse_stored_image(
        &self,
        reference: &Reference,
        digest: &str,
    ) -> io::Result<Option<Image>> {
        let _lock = self.file_lock.lock();
        self.store.add_reference_to_existing(reference, digest)
    }

    /// Returns the paths that an image declares as `VOLUME`.
    pub(crate) fn declared_volumes(&self, id: &str) -> io::Result<Vec<String>> {
        let config = self.store.read_blob(id)?;
        let config = ImageConfig::parse(&config).map_err(io::Error::other)?;
        Ok(config.declared_volumes().cloned().collect())
    }

    pub(crate) fn find_image(&self, name: &str) -> Option<Image> {
        self.store.find_by_name(name).map(|r| r.image)
    }

    pub(crate) fn list_images(&self) -> Vec<Image> {
        self.store.images()
    }

    /// Sets whether an image is kept although nothing uses it.
    pub(crate) fn set_pinned(&self, id: &str, is_pinned: bool) -> Result<(), RuntimeError> {
        let _lock = self.file_lock.lock();
        match self.store.set_pinned(id, is_pinned).map_err(node_error("save the list of images"))? {
            true => Ok(()),
            false => Err(RuntimeError::NotFound(id.to_owned())),
        }
    }

    /// Returns for how long the node has had each image, by image ID.
    pub(crate) fn image_ages(&self) -> HashMap<String, Duration> {
        let now = SystemTime::now();
        // The time is unknown if the image was removed in the meantime.
        let age = |image: Image| {
            let stored_at = self.store.stored_at(&image.id).ok()?;
            Some((image.id, now.duration_since(stored_at).unwrap_or_default()))
        };
        self.store.images().into_iter().filter_map(age).collect()
    }

    /// Returns the names of an image's layer directories, lowest layer first.
    pub(crate) fn image_layers(&self, id: &str) -> Option<Vec<String>> {
        self.store.find_by_id(id).map(|r| r.layers)
    }

    /// Removes an image from the list. [`Self::delete_removed_images`] then deletes its files.
    pub(crate) fn remove_image(&self, id: &str) -> Result<(), RuntimeError> {
        if self.store.remove_image(id) { Ok(()) } else { Err(RuntimeError::NotFound(id.to_owned())) }
    }

    /// Returns a number that makes the name of a file in the ingest directory unique.
    pub(crate) fn next_number(&self) -> u64 {
        self.next_unique_number.fetch_add(1, std::sync::atomic::Ordering::Relaxed)
    }

    /// Creates a temporary directory for the files of an image archive.
    pub(crate) fn create_scratch_dir(&self) -> io::Result<ScratchDir> {
        let path = self.ingest_dir().join(format!("load-{}-{}", std::process::id(), self.next_number()));
        fs::create_dir(&path)?;
        Ok(ScratchDir(path))
    }
}

/// A temporary directory that is deleted when this value is dropped.
pub(crate) struct ScratchDir(PathBuf);

impl ScratchDir {
    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::image::manifest;

    #[test]
    fn only_saved_images_are_listed_while_another_one_is_written_to_disk() {
        let dir = tempfile::tempdir().unwrap();
        let config = RuntimeConfig {
            state_dir: dir.path().to_owned(),
            run_dir: dir.path().to_owned(),
            cgroup_root: String::new(),
            helper_program: PathBuf::new(),
            registries: RegistryConfigs::default(),
        };
        let images = Arc::new(ImageManager::open(&config).unwrap());
        let new_record = |architecture: &str| {
            let config =
                format!(r#"{{"architecture":"{architecture}","os":"linux","rootfs":{{"diff_ids":[]}}}}"#);
            let id = manifest::sha256_digest(config.as_bytes());
            let image = ImageConfig::parse(config.as_bytes()).unwrap().to_image(id);
            ImageRecord { image, layers: Vec::new(), blobs: BTreeSet::new(), mirror: None }
        };
        let saved_image = images.add_image(new_record("arm64"), &[]).unwrap();
        // Opening a pipe blocks until it has a reader, as a slow SD card would.
        let slow_file = config.images_dir().join("images.tmp");
        fs::remove_file(&slow_file).unwrap();
        let mode = rustix::fs::Mode::RUSR | rustix::fs::Mode::WUSR;
        rustix::fs::mknodat(rustix::fs::CWD, &slow_file, rustix::fs::FileType::Fifo, mode, 0).unwrap();
        let record = new_record("arm");
        let writer = std::thread::spawn({
            let images = images.clone();
            move || images.add_image(record, &[])
        });
        while images.file_lock.try_lock().is_some() {
            std::thread::sleep(Duration::from_millis(1));
        }
        let (sender, listed) = mpsc::channel();
        std::thread::spawn({
            let images = images.clone();
            move || sender.send(images.list_images())
        });
        assert_eq!(listed.recv_timeout(Duration::from_secs(20)).unwrap(), std::slice::from_ref(&saved_image));
        assert!(!writer.is_finished());
        drop(fs::File::open(&slow_file).unwrap());
        writer.join().unwrap().unwrap_err();
        assert_eq!(images.list_images(), [saved_image]);
    }
}
