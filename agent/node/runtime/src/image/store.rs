//! The list of the images on this node (`images.json`), with their manifests and configs.
//!
//! The list is replaced atomically and only names images whose layers are complete, also after a power cut.
//! Blobs that no image in the list uses are removed at the next start.
//!
//! Syncing a file to an SD card takes seconds while images are unpacked. Therefore the list in memory is never
//! locked during I/O: the kubelet reads it on the threads that also serve Raft and the API.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use oci_spec::distribution::Reference;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use state_file::StateFileError;
use state_file::protected_file::{InvalidContent, ProtectedFile, ProtectedFileError};

use crate::api::Image;
use crate::image::{manifest, reference};

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct ImageRecord {
    pub(crate) image: Image,
    /// Directory names of the layers, lowest first.
    pub(crate) layers: Vec<String>,
    /// Digests of the image's manifest and config.
    pub(crate) blobs: BTreeSet<String>,
    /// The host of the mirror from which the image was downloaded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) mirror: Option<String>,
}

/// Methods that write files must not run at the same time.
#[derive(Debug)]
pub(crate) struct ImageStore {
    dir: PathBuf,
    list_file: ProtectedFile,
    records: Mutex<Vec<ImageRecord>>,
}

/// Reads the list, and repairs it from its second copy if it is damaged.
fn read_list(file: &ProtectedFile) -> io::Result<Vec<ImageRecord>> {
    let validate = |bytes: &[u8]| -> Result<(), InvalidContent> {
        Ok(serde_json::from_slice::<Vec<ImageRecord>>(bytes).map(drop)?)
    };
    if file.repair(&validate).is_ok_and(|is_repaired| is_repaired) {
        tracing::warn!(file = %file.path().display(), "repaired damaged file");
    }
    match file.read(&validate) {
        Ok(Some(bytes)) => serde_json::from_slice(&bytes).map_err(io::Error::other),
        Ok(None) => Ok(Vec::new()),
        Err(ProtectedFileError::Unreadable { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
            Ok(Vec::new())
        }
        Err(error) => Err(io::Error::other(format!(
            "{error}: delete it and reboot. The node then pulls its images again; repeat kube-config load for others"
        ))),
    }
}

impl ImageStore {
    /// Reads the list of images. If there is none yet, starts with an empty one.
    pub(crate) fn open(dir: &Path) -> io::Result<Self> {
        fs::create_dir_all(dir.join("blobs/sha256"))?;
        let list_file = ProtectedFile::new(dir.join("images.json"), "images.tmp", dir, 0o644);
        let records = read_list(&list_file)?;
        let store = Self { dir: dir.to_owned(), list_file, records: Mutex::new(records) };
        sys::ignore_disk_failure(store.remove_unused_blobs())?;
        Ok(store)
    }

    fn remove_unused_blobs(&self) -> io::Result<()> {
        let used_blobs: BTreeSet<String> =
            self.records.lock().iter().flat_map(|record| record.blobs.iter().cloned()).collect();
        for file in fs::read_dir(self.dir.join("blobs/sha256"))? {
            let file = file?;
            let digest = format!("sha256:{}", file.file_name().to_string_lossy());
            if !used_blobs.contains(&digest) {
                fs::remove_file(file.path())?;
            }
        }
        Ok(())
    }

    fn blob_path(&self, digest: &str) -> PathBuf {
        self.dir.join("blobs/sha256").join(digest.trim_start_matches("sha256:"))
    }

    /// Stores a manifest or config. The caller has verified its digest.
    fn write_blob(&self, digest: &str, bytes: &[u8]) -> io::Result<()> {
        debug_assert!(manifest::is_sha256_digest(digest));
        sys::write_atomic(&self.blob_path(digest), bytes)
    }

    /// Adds an image with its manifest and config, and moves its tags to it from other images.
    pub(crate) fn add_image(&self, record: ImageRecord, blobs: &[(&str, &[u8])]) -> io::Result<Image> {
        for (digest, bytes) in blobs {
            self.write_blob(digest, bytes)?;
        }
        self.publish_record(&record)
    }

    /// Adds an image to the saved list, then to the one in memory. Otherwise, a container could use an image that
    /// the next agent does not know, and whose layers it deletes.
    fn publish_record(&self, record: &ImageRecord) -> io::Result<Image> {
        let mut records = self.records();
        insert_record(&mut records, record.clone());
        self.write_list(&records)?;
        Ok(insert_record(&mut self.records.lock(), record.clone()))
    }

    /// Reads a stored manifest or config.
    pub(crate) fn read_blob(&self, digest: &str) -> io::Result<Vec<u8>> {
        fs::read(self.blob_path(digest))
    }

    /// Finds an image by the digest of its manifest or index, in any repository, and adds the tag and digest
    /// of the reference to it.
    pub(crate) fn add_reference_to_existing(
        &self,
        reference: &Reference,
        digest: &str,
    ) -> io::Result<Option<Image>> {
        let has_digest =
            |name: &String| name.rsplit_once('@').is_some_and(|(_, name_digest)| name_digest == digest);
        let record = {
            let records = self.records.lock();
            let Some(existing_record) = records.iter().find(|r| r.image.digests.iter().any(has_digest))
            else {
                return Ok(None);
            };
            let (tag, digest) = (reference::repo_tag(reference), reference::repo_digest(reference, digest));
            if existing_record.image.digests.contains(&digest)
                && tag.as_ref().is_none_or(|tag| existing_record.image.tags.contains(tag))
            {
                return Ok(Some(existing_record.image.clone()));
            }
            let mut record = existing_record.clone();
            record.image.tags = tag.into_iter().collect();
            record.image.digests = vec![digest];
            record
        };
        self.publish_record(&record).map(Some)
    }

    /// Pins or unpins an image. Returns false if it is not in the list.
    pub(crate) fn set_pinned(&self, id: &str, is_pinned: bool) -> io::Result<bool> {
        let set_in = |records: &mut [ImageRecord]| {
            let record = records.iter_mut().find(|record| record.image.id == id);
            record.map(|record| record.image.pinned = is_pinned).is_some()
        };
        let mut records = self.records();
        if !set_in(&mut records) {
            return Ok(false);
        }
        self.write_list(&records)?;
        Ok(set_in(&mut self.records.lock()))
    }

    /// Returns when an image was pulled or loaded.
    pub(crate) fn stored_at(&self, id: &str) -> io::Result<SystemTime> {
        fs::metadata(self.blob_path(id))?.modified()
    }

    /// Removes an image from the list in memory. Returns false if it is not in the list.
    pub(crate) fn remove_image(&self, id: &str) -> bool {
        let mut records = self.records.lock();
        let old_count = records.len();
        records.retain(|record| record.image.id != id);
        records.len() < old_count
    }

    /// Saves the list after images were removed, and deletes their manifests and configs.
    pub(crate) fn save_removals(&self) -> io::Result<()> {
        self.write_list(&self.records())?;
        self.remove_unused_blobs()
    }

    fn write_list(&self, records: &[ImageRecord]) -> io::Result<()> {
        let text = serde_json::to_vec_pretty(records).map_err(io::Error::other)?;
        self.list_file.write(&text).map_err(|error| match error {
            // Callers recognize a full disk by the kind of the error.
            StateFileError::Io { source, .. } => source,
            error => io::Error::other(error),
        })
    }

    pub(crate) fn records(&self) -> Vec<ImageRecord> {
        self.records.lock().clone()
    }

    pub(crate) fn images(&self) -> Vec<Image> {
        self.records.lock().iter().map(|record| record.image.clone()).collect()
    }

    pub(crate) fn find_by_id(&self, id: &str) -> Option<ImageRecord> {
        self.records.lock().iter().find(|record| record.image.id == id).cloned()
    }

    /// Finds an image by tag, digest or ID.
    pub(crate) fn find_by_name(&self, name: &str) -> Option<ImageRecord> {
        if manifest::is_sha256_digest(name) {
            return self.find_by_id(name);
        }
        let reference = reference::parse_image_reference(name).ok()?;
        let find = |names: fn(&Image) -> &Vec<String>, name: &String| {
            self.records.lock().iter().find(|record| names(&record.image).contains(name)).cloned()
        };
        match reference.digest() {
            Some(digest) => find(|image| &image.digests, &reference::repo_digest(&reference, digest)),
            None => find(|image| &image.tags, &reference::repo_tag(&reference)?),
        }
    }
}

/// Adds an image to the list, or its names if the list has the image. Its tags are removed from other images. A pinned
/// image that loses its last tag is replaced, so the new image is pinned instead.
fn insert_record(records: &mut Vec<ImageRecord>, mut new_record: ImageRecord) -> Image {
    for record in records.iter_mut().filter(|record| !record.image.tags.is_empty()) {
        record.image.tags.retain(|t| !new_record.image.tags.contains(t));
        if record.image.tags.is_empty() {
            new_record.image.pinned |= std::mem::take(&mut record.image.pinned);
        }
    }
    let Some(existing_record) = records.iter_mut().find(|r| r.image.id == new_record.image.id) else {
        let image = new_record.image.clone();
        records.push(new_record);
        return image;
    };
    append_missing(&mut existing_record.image.tags, new_record.image.tags);
    let older_digests = std::mem::replace(&mut existing_record.image.digests, new_record.image.digests);
    append_missing(&mut existing_record.image.digests, older_digests);
    existing_record.image.loaded |= new_record.image.loaded;
    existing_record.image.pinned |= new_record.image.pinned;
    existing_record.mirror = new_record.mirror;
    existing_record.layers = new_record.layers;
    existing_record.blobs.extend(new_record.blobs);
    existing_record.image.clone()
}

fn append_missing(names: &mut Vec<String>, new_names: Vec<String>) {
    for name in new_names {
        if !names.contains(&name) {
            names.push(name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_image_record(content: &str, tag: &str) -> ImageRecord {
        let config = format!(
            r#"{{"architecture":"amd64","os":"linux","rootfs":{{"diff_ids":["{}"]}}}}"#,
            manifest::sha256_digest(content.as_bytes())
        );
        let id = manifest::sha256_digest(config.as_bytes());
        let mut image = manifest::ImageConfig::parse(config.as_bytes()).unwrap().to_image(id.clone());
        image.tags = vec![tag.into()];
        ImageRecord { image, layers: vec![content.into()], blobs: BTreeSet::from([id]), mirror: None }
    }

    #[test]
    fn digest_of_latest_pull_comes_first() {
        let dir = tempfile::tempdir().unwrap();
        let store = ImageStore::open(dir.path()).unwrap();
        let digest =
            |content: &str| format!("docker.io/library/a@{}", manifest::sha256_digest(content.as_bytes()));
        for (pulled_content, expected) in [("1", &["1"][..]), ("2", &["2", "1"]), ("1", &["1", "2"])] {
            let mut record = test_image_record("a", "docker.io/library/a:latest");
            record.image.digests = vec![digest(pulled_content)];
            let expected: Vec<_> = expected.iter().map(|content| digest(content)).collect();
            assert_eq!(store.add_image(record, &[]).unwrap().digests, expected);
        }
        let reference = reference::parse_image_reference("r.example/b:1").unwrap();
        let image =
            store.add_reference_to_existing(&reference, &manifest::sha256_digest(b"2")).unwrap().unwrap();
        assert_eq!(image.tags, ["docker.io/library/a:latest", "r.example/b:1"]);
        assert!(
            store.add_reference_to_existing(&reference, &manifest::sha256_digest(b"3")).unwrap().is_none()
        );
    }

    #[test]
    fn pin_survives_restart_and_moves_with_the_last_tag() {
        let dir = tempfile::tempdir().unwrap();
        let store = ImageStore::open(dir.path()).unwrap();
        let [old_image, new_image] = ["a", "b"].map(|content| test_image_record(content, "r.example/app:1"));
        let (old_id, new_id) = (old_image.image.id.clone(), new_image.image.id.clone());
        store.add_image(old_image.clone(), &[(&old_id, b"config")]).unwrap();
        assert!(store.set_pinned(&old_id, true).unwrap());
        assert!(!store.set_pinned("sha256:0", true).unwrap());
        let is_pinned = |store: &ImageStore, id: &str| store.find_by_id(id).unwrap().image.pinned;
        // The same image is pulled again.
        store.add_image(old_image, &[]).unwrap();
        let store = ImageStore::open(dir.path()).unwrap();
        assert!(is_pinned(&store, &old_id));
        assert!(store.stored_at(&old_id).unwrap() <= SystemTime::now());
        // The tag refers to a new version.
        assert!(store.add_image(new_image, &[]).unwrap().pinned);
        assert_eq!((is_pinned(&store, &old_id), is_pinned(&store, &new_id)), (false, true));
        assert!(store.set_pinned(&new_id, false).unwrap());
        assert!(!is_pinned(&ImageStore::open(dir.path()).unwrap(), &new_id));
    }

    #[test]
    fn damaged_list_is_repaired_or_named() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("images.json");
        ImageStore::open(dir.path()).unwrap().add_image(test_image_record("1", "a"), &[]).unwrap();
        let list = fs::read_to_string(&path).unwrap();
        for damaged_list in ["", &list.replace("\"a\"", "\"c\"")] {
            fs::write(&path, damaged_list).unwrap();
            assert_eq!(ImageStore::open(dir.path()).unwrap().images()[0].tags, ["a"]);
        }
        fs::remove_dir_all(dir.path().join("second-copies")).unwrap();
        fs::write(&path, "").unwrap();
        assert!(ImageStore::open(dir.path()).unwrap_err().to_string().contains("images.json is damaged"));
        fs::remove_file(&path).unwrap();
        assert!(ImageStore::open(dir.path()).unwrap().images().is_empty());
    }

    #[test]
    fn tag_moves_to_new_image_and_images_survive_restart() {
        let dir = tempfile::tempdir().unwrap();
        let store = ImageStore::open(dir.path()).unwrap();
        let add_image = |content| {
            let record = test_image_record(content, "docker.io/library/a:latest");
            let id = record.image.id.clone();
            store.add_image(record, &[(&id, b"config")]).unwrap()
        };
        let (old_image, new_image) = (add_image("a"), add_image("b"));
        store.write_blob(&manifest::sha256_digest(b"unused"), b"unused").unwrap();
        let store = ImageStore::open(dir.path()).unwrap();
        assert_eq!(store.find_by_name("a").unwrap().image.id, new_image.id);
        assert!(store.find_by_id(&old_image.id).unwrap().image.tags.is_empty());
        assert!(store.blob_path(&new_image.id).exists());
        assert!(!store.blob_path(&manifest::sha256_digest(b"unused")).exists());
    }
}
