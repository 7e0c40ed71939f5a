//! The compressed layers that other nodes can get from this one: those that it downloads, while they arrive,
//! and those that it has unpacked in the last minutes. A layer is downloaded to a file in any case. A node
//! without others deletes it at once, so that the kernel need not write it to the card.

use std::collections::HashMap;
use std::fs;
use std::io::{self, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use futures::stream::try_unfold;
use sys::run_blocking;
use tokio::fs::File;
use tokio::io::{AsyncReadExt, AsyncSeekExt};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use crate::image::layers::blob_reader::BlobProgress;
use crate::image::layers::source::LayerContent;

/// How long a layer is kept after it was unpacked. A rolling update reaches the next nodes within this time.
pub const SHARED_LAYER_LIFETIME: Duration = Duration::from_secs(15 * 60);
/// Maximum size of all kept layers in bytes.
const MAX_KEPT_BYTES: u64 = 1 << 30;
/// Kept layers use at most one part in this many of the free disk space.
const FREE_SPACE_PARTS: u64 = 8;
/// How long a reader waits for a layer whose download is about to start.
const DOWNLOAD_START_TIMEOUT: Duration = Duration::from_secs(3);
/// Encrypting more at once for another node would delay other tasks on a Pi.
const READ_BUFFER_BYTES: usize = 32 << 10;

#[derive(Clone, Debug)]
struct SharedLayerFile {
    path: PathBuf,
    /// The sender is dropped when the download ends.
    download: watch::Receiver<BlobProgress>,
    /// `None` while the runtime itself needs the file.
    kept: Option<KeptLayer>,
}

#[derive(Clone, Copy, Debug)]
struct KeptLayer {
    expires_at: Instant,
    size: u64,
}

/// The layers that other nodes can read, by digest. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct SharedLayers(watch::Sender<HashMap<String, SharedLayerFile>>);

impl SharedLayers {
    /// Lets other nodes read a layer while it is downloaded to the file `path`, which must exist.
    pub(crate) fn publish(&self, digest: &str, path: &Path, download: watch::Receiver<BlobProgress>) {
        let layer = SharedLayerFile { path: path.to_owned(), download, kept: None };
        let mut previous_layer = None;
        self.0.send_modify(|layers| previous_layer = layers.insert(digest.to_owned(), layer));
        // A layer that another pull still needs is deleted by that pull.
        if let Some(previous_layer) = previous_layer.filter(|layer| layer.kept.is_some()) {
            let _ = fs::remove_file(previous_layer.path);
        }
    }

    /// Keeps the file of an unpacked layer for other nodes if there is space. Deletes it otherwise, or if its
    /// download has failed.
    pub(crate) fn release(&self, digest: &str, path: &Path, has_peers: bool) {
        let size = fs::metadata(path).map_or(0, |metadata| metadata.len());
        let budget = (free_bytes(path) / FREE_SPACE_PARTS).min(MAX_KEPT_BYTES);
        let mut is_kept = false;
        self.0.send_if_modified(|layers| {
            let kept_bytes: u64 = layers.values().filter_map(|layer| Some(layer.kept?.size)).sum();
            let Some(layer) = layers.get_mut(digest).filter(|layer| layer.path == path) else {
                return false;
            };
            let is_complete = layer.download.borrow().is_complete;
            if has_peers && is_complete && kept_bytes + size <= budget {
                layer.kept = Some(KeptLayer { expires_at: Instant::now() + SHARED_LAYER_LIFETIME, size });
                is_kept = true;
            } else {
                layers.remove(digest);
            }
            true
        });
        if !is_kept {
            // If the removal fails, the file is deleted when the agent starts again.
            let _ = fs::remove_file(path);
        }
    }

    /// Reads a layer from `offset` on. If it is being downloaded, the stream continues as the data arrives.
    pub async fn open_layer(&self, digest: &str, offset: u64) -> Option<LayerContent> {
        let mut layers = self.0.subscribe();
        let layer = {
            let is_published = layers.wait_for(|layers| layers.contains_key(digest));
            timeout(DOWNLOAD_START_TIMEOUT, is_published).await.ok()?.ok()?.get(digest).cloned()?
        };
        let mut file = File::open(&layer.path).await.ok()?;
        file.seek(SeekFrom::Start(offset)).await.ok()?;
        let reader = SharedLayerReader { file, download: layer.download };
        let read_next = |mut reader: SharedLayerReader| async move {
            let part = reader.read_part().await;
            part.map(|part| part.map(|part| (part, reader)))
        };
        Some(try_unfold(reader, read_next).boxed())
    }

    /// The number of bytes that this node has of a layer.
    pub async fn available_bytes(&self, digest: &str) -> Option<u64> {
        let path = self.0.borrow().get(digest)?.path.clone();
        tokio::fs::metadata(path).await.ok().map(|metadata| metadata.len())
    }

    /// Deletes kept layers when their time is over. Never returns.
    pub async fn delete_expired_layers(&self) {
        let mut changes = self.0.subscribe();
        loop {
            let next_expiry = {
                let layers = changes.borrow_and_update();
                layers.values().filter_map(|layer| Some(layer.kept?.expires_at)).min()
            };
            let expiry = async {
                match next_expiry {
                    Some(time) => sleep_until(time).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                // This cannot fail, because `self` holds the sender.
                _ = changes.changed() => continue,
                () = expiry => {}
            }
            let expired_files = self.remove_expired(Instant::now());
            let delete_files = move || expired_files.iter().for_each(|path| drop(fs::remove_file(path)));
            run_blocking(delete_files).await;
        }
    }

    /// Deletes all kept layers in the background.
    pub(crate) fn delete_kept_layers(&self) {
        let files = self.remove_expired(Instant::now() + SHARED_LAYER_LIFETIME);
        // If the async runtime has ended, the files are deleted when the agent starts again.
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn_blocking(move || files.iter().for_each(|path| drop(fs::remove_file(path))));
        }
    }

    fn remove_expired(&self, now: Instant) -> Vec<PathBuf> {
        let mut expired_files = Vec::new();
        self.0.send_modify(|layers| {
            layers.retain(|_, layer| {
                let is_expired = layer.kept.is_some_and(|kept| kept.expires_at <= now);
                if is_expired {
                    expired_files.push(layer.path.clone());
                }
                !is_expired
            });
        });
        expired_files
    }
}

fn free_bytes(path: &Path) -> u64 {
    path.parent()
        .and_then(|dir| rustix::fs::statvfs(dir).ok())
        .map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize))
}

