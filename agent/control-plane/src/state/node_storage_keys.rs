//! The storage keys of this node, in memory and in `pki/storage-keys.json`.

use std::sync::Arc;

use anyhow::Result;
use cluster::storage_keys::{StorageKey, StorageKeys};
use parking_lot::{Mutex, RwLock};
use sys::unix_now;

use cluster::node_files::NodeFiles;

#[derive(Debug)]
pub struct NodeStorageKeys {
    files: NodeFiles,
    keys: RwLock<Arc<StorageKeys>>,
    /// Held while the keys are changed. Meanwhile, the old ones can be read.
    write_lock: Mutex<()>,
}

impl NodeStorageKeys {
    /// If the file is lost, the node starts without keys, see [`crate::recovery::lost_storage_keys`].
    pub fn load(files: NodeFiles) -> Arc<Self> {
        let keys = RwLock::new(Arc::new(files.load_storage_keys().unwrap_or_default()));
        Arc::new(Self { files, keys, write_lock: Mutex::default() })
    }

    pub fn get(&self) -> Arc<StorageKeys> {
        self.keys.read().clone()
    }

    /// Adds a random key and returns its id. Like [`Self::merge`], this waits for the disk.
    pub fn add_random(&self) -> Result<String> {
        self.update(|keys| keys.add_random(unix_now()))?;
        Ok(self.get().newest().map(|key| key.id.clone()).unwrap_or_default())
    }

    /// Adds the keys that this node lacks.
    pub fn merge(&self, keys: Vec<StorageKey>) -> Result<()> {
        self.update(|own_keys| {
            own_keys.merge(keys);
        })
    }

    /// Like [`Self::merge`], but also replaces keys that differ.
    pub fn override_with(&self, keys: Vec<StorageKey>) -> Result<()> {
        self.update(|own_keys| *own_keys = own_keys.overridden_by(keys))
    }

    /// Changes the keys. They are on disk before anything is encrypted with them.
    fn update(&self, change: impl FnOnce(&mut StorageKeys)) -> Result<()> {
        let _write_guard = self.write_lock.lock();
        let current = self.get();
        let mut keys = StorageKeys::clone(&current);
        change(&mut keys);
        if keys != *current {
            self.files.save_storage_keys(&keys)?;
            *self.keys.write() = Arc::new(keys);
        }
        Ok(())
    }
}
