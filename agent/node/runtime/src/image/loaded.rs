//! Lets a backup save and restore the images that were loaded from archives. The node keeps no archive, so the backup has
//! the unpacked layers.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::image::manager::ImageManager;
use crate::image::manifest::{ImageConfig, sha256_digest};
use crate::image::platform::NodePlatform;
use crate::image::store::ImageRecord;

/// An image without the files of its layers. Backups store it, so fields are only added.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LoadedImage {
    record: ImageRecord,
    /// The manifests and the config.
    documents: Vec<String>,
    layer_bytes: BTreeMap<String, u64>,
}

impl LoadedImage {
    pub fn name(&self) -> &str {
        self.record.image.tags.first().unwrap_or(&self.record.image.id)
    }

    pub fn layers(&self) -> &[String] {
        &self.record.layers
    }

    fn ensure_usable(&self) -> io::Result<()> {
        let config =
            self.documents.iter().find(|text| sha256_digest(text.as_bytes()) == self.record.image.id);
        let has_valid_names = self.layers().concat().bytes().all(|byte| byte.is_ascii_hexdigit());
        let config = config.filter(|_| has_valid_names).ok_or(io::ErrorKind::InvalidData)?;
        let platform = ImageConfig::parse(config.as_bytes()).map_err(io::Error::other)?.platform();
        let node = NodePlatform::current();
        if platform.architecture.is_empty() || node.preference_rank(&platform).is_some() {
            return Ok(());
        }
        Err(io::Error::other(node.wrong_architecture_error(self.name(), &[platform.display_name()])))
    }
}

/// The loaded images of this node.
#[derive(Clone)]
pub struct LoadedImages(pub(crate) Arc<ImageManager>);

impl LoadedImages {
    /// Leaves out an image whose tags have moved to a newer image.
    fn list_records(&self) -> impl Iterator<Item = ImageRecord> {
        self.0
            .store
            .records()
            .into_iter()
            .filter(|record| record.image.loaded && !record.image.tags.is_empty())
    }

    pub fn list_names(&self) -> Vec<String> {
        self.list_records().filter_map(|record| record.image.tags.into_iter().next()).collect()
    }

    pub fn contains(&self, name: &str) -> bool {
        self.0.find_image(name).is_some()
    }

    /// Blocks. `read` also gets the parent directory of the layers, which are not deleted until it returns.
    pub fn export<T>(&self, read: impl FnOnce(&[LoadedImage], &Path) -> T) -> io::Result<T> {
        let (layers, records) = (&self.0.layers, Vec::from_iter(self.list_records()));
        let _pin = layers.pin(records.iter().flat_map(|record| record.layers.clone()).collect());
        let describe = |record: ImageRecord| {
            let read = |digest: &String| {
                String::from_utf8(self.0.store.read_blob(digest)?).map_err(io::Error::other)
            };
            let measure = |name: &String| (name.clone(), layers.total_size(std::slice::from_ref(name)));
            let documents = record.blobs.iter().map(read).collect::<io::Result<_>>()?;
            Ok(LoadedImage { documents, layer_bytes: record.layers.iter().map(measure).collect(), record })
        };
        Ok(read(&records.into_iter().map(describe).collect::<io::Result<Vec<_>>>()?, &layers.dir))
    }

    /// Blocks. `download` gets the name of a missing layer and an empty directory, and returns the layer's root in that
    /// directory. A tag that this node already has stays with its present image.
    pub fn import(
        &self,
        image: &LoadedImage,
        download: impl Fn(&str, &Path) -> io::Result<PathBuf>,
    ) -> io::Result<()> {
        let (layers, mut record) = (&self.0.layers, image.record.clone());
        record.image.tags.retain(|tag| !self.contains(tag));
        if record.image.tags.is_empty() {
            return Ok(());
        }
        image.ensure_usable()?;
        let _pin = layers.pin(record.layers.clone());
        for name in record.layers.iter().filter(|name| !layers.contains(name)) {
            let (directory, file_system) = (layers.create_temp_dir(name)?, File::open(&layers.dir)?);
            let root = download(name, &directory.0)?;
            let bytes = image.layer_bytes.get(name).copied().unwrap_or_default();
            sys::write_atomic_unsynced(&layers.size_file_path(name), bytes.to_string().as_bytes())?;
            rustix::fs::syncfs(file_system)?;
            match fs::rename(root, layers.dir.join(name)) {
                // A pull has stored the same layer meanwhile.
                Err(_) if layers.contains(name) => {}
                result => result?,
            }
        }
        let documents = image.documents.iter().map(String::as_bytes);
        let digests: Vec<String> = documents.clone().map(sha256_digest).collect();
        self.0.add_image(record, &Vec::from_iter(digests.iter().map(String::as_str).zip(documents))).map(drop)
    }
}
