//! Directories whose deletion takes too long for a pod to wait for it.

use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;

const EXTENSION_PREFIX: &str = "scratch-";
/// Tells the directories of this process from those that an earlier agent has left.
static OWN_EXTENSION: LazyLock<String> =
    LazyLock::new(|| format!("{EXTENSION_PREFIX}{:x}", rand::random::<u64>()));

/// Is deleted in the background when it is dropped, or by the next agent.
pub(crate) struct ScratchDirectory {
    pub path: PathBuf,
    /// Held during the deletion.
    lock: Arc<Mutex<()>>,
}

impl ScratchDirectory {
    /// Chooses an unused path next to `path`, and does not create the directory.
    pub(crate) fn next_to(path: &Path, lock: Arc<Mutex<()>>) -> Self {
        Self { path: path.with_extension(format!("{:x}.{}", rand::random::<u64>(), *OWN_EXTENSION)), lock }
    }

    /// Returns `None` unless an earlier agent has left a scratch directory at `path`.
    pub(crate) fn adopt(path: PathBuf, lock: Arc<Mutex<()>>) -> Option<Self> {
        let extension = path.extension()?.to_str()?;
        (extension.starts_with(EXTENSION_PREFIX) && extension != *OWN_EXTENSION).then(|| Self { path, lock })
    }
}

impl Drop for ScratchDirectory {
    fn drop(&mut self) {
        let warn =
            |path: &Path, error| tracing::warn!(path = %path.display(), %error, "cannot delete directory");
        let (path, lock) = (self.path.clone(), self.lock.clone());
        let delete = move || {
            let _lock = lock.lock();
            sys::remove_tree(&path).unwrap_or_else(|error| warn(&path, error));
        };
        sys::spawn_at_low_priority("volume-delete", delete).unwrap_or_else(|error| warn(&self.path, error));
    }
}
