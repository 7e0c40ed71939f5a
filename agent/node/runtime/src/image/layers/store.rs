//! Stores unpacked image layers. Each layer has one directory, which all images and containers share, and
//! which is named after the layer's chain ID.
//!
//! A layer is unpacked into a temporary directory, written to disk and then renamed. A directory with a
//! layer's name is therefore always complete. Temporary directories that are left are deleted when the agent starts.

use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::pin::pin;
use std::process::{ExitStatus, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use sys::run_blocking;
use tokio::io::AsyncWriteExt;

use crate::image::layers::blob_reader::{self, BlobFile};
use crate::image::layers::unpacker::{UnpackJob, UnpackResult};

/// Maximum size of an unpacked layer in bytes.
const MAX_LAYER_BYTES: u64 = 16 << 30;
/// Maximum number of files in one layer.
const MAX_LAYER_ENTRIES: u64 = 1_000_000;
/// Number of hex digits of the chain ID in a directory's name. The names of 127 layers fit into mount
/// options, which are limited to 4096 bytes.
const LAYER_NAME_LENGTH: usize = 24;
const TEMP_DIR_PREFIX: &str = ".tmp-";

/// Returns the directory name of the layer with this chain ID.
pub(crate) fn layer_dir_name(chain_id: &str) -> String {
    chain_id.trim_start_matches("sha256:").chars().take(LAYER_NAME_LENGTH).collect()
}

/// Asynchronous locks, one for each name.
#[derive(Debug, Default)]
pub(crate) struct NamedLocks(Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>);

impl NamedLocks {
    pub(crate) async fn lock(&self, name: &str) -> tokio::sync::OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.0.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = locks.get(name).and_then(Weak::upgrade).unwrap_or_default();
            locks.insert(name.to_owned(), Arc::downgrade(&lock));
            lock
        };
        lock.lock_owned().await
    }
}

/// Prevents layers from being deleted until the image that needs them is recorded.
pub(crate) struct LayerPin<'a> {
    layers: &'a LayerStore,
    names: Vec<String>,
}

impl Drop for LayerPin<'_> {
    fn drop(&mut self) {
        let mut pins = self.layers.pin_counts.lock();
        for name in &self.names {
            if let Some(count) = pins.get_mut(name) {
                *count -= 1;
            }
        }
        pins.retain(|_, count| *count > 0);
    }
}

/// Why a layer cannot be unpacked.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LayerUnpackError {
    /// An operation on files or on the helper process failed.
    #[error("{step}")]
    Step { step: String, source: io::Error },
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("layer content is {actual}, the image's config says {expected}")]
    WrongContent { expected: String, actual: String },
    #[error("unpack layer {diff_id}: {reason}")]
    InvalidLayer {
        diff_id: String,
        /// What the helper process has reported.
        reason: String,
    },
    #[error("the unpack helper failed: {0}")]
    HelperFailed(ExitStatus),
}

impl LayerUnpackError {
    fn step(step: impl Into<String>, source: io::Error) -> Self {
        Self::Step { step: step.into(), source }
    }
}

/// A temporary directory that is deleted when this value is dropped, unless it was renamed.
#[derive(Debug)]
pub(crate) struct TempDir(pub(crate) PathBuf);

impl TempDir {
    fn create(path: PathBuf) -> io::Result<Self> {
        fs::create_dir(&path)?;
        let dir = Self(path);
        fs::set_permissions(&dir.0, Permissions::from_mode(0o755))?;
        Ok(dir)
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        // If the removal fails, the directory is deleted when the agent starts again.
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// An unpacked layer that [`LayerStore::commit_layer`] adds to the store.
#[derive(Debug)]
pub(crate) struct UnpackedLayer {
    name: String,
    dir: TempDir,
    /// Total size of the files in bytes.
    size: u64,
    /// Opened before the layer was unpacked, so that a sync reports all later write errors of its file system.
    layers_dir: Arc<File>,
}

/// The unpacked layers of all images.
#[derive(Debug)]
pub(crate) struct LayerStore {
    pub(crate) dir: PathBuf,
    helper_program: PathBuf,
    pin_counts: Mutex<HashMap<String, usize>>,
    locks: NamedLocks,
    next_temp_number: AtomicU64,
}

impl LayerStore {
    pub(crate) fn open(dir: PathBuf, helper: PathBuf) -> io::Result<Self> {
        fs::create_dir_all(&dir)?;
        // Images contain setuid programs, so other users of the host must not reach the unpacked files.
        sys::ignore_disk_failure(fs::set_permissions(&dir, Permissions::from_mode(0o700)))?;
        for entry in fs::read_dir(&dir)? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(TEMP_DIR_PREFIX) {
                sys::ignore_disk_failure(fs::remove_dir_all(entry.path()))?;
            }
        }
        Ok(Self {
            dir,
            helper_program: helper,
            pin_counts: Mutex::default(),
            locks: NamedLocks::default(),
            next_temp_number: AtomicU64::default(),
        })
    }

    pub(crate) fn pin(&self, names: Vec<String>) -> LayerPin<'_> {
        let mut pins = self.pin_counts.lock();
        for name in &names {
            *pins.entry(name.clone()).or_default() += 1;
        }
        LayerPin { layers: self, names }
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.dir.join(name).is_dir()
    }

