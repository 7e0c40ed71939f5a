//! Downloads one image layer to disk, from other nodes of the cluster or from the registry. It can be unpacked from there
//! at the same time. The data of an interrupted download stays in a `.partial` file, and the next attempt continues from
//! there.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use reqwest::StatusCode;
use ring::digest::{Context, SHA256};
use sys::FileWriteBack;
use sys::run_blocking;
use tokio::sync::{mpsc, watch};

use crate::api::PullProgress;
use crate::image::layers::blob_reader::BlobProgress;
use crate::image::layers::image_sharing::ImageSharing;
use crate::image::manifest::{self, BlobDescriptor};
use crate::image::registry::client::RegistryClient;
use crate::image::registry::response::RegistryError;

/// Maximum size of a compressed layer in bytes. Larger layers are refused.
const MAX_LAYER_BLOB_BYTES: u64 = 8 << 30;
/// As in containerd, only consecutive attempts count.
const MAX_RETRIES_WITHOUT_PROGRESS: u32 = 3;
/// Ends a download that gets only a few bytes for each request. The next pull continues it.
const MAX_DOWNLOAD_ATTEMPTS: u32 = 200;
const MIN_RETRY_DELAY: Duration = Duration::from_secs(2);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(8);
/// Number of received parts that wait to be written. Each can have 400 KiB.
const MAX_WAITING_PARTS: usize = 4;

pub(crate) struct LayerDownload {
    pub(crate) client: Arc<RegistryClient>,
    pub(crate) descriptor: BlobDescriptor,
    pub(crate) download_dir: PathBuf,
    /// Part of the file name, so that two pulls of the same layer do not use the same file.
    pub(crate) unique_number: u64,
    pub(crate) progress: watch::Sender<PullProgress>,
    pub(crate) sharing: Arc<ImageSharing>,
}

/// A downloaded layer. When this value is dropped, its file is deleted, or kept some time for other nodes.
pub(crate) struct DownloadedLayer {
    pub(crate) path: PathBuf,
    /// Whether wrong data was replaced, which may have been unpacked before.
    pub(crate) has_restarted: bool,
    digest: String,
    sharing: Arc<ImageSharing>,
}

impl Drop for DownloadedLayer {
    fn drop(&mut self) {
        self.sharing.layers.release(&self.digest, &self.path, self.sharing.has_peers());
    }
}

/// Why a layer cannot be downloaded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LayerDownloadError {
    #[error("layer digest {0:?} is not a sha256 digest")]
    InvalidDigest(String),
    #[error("layer {digest} is larger than {max} bytes", max = MAX_LAYER_BLOB_BYTES)]
    TooLarge { digest: String },
    /// The last attempt failed, or further attempts would fail as well.
    #[error("layer {digest}")]
    Attempt { digest: String, source: DownloadAttemptError },
    #[error("{operation} {}", path.display())]
    File { operation: &'static str, path: PathBuf, source: io::Error },
}

impl LayerDownloadError {
    pub(crate) fn is_outage(&self) -> bool {
        match self {
            Self::Attempt { source: DownloadAttemptError::Request(error), .. } => error.is_outage(),
            Self::Attempt { source, .. } => source.is_transient(),
            _ => false,
        }
    }
}

