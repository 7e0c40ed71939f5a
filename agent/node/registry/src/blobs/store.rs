//! Stores the blobs of this node: layers, configs and manifests, each in a file that is named after its
//! digest.
//!
//! A blob is written to a temporary file, verified, synced to disk and then renamed. So a file with a digest
//! as its name is always complete, also after a power loss.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::io::{self, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use disk_space::{DiskSpaceError, SpaceNeed};
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use ring::digest::{Context, SHA256};
use runtime::LayerContent;
use sys::{FileWriteBack, run_blocking};
use tokio::io::AsyncSeekExt;
use tokio::sync::RwLock;
use tokio::time::Instant;
use tokio_util::io::ReaderStream;

/// How much data of an upload is collected in memory before it is written. Decrypting or encrypting more at once
/// would delay other tasks on a Pi.
const WRITE_SIZE: usize = 64 << 10;
const READ_SIZE: usize = 32 << 10;

/// Why a blob cannot be stored.
#[derive(Debug, thiserror::Error)]
pub enum BlobStoreError {
    #[error(transparent)]
    DiskSpace(#[from] DiskSpaceError),
    #[error("the content has the digest {actual}, not {expected}")]
    WrongDigest { expected: String, actual: String },
    #[error("the upload has {size} bytes, but the next part begins at {offset}")]
    WrongOffset { size: u64, offset: u64 },
    #[error("cannot {operation}")]
    Disk { operation: &'static str, source: io::Error },
}

fn disk_error(operation: &'static str) -> impl FnOnce(io::Error) -> BlobStoreError {
    move |source| BlobStoreError::Disk { operation, source }
}

/// The blobs on the disk of this node.
#[derive(Debug)]
pub struct BlobStore {
    dir: PathBuf,
    next_upload: AtomicU64,
    /// When blobs were stored, or last needed for a new image. Garbage collection spares them for some time.
    last_used: Mutex<HashMap<String, Instant>>,
    /// Prevents that a blob is deleted while a search finds it.
    deletion_lock: RwLock<()>,
}

impl BlobStore {
    /// Opens a directory, and deletes uploads that an earlier agent has not finished.
    pub fn open(dir: &Path) -> io::Result<Self> {
        fs::create_dir_all(dir.join("blobs/sha256"))?;
        sys::ignore_missing(fs::remove_dir_all(dir.join("uploads")))?;
        fs::create_dir(dir.join("uploads"))?;
        Ok(Self::new(dir))
    }

    /// Uses a directory that is open already.
    pub(crate) fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            next_upload: AtomicU64::new(0),
            last_used: Mutex::default(),
            deletion_lock: RwLock::default(),
        }
    }

    #[cfg(test)]
    pub(crate) fn open_for_test(dir: &Path) -> Arc<Self> {
        Arc::new(Self::open(dir).unwrap())
    }

    fn blobs_dir(&self) -> PathBuf {
        self.dir.join("blobs/sha256")
    }

    /// `None` if the digest is invalid, so that it cannot name a file elsewhere.
    fn blob_path(&self, digest: &str) -> Option<PathBuf> {
        let hex = digest.strip_prefix("sha256:").filter(|_| runtime::is_sha256_digest(digest))?;
        Some(self.blobs_dir().join(hex))
    }

    pub(crate) fn last_used(&self, digest: &str) -> Option<Instant> {
        self.last_used.lock().get(digest).copied()
    }

    /// The size of a blob, or `None` if this node does not have it.
    pub(crate) async fn blob_size(&self, digest: &str) -> Option<u64> {
        let path = self.blob_path(digest)?;
        run_blocking(move || fs::metadata(path)).await.ok().map(|metadata| metadata.len())
    }

