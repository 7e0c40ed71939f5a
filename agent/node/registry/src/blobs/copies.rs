//! Keeps each blob of the registry on two nodes, so that a lost card loses no image.

use std::collections::{HashMap, HashSet};
use std::io;
use std::path::Path;
use std::sync::Arc;

use api_client::{ApiClient, ApiError};
use http::StatusCode;
use parking_lot::Mutex;
use tokio::sync::{Notify, OnceCell};

use crate::blobs::store::BlobStore;
use crate::objects::image_catalog::ImageCatalog;
use crate::peers::node_ranking::rank_nodes;
use crate::peers::node_transport::{NodeBlobClient, NodeTransport};

/// How many nodes are asked to store a copy. The disks of some may be full.
const MAX_COPY_ATTEMPTS: usize = 3;

/// Why other nodes do not have all blobs of this node.
#[derive(Debug, thiserror::Error)]
pub enum CopyBlobsError {
    #[error(transparent)]
    ListBlobs(#[from] io::Error),
    #[error(transparent)]
    ListImages(#[from] ApiError),
    #[error(
        "{0} layers or manifests are only on this node: the others are unreachable or their disks are too full"
    )]
    MissingCopies(usize),
}

/// Copies the blobs that images need and only this node has, before it leaves the cluster. `dir` is the
/// directory of the node's [`BlobStore`].
pub async fn copy_blobs_before_leaving(
    dir: &Path,
    client: ApiClient,
    transport: Arc<dyn NodeTransport>,
) -> Result<(), CopyBlobsError> {
    let copies = BlobCopies::new(Arc::new(BlobStore::new(dir)), NodeBlobClient(transport));
    match copies.repair_copies(&ImageCatalog::new(client)).await? {
        0 => Ok(()),
        count => Err(CopyBlobsError::MissingCopies(count)),
    }
}

/// Copies blobs of this node to another one.
pub(crate) struct BlobCopies {
    blobs: Arc<BlobStore>,
    nodes: NodeBlobClient,
    /// The copies that were made since their image's push began.
    copies: Mutex<HashMap<String, Arc<OnceCell<()>>>>,
    /// Notified when no other node could store a copy.
    pub(crate) copy_failed: Notify,
}

impl BlobCopies {
    pub(crate) fn new(blobs: Arc<BlobStore>, nodes: NodeBlobClient) -> Self {
        Self { blobs, nodes, copies: Mutex::default(), copy_failed: Notify::new() }
    }

    /// Waits until another node has a blob of this node, if there is one that can store it. Concurrent calls
    /// share one copy, and the next call after a failure tries again.
    pub(crate) async fn ensure_copy(&self, digest: &str) {
        let copy = self.copies.lock().entry(digest.to_owned()).or_default().clone();
        let make_copy = || async { self.copy_if_missing(digest).await.then_some(()).ok_or(()) };
        if copy.get_or_try_init(make_copy).await.is_err() {
            self.copy_failed.notify_one();
        }
    }

    /// Forgets which blobs have copies, after their image is complete. [`Self::repair_copies`] checks them
    /// from now on.
    pub(crate) fn forget(&self, digests: &[String]) {
        self.copies.lock().retain(|digest, _| !digests.contains(digest));
    }

    /// Returns whether another node has the blob now.
    async fn copy_if_missing(&self, digest: &str) -> bool {
        let other_nodes = self.nodes.find_blobs(&[digest.to_owned()]).await;
        other_nodes.iter().any(|(_, blobs)| blobs.contains_key(digest))
            || self.copy_to_one_of(digest, other_nodes.into_iter().map(|(node, _)| node).collect()).await
    }

    /// Returns false if no node could store the blob.
    async fn copy_to_one_of(&self, digest: &str, nodes: Vec<String>) -> bool {
        for node in rank_nodes(digest, nodes).into_iter().take(MAX_COPY_ATTEMPTS) {
            // It may have been deleted in the meantime.
            let Some(size) = self.blobs.blob_size(digest).await else { return true };
            let Some(content) = self.blobs.read_blob(digest, 0).await else { return true };
            match self.nodes.store_blob(&node, digest, size, content).await {
                Ok(()) => {
                    tracing::debug!(%node, digest, "copied blob to another node");
                    return true;
                }
                Err(error) => tracing::debug!(%node, digest, %error, "cannot copy blob to another node"),
            }
        }
        false
    }

    /// Copies the blobs of this node that images need and no other node has, for example because its card was
    /// lost. Returns how many blobs are still only on this node.
    pub(crate) async fn repair_copies(&self, catalog: &ImageCatalog) -> Result<usize, CopyBlobsError> {
        let mut digests = self.blobs.list_digests().await?;
        if digests.is_empty() {
            return Ok(0);
        }
        let used_blobs = match catalog.used_blobs().await {
            // The cluster has never had a registry.
            Err(error) if error.status_code() == Some(StatusCode::NOT_FOUND.as_u16()) => HashSet::new(),
            used_blobs => used_blobs?,
        };
        digests.retain(|digest| used_blobs.contains(digest));
        if digests.is_empty() {
            return Ok(0);
        }
        let other_nodes = self.nodes.find_blobs(&digests).await;
        let names: Vec<String> = other_nodes.iter().map(|(node, _)| node.clone()).collect();
        digests.retain(|digest| other_nodes.iter().all(|(_, blobs)| !blobs.contains_key(digest)));
        let mut missing_copies = 0;
        for digest in digests {
            missing_copies += usize::from(!self.copy_to_one_of(&digest, names.clone()).await);
        }
        Ok(missing_copies)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use runtime::ImageSharing;

    use super::*;
    use crate::peers::node_blob_server::NodeContent;
    use crate::testing::{TestTransport, new_node_content};

    #[tokio::test]
    async fn failed_copy_is_reported_and_tried_again() {
        let dir = tempfile::tempdir().unwrap();
        let full_store = BlobStore::open(&dir.path().join("full")).unwrap();
        // Each upload fails, as on a full disk.
        std::fs::remove_dir(dir.path().join("full/uploads")).unwrap();
        let full_node = NodeContent::new(Arc::new(full_store), Arc::new(ImageSharing::default()));
        let other_node = new_node_content(dir.path(), "other");
        let nodes = |nodes| NodeBlobClient(Arc::new(TestTransport { own_name: "own", nodes }));

        let blobs = BlobStore::open_for_test(&dir.path().join("own"));
        let digest = runtime::sha256_digest(b"x");
        blobs.store_bytes(&digest, Bytes::from_static(b"x")).await.unwrap();
        let copies = BlobCopies::new(blobs, nodes(vec![("full", full_node.clone())]));
        copies.ensure_copy(&digest).await;
        copies.copy_failed.notified().await;
        let copies =
            BlobCopies { nodes: nodes(vec![("full", full_node), ("other", other_node.clone())]), ..copies };
        copies.ensure_copy(&digest).await;
        assert_eq!(other_node.blobs.blob_size(&digest).await, Some(1));
    }
}