/// Why one attempt to download a layer failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DownloadAttemptError {
    #[error(transparent)]
    Request(#[from] RegistryError),
    #[error(transparent)]
    ReadResponse(reqwest::Error),
    #[error("the connection ended after {received} of {size} bytes")]
    Incomplete { received: u64, size: u64 },
    #[error("the registry sent more than {0} bytes")]
    TooManyBytes(u64),
    #[error("wrong digest: the content has {0}")]
    WrongDigest(String),
    #[error("another node stopped sending")]
    ReadPeer(#[source] io::Error),
    #[error("write to disk")]
    Write(#[source] io::Error),
}

impl DownloadAttemptError {
    /// Whether another attempt may succeed a few seconds later.
    fn is_transient(&self) -> bool {
        match self {
            Self::Request(error) => error.is_transient(),
            Self::ReadResponse(_) | Self::ReadPeer(_) | Self::Incomplete { .. } => true,
            Self::TooManyBytes(_) | Self::WrongDigest(_) | Self::Write(_) => false,
        }
    }
}

/// The compressed content of a layer, as it arrives.
struct LayerStream {
    /// Position of the first part in the layer.
    offset: u64,
    parts: BoxStream<'static, Result<Bytes, DownloadAttemptError>>,
}

impl LayerDownload {
    pub(crate) fn validate_descriptor(&self) -> Result<(), LayerDownloadError> {
        let digest = &self.descriptor.digest;
        if !manifest::is_sha256_digest(digest) {
            return Err(LayerDownloadError::InvalidDigest(digest.clone()));
        }
        if self.descriptor.size > MAX_LAYER_BLOB_BYTES {
            return Err(LayerDownloadError::TooLarge { digest: digest.clone() });
        }
        Ok(())
    }

    fn hex_digest(&self) -> &str {
        self.descriptor.digest.trim_start_matches("sha256:")
    }

    /// The file that [`Self::run`] creates.
    pub(crate) fn file_path(&self) -> PathBuf {
        self.download_dir.join(format!("{}.{}", self.hex_digest(), self.unique_number))
    }

    /// Downloads the layer and verifies its digest. The first change of `file_progress` means that the file exists.
    pub(crate) async fn run(
        &self,
        file_progress: watch::Sender<BlobProgress>,
    ) -> Result<DownloadedLayer, LayerDownloadError> {
        let digest = &self.descriptor.digest;
        let partial_path = self.download_dir.join(format!("{}.partial", self.hex_digest()));
        let mut layer = DownloadedLayer {
            path: self.file_path(),
            has_restarted: false,
            digest: digest.clone(),
            sharing: self.sharing.clone(),
        };
        let file_error = |operation, source| {
            let path = partial_path.clone();
            LayerDownloadError::File { operation, path, source }
        };
        let (paths, size) = ((partial_path.clone(), layer.path.clone()), self.declared_size());
        let has_peers = self.sharing.has_peers();
        let open_file = move || -> io::Result<PartialFile> {
            let mut file = PartialFile::open(&paths.0, &paths.1, size, file_progress)?;
            // Without other nodes, the file is deleted before the kernel writes it to disk.
            if has_peers {
                file.write_back = Some(FileWriteBack::open(&paths.1)?);
            }
            Ok(file)
        };
        let mut file = run_blocking(open_file).await.map_err(|e| file_error("open", e))?;
        self.sharing.layers.publish(digest, &layer.path, file.progress.subscribe());
        file = self.download_from_peers(file).await;
        let mut has_other_data = file.written_bytes > 0;
        loop {
            file = self.download_rest(file).await?;
            let actual_digest = file.digest();
            if actual_digest == *digest {
                break;
            }
            if !has_other_data {
                let _ = fs::remove_file(&partial_path);
                let source = DownloadAttemptError::WrongDigest(actual_digest);
                return Err(LayerDownloadError::Attempt { digest: digest.clone(), source });
            }
            // A power loss can have damaged the data of an earlier attempt, and other nodes can have sent wrong data.
            file.restart().map_err(|e| file_error("empty", e))?;
            has_other_data = false;
        }
        fs::remove_file(&partial_path).map_err(|e| file_error("remove", e))?;
        layer.has_restarted = file.has_restarted;
        file.report_complete();
        Ok(layer)
    }

    /// Downloads as much as other nodes of the cluster send. The registry has to send the rest.
    async fn download_from_peers(&self, file: PartialFile) -> PartialFile {
        let (digest, offset) = (&self.descriptor.digest, file.written_bytes);
        let size = self.declared_size().filter(|size| offset < *size);
        let (Some(size), Some(source)) = (size, self.sharing.layer_source()) else { return file };
        let Some(parts) = source.open_layer(digest, size, offset).await else { return file };
        let parts = parts.map(|part| part.map_err(DownloadAttemptError::ReadPeer)).boxed();
        let (file, result) = self.save_stream(LayerStream { offset, parts }, file).await;
        // If the disk is full, the download from the registry reports it.
        if let Err(error) = result {
            let error = sys::format_error_chain(&error);
            tracing::debug!(digest, error, "continuing the download of a layer from the registry");
        }
        file
    }

    /// Downloads what is missing in the file. Repeats this after interruptions.
    async fn download_rest(&self, mut file: PartialFile) -> Result<PartialFile, LayerDownloadError> {
        let (mut attempt, mut retries_without_progress) = (1, 0);
        // A registry that ignores the offset sends the same bytes again, which is no progress.
        let mut max_written_bytes = file.written_bytes;
        while self.declared_size() != Some(file.written_bytes) {
            let result;
            match self.request_from_registry(file.written_bytes).await {
                Ok(stream) => (file, result) = self.save_stream(stream, file).await,
                Err(error) => result = Err(error),
            }
            let Err(error) = result else { break };
            let digest = &self.descriptor.digest;
            let has_progress = file.written_bytes > max_written_bytes;
            let is_stalled = !has_progress && retries_without_progress == MAX_RETRIES_WITHOUT_PROGRESS;
            if !error.is_transient() || is_stalled || attempt == MAX_DOWNLOAD_ATTEMPTS {
                return Err(LayerDownloadError::Attempt { digest: digest.clone(), source: error });
            }
            let error = sys::format_error_chain(&error);
            tracing::debug!(digest, error, "retrying interrupted layer download");
            if has_progress {
                (max_written_bytes, retries_without_progress) = (file.written_bytes, 0);
            } else {
                tokio::time::sleep(sys::doubled_delay(
                    MIN_RETRY_DELAY,
                    retries_without_progress,
                    MAX_RETRY_DELAY,
                ))
                .await;
                retries_without_progress += 1;
            }
            attempt += 1;
        }
        Ok(file)
    }

    /// The layer's size according to its descriptor. `None` if the descriptor does not contain it.
    fn declared_size(&self) -> Option<u64> {
        Some(self.descriptor.size).filter(|size| *size > 0)
    }

    /// Requests the layer, starting at an offset. The stream can start at 0 instead.
    async fn request_from_registry(&self, offset: u64) -> Result<LayerStream, DownloadAttemptError> {
        let response = self.client.fetch_blob(&self.descriptor.digest, offset).await?;
        let offset = if response.status() == StatusCode::PARTIAL_CONTENT { offset } else { 0 };
        let parts = response.bytes_stream().map(|part| part.map_err(DownloadAttemptError::ReadResponse));
        Ok(LayerStream { offset, parts: parts.boxed() })
    }

    /// Adds the data of a stream to the file, until the layer is complete or the stream ends. Returns the file in any
    /// case, so that another stream can continue.
    async fn save_stream(
        &self,
        stream: LayerStream,
        file: PartialFile,
    ) -> (PartialFile, Result<(), DownloadAttemptError>) {
        let (sender, parts) = mpsc::channel(MAX_WAITING_PARTS);
        let offset = stream.offset;
        let write_parts = run_blocking(move || file.write_parts(offset, parts));
        let ((file, written), received) = tokio::join!(write_parts, self.receive_parts(stream, sender));
        (file, written.map_err(DownloadAttemptError::Write).and(received))
    }

    async fn receive_parts(
        &self,
        mut stream: LayerStream,
        file: mpsc::Sender<Bytes>,
    ) -> Result<(), DownloadAttemptError> {
        let limit = self.declared_size().unwrap_or(MAX_LAYER_BLOB_BYTES);
        let mut received_bytes = stream.offset;
        while let Some(part) = stream.parts.next().await {
            let part = part?;
            let part_bytes = part.len() as u64;
            received_bytes += part_bytes;
            if received_bytes > limit {
                return Err(DownloadAttemptError::TooManyBytes(limit));
            }
            if file.send(part).await.is_err() {
                // The file could not be written, which the caller reports.
                return Ok(());
            }
            self.progress.send_modify(|p| p.bytes.0 += part_bytes);
        }
        match self.declared_size() {
            Some(size) if received_bytes < size => {
                Err(DownloadAttemptError::Incomplete { received: received_bytes, size })
            }
            _ => Ok(()),
        }
    }
}

/// The file of a layer that is not complete.
struct PartialFile {
    file: File,
    hasher: Context,
    written_bytes: u64,
    progress: watch::Sender<BlobProgress>,
    has_restarted: bool,
    /// Set if the file is kept for other nodes.
    write_back: Option<FileWriteBack>,
}

impl PartialFile {
    /// Opens the file of an earlier attempt, or creates it. `link_path` becomes its second name.
    fn open(
        path: &Path,
        link_path: &Path,
        layer_size: Option<u64>,
        progress: watch::Sender<BlobProgress>,
    ) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        let file_size = file.metadata()?.len();
        if layer_size.is_none_or(|layer_size| file_size > layer_size) {
            file.set_len(0)?;
        }
        fs::hard_link(path, link_path)?;
        let mut partial_file = Self {
            file,
            hasher: Context::new(&SHA256),
            written_bytes: 0,
            progress,
            has_restarted: false,
            write_back: None,
        };
        partial_file.hash_existing_data()?;
        Ok(partial_file)
    }

    fn hash_existing_data(&mut self) -> io::Result<()> {
        let mut buf = vec![0; 64 << 10];
        loop {
            let n = self.file.read(&mut buf)?;
            self.add_written_data(&buf[..n]);
            if n == 0 {
                return Ok(());
            }
        }
    }

    fn add_written_data(&mut self, data: &[u8]) {
        self.hasher.update(data);
        self.written_bytes += data.len() as u64;
        self.progress.send_replace(BlobProgress { written_bytes: self.written_bytes, is_complete: false });
    }

    /// Writes the parts of a stream that starts at `offset`, until the channel is closed.
    fn write_parts(mut self, offset: u64, mut parts: mpsc::Receiver<Bytes>) -> (Self, io::Result<()>) {
        let mut result = if offset < self.written_bytes { self.restart() } else { Ok(()) };
        while result.is_ok()
            && let Some(part) = parts.blocking_recv()
        {
            result = self.file.write_all(&part);
            self.add_written_data(&part);
            if let Some(write_back) = &mut self.write_back {
                write_back.add_bytes(part.len() as u64);
            }
        }
        (self, result)
    }

    /// Removes all data, so that the layer can be downloaded from the beginning.
    fn restart(&mut self) -> io::Result<()> {
        self.file.set_len(0)?;
        self.file.rewind()?;
        (self.hasher, self.written_bytes) = (Context::new(&SHA256), 0);
        self.has_restarted = true;
        Ok(())
    }

    fn digest(&self) -> String {
        manifest::format_sha256_digest(&self.hasher.clone().finish())
    }

    fn report_complete(self) {
        self.progress.send_replace(BlobProgress { written_bytes: self.written_bytes, is_complete: true });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_of_an_earlier_attempt_is_used_unless_it_is_too_long() {
        for (layer_size, expected_bytes) in [(Some(10), 4), (Some(4), 4), (Some(3), 0), (None, 0)] {
            let dir = tempfile::tempdir().unwrap();
            let (path, link_path) = (dir.path().join("a.partial"), dir.path().join("a.1"));
            fs::write(&path, "data").unwrap();
            let (progress, _) = watch::channel(BlobProgress::default());
            let mut file = PartialFile::open(&path, &link_path, layer_size, progress).unwrap();
            assert_eq!(file.written_bytes, expected_bytes);
            file.file.write_all(b"new").unwrap();
            assert_eq!(fs::read(&link_path).unwrap().len() as u64, expected_bytes + 3);
        }
    }

    #[test]
    fn file_starts_again_if_the_stream_does() {
        let dir = tempfile::tempdir().unwrap();
        let (path, link_path) = (dir.path().join("a.partial"), dir.path().join("a.1"));
        let (progress, _) = watch::channel(BlobProgress::default());
        let mut file = PartialFile::open(&path, &link_path, Some(8), progress).unwrap();
        for (offset, parts, has_restarted) in
            [(0, ["ab", "cd"], false), (4, ["ef", "gh"], false), (0, ["12345", "678"], true)]
        {
            let (sender, receiver) = mpsc::channel(parts.len());
            for part in parts {
                sender.try_send(Bytes::from(part)).unwrap();
            }
            drop(sender);
            let result;
            (file, result) = file.write_parts(offset, receiver);
            result.unwrap();
            assert_eq!(file.has_restarted, has_restarted);
        }
        assert_eq!(file.digest(), manifest::sha256_digest(b"12345678"));
        assert_eq!(fs::read(link_path).unwrap(), b"12345678");
    }
}
