//! The unfinished uploads of clients, which send a blob in one or several requests.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use crate::blobs::store::{BlobStore, BlobStoreError, BlobUpload};

/// An upload without requests for this long is deleted.
const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(3600);

/// The unfinished uploads by id.
pub(crate) struct UploadSessions {
    store: Arc<BlobStore>,
    uploads: Mutex<HashMap<String, (BlobUpload, Instant)>>,
    has_started: Notify,
}

impl UploadSessions {
    pub(crate) fn new(store: Arc<BlobStore>) -> Self {
        Self { store, uploads: Mutex::default(), has_started: Notify::new() }
    }

    /// Starts an upload. Returns it with its id, which other users cannot guess.
    pub(crate) async fn start(&self) -> Result<(String, BlobUpload), BlobStoreError> {
        let upload = self.store.start_upload().await?;
        let id = format!("{:032x}", rand::random::<u128>());
        self.uploads.lock().insert(id.clone(), (upload.clone(), Instant::now()));
        self.has_started.notify_one();
        Ok((id, upload))
    }

    pub(crate) fn get(&self, id: &str) -> Option<BlobUpload> {
        let mut uploads = self.uploads.lock();
        let (upload, last_used) = uploads.get_mut(id)?;
        *last_used = Instant::now();
        Some(upload.clone())
    }

    /// Removes a finished or cancelled upload. Returns whether it existed.
    pub(crate) fn remove(&self, id: &str) -> bool {
        self.uploads.lock().remove(id).is_some()
    }

    /// Deletes interrupted uploads when their time is over. Never returns.
    pub(crate) async fn delete_idle_uploads(&self) {
        loop {
            self.has_started.notified().await;
            while let Some(next_check) = self.remove_idle(Instant::now()) {
                sleep_until(next_check).await;
            }
        }
    }

    /// Returns when the next upload has to be deleted.
    fn remove_idle(&self, now: Instant) -> Option<Instant> {
        let mut uploads = self.uploads.lock();
        // A request that sends a large layer can take longer than the timeout.
        for (upload, last_used) in uploads.values_mut() {
            if upload.is_in_use() {
                *last_used = now;
            }
        }
        uploads.retain(|_, (_, last_used)| *last_used + UPLOAD_IDLE_TIMEOUT > now);
        uploads.values().map(|(_, last_used)| *last_used + UPLOAD_IDLE_TIMEOUT).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn interrupted_uploads_are_deleted_after_an_hour() {
        let dir = tempfile::tempdir().unwrap();
        let sessions = UploadSessions::new(Arc::new(BlobStore::open(dir.path()).unwrap()));
        let (id, upload) = sessions.start().await.unwrap();
        let next_check = sessions.remove_idle(Instant::now()).unwrap();
        let next_check = sessions.remove_idle(next_check).expect("a request uses the upload");
        drop(upload);
        assert!(sessions.get(&id).is_some() && sessions.get("0").is_none());
        assert_eq!(sessions.remove_idle(next_check + UPLOAD_IDLE_TIMEOUT), None);
        assert!(sessions.get(&id).is_none());
    }
}