struct SharedLayerReader {
    file: File,
    download: watch::Receiver<BlobProgress>,
}

impl SharedLayerReader {
    /// Returns the next part, or `None` at the end of the layer.
    async fn read_part(&mut self) -> io::Result<Option<Bytes>> {
        loop {
            // This is read first: a complete file no longer grows.
            let is_complete = self.download.borrow_and_update().is_complete;
            let mut buffer = BytesMut::with_capacity(READ_BUFFER_BYTES);
            if self.file.read_buf(&mut buffer).await? > 0 {
                return Ok(Some(buffer.freeze()));
            }
            if is_complete {
                return Ok(None);
            }
            let growth = self.download.changed().await;
            growth.map_err(|_| io::Error::other("the download of this layer has failed"))?;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use futures::TryStreamExt;

    use super::*;

    async fn read_all(stream: LayerContent) -> io::Result<String> {
        let parts: Vec<Bytes> = stream.try_collect().await?;
        Ok(String::from_utf8(parts.concat()).unwrap())
    }

    fn progress(written_bytes: u64, is_complete: bool) -> BlobProgress {
        BlobProgress { written_bytes, is_complete }
    }

    #[tokio::test]
    async fn layer_is_readable_while_it_is_downloaded() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.1");
        let layers = SharedLayers::default();
        let mut file = fs::File::create(&path).unwrap();
        file.write_all(b"first").unwrap();
        let (download, receiver) = watch::channel(progress(5, false));
        layers.publish("a", &path, receiver);
        let mut stream = layers.open_layer("a", 2).await.unwrap();
        assert_eq!(stream.next().await.unwrap().unwrap(), "rst");
        let rest = tokio::spawn(read_all(stream));
        file.write_all(b" second").unwrap();
        download.send_replace(progress(12, false));
        download.send_replace(progress(12, true));
        drop(download);
        assert_eq!(rest.await.unwrap().unwrap(), " second");
        assert_eq!(read_all(layers.open_layer("a", 0).await.unwrap()).await.unwrap(), "first second");
        assert_eq!(layers.available_bytes("a").await, Some(12));
    }

    #[tokio::test]
    async fn readers_of_a_failed_download_get_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.1");
        fs::write(&path, "x").unwrap();
        let layers = SharedLayers::default();
        let (download, receiver) = watch::channel(progress(1, false));
        layers.publish("a", &path, receiver);
        let stream = layers.open_layer("a", 0).await.unwrap();
        drop(download);
        layers.release("a", &path, true);
        assert!(read_all(stream).await.is_err());
        assert_eq!(layers.available_bytes("a").await, None);
        assert!(!path.exists());
    }

    #[tokio::test]
    async fn unpacked_layers_are_kept_for_peers_until_they_expire() {
        let dir = tempfile::tempdir().unwrap();
        let layers = SharedLayers::default();
        let download_layer = |digest: &str, file_name: &str| {
            let path = dir.path().join(file_name);
            fs::write(&path, "x").unwrap();
            layers.publish(digest, &path, watch::channel(progress(1, true)).1);
            path
        };
        let (first, second) = (download_layer("a", "a.1"), download_layer("b", "b.1"));
        layers.release("a", &first, false);
        assert!(!first.exists(), "there is no other node");
        layers.release("b", &second, true);
        assert!(layers.remove_expired(Instant::now()).is_empty() && second.exists());
        // The layer is downloaded again, for an image with other layers below it.
        let third = download_layer("b", "b.2");
        assert!(!second.exists());
        let later = Instant::now() + SHARED_LAYER_LIFETIME;
        assert!(layers.remove_expired(later).is_empty(), "it is in use");
        layers.release("b", &third, true);
        assert_eq!(layers.remove_expired(later + SHARED_LAYER_LIFETIME), [third]);
        assert_eq!(layers.available_bytes("b").await, None);
    }
}
