//! The interface through which the runtime gets image layers from other nodes of the cluster.

use std::io;

use bytes::Bytes;
use futures::stream::BoxStream;

/// The content of a compressed layer, or of its rest.
pub type LayerContent = BoxStream<'static, io::Result<Bytes>>;

/// Where the runtime looks for a compressed layer before it asks the registry.
#[async_trait::async_trait]
pub trait LayerSource: Send + Sync + 'static {
    /// Returns the bytes of a layer from `offset` on. `None` means that this node has to ask the registry.
    /// `size` is 0 if it is unknown.
    ///
    /// The runtime verifies the digest. If the stream fails or ends too early, the registry sends the rest.
    async fn open_layer(&self, digest: &str, size: u64, offset: u64) -> Option<LayerContent>;

    /// Whether there are other nodes, which may need the layers that this node downloads.
    fn has_peers(&self) -> bool;
}