    pub(crate) async fn lock(&self, name: &str) -> tokio::sync::OwnedMutexGuard<()> {
        self.locks.lock(name).await
    }

    /// Returns the total size of the files in some layers, in bytes.
    pub(crate) fn total_size(&self, names: &[String]) -> u64 {
        let layer_size =
            |name: &String| fs::read_to_string(self.size_file_path(name)).ok()?.parse::<u64>().ok();
        names.iter().filter_map(layer_size).sum()
    }

    pub(crate) fn create_temp_dir(&self, name: &str) -> io::Result<TempDir> {
        let number = self.next_temp_number.fetch_add(1, Ordering::Relaxed);
        TempDir::create(self.dir.join(format!("{TEMP_DIR_PREFIX}{name}-{number}")))
    }

    pub(crate) fn size_file_path(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.size"))
    }

    /// Unpacks the layer `name`, also while its blob is still downloaded. `lower_layers` are the layers below it,
    /// lowest first, which must be in the store.
    pub(crate) async fn unpack_layer(
        &self,
        name: &str,
        blob: BlobFile,
        diff_id: &str,
        lower_layers: &[String],
    ) -> Result<UnpackedLayer, LayerUnpackError> {
        let layers_dir = Arc::new(File::open(&self.dir)?);
        let dir = self
            .create_temp_dir(name)
            .map_err(|e| LayerUnpackError::step("create a directory for the layer", e))?;
        let job = UnpackJob {
            blob: blob.path.clone(),
            target: dir.0.clone(),
            lowers: lower_layers.iter().rev().map(|l| self.dir.join(l)).collect(),
            max_bytes: MAX_LAYER_BYTES,
            max_entries: MAX_LAYER_ENTRIES,
        };
        match self.run_helper(&job, blob).await? {
            UnpackResult::Done { diff_id: actual, size } if actual == diff_id => {
                Ok(UnpackedLayer { name: name.to_owned(), dir, size, layers_dir })
            }
            UnpackResult::Done { diff_id: actual, .. } => {
                Err(LayerUnpackError::WrongContent { expected: diff_id.to_owned(), actual })
            }
            UnpackResult::Failed(reason) => {
                Err(LayerUnpackError::InvalidLayer { diff_id: diff_id.to_owned(), reason })
            }
        }
    }

    async fn run_helper(&self, job: &UnpackJob, blob: BlobFile) -> Result<UnpackResult, LayerUnpackError> {
        let mut job_line = serde_json::to_vec(job).map_err(io::Error::from)?;
        job_line.push(b'\n');
        let mut child = tokio::process::Command::new(&self.helper_program)
            .arg("unpack")
            .env_clear()
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(|e| LayerUnpackError::step(format!("run {}", self.helper_program.display()), e))?;
        let stdin = child.stdin.take();
        let send_input = async {
            let Some(mut stdin) = stdin else { return Ok(()) };
            stdin.write_all(&job_line).await?;
            blob_reader::send_progress(blob.progress, stdin).await
        };
        let mut output = pin!(child.wait_with_output());
        let output = tokio::select! {
            output = &mut output => output,
            // If the input cannot be sent, the helper has ended, and its output says why.
            _ = send_input => output.await,
        };
        let output = output.map_err(|e| LayerUnpackError::step("wait for the unpack helper", e))?;
        serde_json::from_slice(&output.stdout).map_err(|_| LayerUnpackError::HelperFailed(output.status))
    }

    /// Writes an unpacked layer to disk and adds it to the store. The caller must hold the layer's lock.
    pub(crate) async fn commit_layer(&self, layer: UnpackedLayer) -> Result<(), LayerUnpackError> {
        let store_error = |e| LayerUnpackError::step("store the layer", e);
        sys::write_atomic_unsynced(&self.size_file_path(&layer.name), layer.size.to_string().as_bytes())
            .map_err(store_error)?;
        let layers_dir = layer.layers_dir.clone();
        run_blocking(move || rustix::fs::syncfs(&*layers_dir)).await.map_err(|e| store_error(e.into()))?;
        fs::rename(&layer.dir.0, self.dir.join(&layer.name)).map_err(store_error)
    }

    /// Makes sure that the layers in the store are still there after a power loss.
    pub(crate) fn sync_names(&self) -> io::Result<()> {
        File::open(&self.dir)?.sync_all()
    }

    /// Removes all layers that are neither in `used_layers` nor pinned. Returns their directories, which the
    /// caller has to delete.
    pub(crate) fn take_unused(&self, used_layers: &BTreeSet<String>) -> io::Result<Vec<PathBuf>> {
        let pins = self.pin_counts.lock();
        let mut unused_dirs = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            let file_name = entry.file_name().to_string_lossy().into_owned();
            // The size of a layer is in `LAYER.size`, and in `LAYER.tmp` while it is written.
            let name = file_name.split('.').next().unwrap_or_default();
            if file_name.starts_with('.') || used_layers.contains(name) || pins.contains_key(name) {
                continue;
            }
            if entry.file_type()?.is_dir() {
                // The directory is renamed first, because a partly deleted one must not look like a complete
                // layer.
                let temp_dir = self.dir.join(format!("{TEMP_DIR_PREFIX}dead-{name}"));
                fs::rename(entry.path(), &temp_dir)?;
                unused_dirs.push(temp_dir);
            } else {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(unused_dirs)
    }
}