    /// Returns the sizes of those blobs that this node has, and spares them from garbage collection until a
    /// new image uses them.
    pub(crate) async fn find_blobs(&self, digests: &[String]) -> BTreeMap<String, u64> {
        let paths: Vec<_> =
            digests.iter().filter_map(|digest| Some((digest.clone(), self.blob_path(digest)?))).collect();
        let read_sizes = move || {
            let sizes = paths.into_iter().filter_map(|(digest, path)| {
                let metadata = fs::metadata(path).ok()?;
                Some((digest, metadata.len()))
            });
            sizes.collect::<BTreeMap<_, _>>()
        };
        let _no_deletion = self.deletion_lock.read().await;
        let blobs = run_blocking(read_sizes).await;
        let now = Instant::now();
        self.last_used.lock().extend(blobs.keys().map(|digest| (digest.clone(), now)));
        blobs
    }

    /// Reads a blob from `offset` on. `None` if this node does not have it.
    pub(crate) async fn read_blob(&self, digest: &str, offset: u64) -> Option<LayerContent> {
        let mut file = tokio::fs::File::open(self.blob_path(digest)?).await.ok()?;
        file.seek(SeekFrom::Start(offset)).await.ok()?;
        Some(ReaderStream::with_capacity(file, READ_SIZE).boxed())
    }

    /// Stores a small blob, such as a manifest.
    pub(crate) async fn store_bytes(
        self: &Arc<Self>,
        digest: &str,
        content: Bytes,
    ) -> Result<(), BlobStoreError> {
        if self.find_blobs(&[digest.to_owned()]).await.contains_key(digest) {
            return Ok(());
        }
        let upload = self.start_upload().await?;
        upload.append(futures::stream::iter([Ok::<_, io::Error>(content)])).await?;
        upload.commit(digest).await
    }

    /// Starts to store a blob whose digest is not known yet.
    pub(crate) async fn start_upload(self: &Arc<Self>) -> Result<BlobUpload, BlobStoreError> {
        let number = self.next_upload.fetch_add(1, Ordering::Relaxed);
        let path = self.dir.join("uploads").join(number.to_string());
        let create_file = move || -> io::Result<UploadFile> {
            let file = File::create_new(&path)?;
            let write_back = FileWriteBack::open(&path)?;
            let hasher = Context::new(&SHA256);
            Ok(UploadFile { path, file, write_back, hasher, size: 0, is_published: false })
        };
        let file = run_blocking(create_file).await.map_err(disk_error("create the file of an upload"))?;
        Ok(BlobUpload { store: self.clone(), file: Arc::new(Mutex::new(file)), size: Arc::default() })
    }

    /// The digests of all stored blobs.
    pub(crate) async fn list_digests(&self) -> io::Result<Vec<String>> {
        let dir = self.blobs_dir();
        let list = move || -> io::Result<Vec<String>> {
            let files = fs::read_dir(dir)?.map(|file| Ok(format!("sha256:{}", file?.file_name().display())));
            files.collect()
        };
        run_blocking(list).await
    }

    /// Deletes blobs, except those that were needed again since `selected_at`.
    pub(crate) async fn delete_blobs(
        &self,
        mut digests: Vec<String>,
        selected_at: Instant,
    ) -> io::Result<()> {
        let no_search = self.deletion_lock.write().await;
        digests.retain(|digest| self.last_used(digest).is_none_or(|last_used| last_used < selected_at));
        self.last_used.lock().retain(|digest, _| !digests.contains(digest));
        let paths: Vec<_> = digests.iter().filter_map(|digest| self.blob_path(digest)).collect();
        // Deleting large files takes seconds, so searches wait only until the files are renamed. After a power
        // loss, the next agent deletes them with the uploads.
        let uploads_dir = self.dir.join("uploads");
        let move_files = move || -> io::Result<Vec<PathBuf>> {
            let move_file = |path: PathBuf| {
                let new_path = uploads_dir.join(path.file_name().unwrap_or_default());
                fs::rename(path, &new_path).map(|()| new_path)
            };
            paths.into_iter().map(move_file).collect()
        };
        let moved_files = run_blocking(move_files).await?;
        drop(no_search);
        run_blocking(move || moved_files.iter().try_for_each(fs::remove_file)).await
    }
}

/// An unfinished blob. Clones share it. Its file is deleted when all clones are dropped.
#[derive(Clone)]
pub(crate) struct BlobUpload {
    store: Arc<BlobStore>,
    /// Locked only by threads that may wait for the disk.
    file: Arc<Mutex<UploadFile>>,
    size: Arc<AtomicU64>,
}

impl BlobUpload {
    /// The number of bytes that were written.
    pub(crate) fn size(&self) -> u64 {
        self.size.load(Ordering::Relaxed)
    }

    /// Whether a request still uses another clone.
    pub(crate) fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.file) > 1
    }

    /// Returns an error unless the next part of the upload begins at `offset`.
    pub(crate) fn ensure_size(&self, offset: u64) -> Result<(), BlobStoreError> {
        let size = self.size();
        if size == offset { Ok(()) } else { Err(BlobStoreError::WrongOffset { size, offset }) }
    }

    /// Appends the body of a request. If its announced length cannot fit, nothing is deleted to make room.
    pub(crate) async fn append_body(&self, body: Body) -> Result<(), BlobStoreError> {
        self.make_room(body.size_hint().lower()).await?;
        self.append(body.into_data_stream()).await
    }

    async fn make_room(&self, bytes: u64) -> Result<(), BlobStoreError> {
        Ok(disk_space::make_room(&self.store.dir, SpaceNeed::Known(disk_space::one_file(bytes))).await?)
    }

    /// Appends the parts of a stream. If it fails, what was received before may be appended.
    pub(crate) async fn append<E>(
        &self,
        content: impl Stream<Item = Result<Bytes, E>>,
    ) -> Result<(), BlobStoreError>
    where
        E: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let mut content = std::pin::pin!(content);
        let (mut parts, mut buffered_bytes) = (Vec::new(), 0);
        while let Some(part) = content.next().await {
            let part = part.map_err(io::Error::other).map_err(disk_error("receive the content"))?;
            buffered_bytes += part.len();
            parts.push(part);
            if buffered_bytes >= WRITE_SIZE {
                self.write(std::mem::take(&mut parts)).await?;
                buffered_bytes = 0;
            }
        }
        self.write(parts).await
    }

    async fn write(&self, parts: Vec<Bytes>) -> Result<(), BlobStoreError> {
        self.make_room(parts.iter().map(|part| part.len() as u64).sum()).await?;
        let this = self.clone();
        let write_parts = move || {
            let mut file = this.file.lock();
            let result = file.write(&parts);
            this.size.store(file.size, Ordering::Relaxed);
            result
        };
        run_blocking(write_parts).await
    }

    /// Verifies the digest and adds the blob to the store. It is on disk afterwards.
    pub(crate) async fn commit(&self, digest: &str) -> Result<(), BlobStoreError> {
        let (this, expected) = (self.clone(), digest.to_owned());
        let commit = move || {
            let mut file = this.file.lock();
            let actual = runtime::format_sha256_digest(&file.hasher.clone().finish());
            let path = this.store.blob_path(&expected).filter(|_| actual == expected);
            let Some(path) = path else { return Err(BlobStoreError::WrongDigest { expected, actual }) };
            file.publish_as(&path).map_err(disk_error("write the blob to disk"))
        };
        run_blocking(commit).await?;
        self.store.last_used.lock().insert(digest.to_owned(), Instant::now());
        Ok(())
    }
}

struct UploadFile {
    path: PathBuf,
    file: File,
    write_back: FileWriteBack,
    hasher: Context,
    size: u64,
    is_published: bool,
}

impl UploadFile {
    fn write(&mut self, parts: &[Bytes]) -> Result<(), BlobStoreError> {
        for part in parts {
            self.file.write_all(part).map_err(disk_error("write the upload"))?;
            self.hasher.update(part);
            self.size += part.len() as u64;
            self.write_back.add_bytes(part.len() as u64);
        }
        Ok(())
    }

    fn publish_as(&mut self, path: &Path) -> io::Result<()> {
        self.file.sync_all()?;
        fs::rename(&self.path, path)?;
        self.is_published = true;
        let dir = path.parent().ok_or_else(|| io::Error::other("the path has no parent directory"))?;
        File::open(dir)?.sync_all()
    }
}

impl Drop for UploadFile {
    fn drop(&mut self) {
        if self.is_published {
            return;
        }
        let path = std::mem::take(&mut self.path);
        // Deleting a large file can take long. If the async runtime has ended, the next agent deletes
        // it.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn_blocking(move || fs::remove_file(path));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::TryStreamExt;

    use super::*;

    async fn read_all(stream: LayerContent) -> Vec<u8> {
        stream.try_collect::<Vec<_>>().await.unwrap().concat()
    }

    fn parts(texts: &[&'static str]) -> impl Stream<Item = io::Result<Bytes>> {
        futures::stream::iter(
            texts.iter().map(|text| Ok(Bytes::from_static(text.as_bytes()))).collect::<Vec<_>>(),
        )
    }

    #[tokio::test]
    async fn only_complete_blobs_with_the_right_digest_are_stored() {
        let dir = tempfile::tempdir().unwrap();
        let store = BlobStore::open_for_test(dir.path());
        let digest = runtime::sha256_digest(b"one two");
        let upload = store.start_upload().await.unwrap();
        upload.append(parts(&["one"])).await.unwrap();
        assert_eq!(upload.size(), 3);
        let error = upload.commit(&digest).await.unwrap_err();
        assert!(matches!(error, BlobStoreError::WrongDigest { .. }), "{error}");
        assert_eq!(store.blob_size(&digest).await, None);
        // More data can follow after the failure.
        upload.append(parts(&[" ", "two"])).await.unwrap();
        upload.commit(&digest).await.unwrap();
        drop(upload);
        assert_eq!(store.find_blobs(&[digest.clone(), "sha256:../x".into()]).await.len(), 1);
        assert_eq!(read_all(store.read_blob(&digest, 4).await.unwrap()).await, b"two");
        assert_eq!(store.list_digests().await.unwrap(), std::slice::from_ref(&digest));
        let selected_at = Instant::now();
        store.find_blobs(std::slice::from_ref(&digest)).await;
        store.delete_blobs(vec![digest.clone()], selected_at).await.unwrap();
        assert!(store.read_blob(&digest, 0).await.is_some(), "it was needed again");
        store.delete_blobs(vec![digest.clone()], Instant::now() + Duration::from_secs(1)).await.unwrap();
        assert!(store.read_blob(&digest, 0).await.is_none());
        assert_eq!(fs::read_dir(dir.path().join("uploads")).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn unfinished_uploads_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let count_uploads = || fs::read_dir(dir.path().join("uploads")).unwrap().count();
        let store = BlobStore::open_for_test(dir.path());
        let upload = store.start_upload().await.unwrap();
        upload.append(parts(&["x"])).await.unwrap();
        assert_eq!(count_uploads(), 1);
        drop(upload);
        while count_uploads() > 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        // This file is from an agent that lost power.
        fs::write(dir.path().join("uploads/0"), "x").unwrap();
        BlobStore::open(dir.path()).unwrap();
        assert_eq!(count_uploads(), 0);
    }

    #[tokio::test]
    async fn uploads_leave_disk_space_for_pods() {
        let dir = tempfile::tempdir().unwrap();
        let upload = BlobStore::open_for_test(dir.path()).start_upload().await.unwrap();
        let error = upload.make_room(u64::MAX).await.unwrap_err();
        assert!(matches!(error, BlobStoreError::DiskSpace(DiskSpaceError::Full { .. })), "{error}");
        assert_eq!(upload.size(), 0);
    }
}
