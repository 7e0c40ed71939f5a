//! Gets the layers of images from other nodes, so that a layer is downloaded from the internet only once.
//! Each node reads manifests with its own credentials; other nodes only send layers whose digest it knows.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::try_unfold;
use futures::{StreamExt, TryStreamExt};
use runtime::{LayerContent, LayerSource};
use tokio::time::{Instant, timeout};

use crate::peers::layer_tracker::LayerRoute;
use crate::peers::node_blob_server::NodeContent;
use crate::peers::node_ranking::rank_nodes;
use crate::peers::node_transport::{NodeBlobClient, NodeTransport};

/// Smaller layers come from the registry sooner than another node could be asked.
const MIN_LAYER_BYTES: u64 = 128 << 10;
/// How many nodes are asked to be the tracker of a layer before the registry is used.
const MAX_TRACKERS: usize = 2;
/// How many nodes are tried for the content of a layer.
const MAX_SOURCES: usize = 3;
/// How long another node may send nothing. Nodes that are farther from the registry wait longer, so that they
/// do not all give up at the same moment.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
const STALL_TIMEOUT_PER_NODE: Duration = Duration::from_secs(5);
/// A connection that is slower than this is given up if the other node has much more data than it sends.
const MIN_BYTES_PER_SECOND: u64 = 512 << 10;
const SPEED_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const MAX_UNSENT_BYTES: u64 = 4 << 20;

/// Gets layers from the other nodes of the cluster.
#[derive(Clone)]
pub struct PeerLayers {
    own_name: String,
    own_content: NodeContent,
    nodes: NodeBlobClient,
}

impl PeerLayers {
    pub fn new(own_name: String, own_content: NodeContent, transport: Arc<dyn NodeTransport>) -> Self {
        Self { own_name, own_content, nodes: NodeBlobClient(transport) }
    }

    /// Asks the layer's tracker where to get the layer. `None` if this node has to ask the registry.
    async fn choose_route(&self, digest: &str, failed_node: Option<&str>) -> Option<LayerRoute> {
        let mut nodes = self.nodes.0.other_nodes();
        nodes.push(self.own_name.clone());
        for tracker in rank_nodes(digest, nodes).into_iter().take(MAX_TRACKERS) {
            if tracker == self.own_name {
                return Some(self.own_content.choose_route(digest, &self.own_name, failed_node));
            }
            match self.nodes.choose_route(&tracker, digest, failed_node).await {
                Ok(route) => return Some(route),
                Err(error) => tracing::debug!(%tracker, %error, "cannot ask where to get a layer"),
            }
        }
        None
    }

    /// Connects to a node that has the layer. `failed_node` is one that stopped sending.
    async fn connect(
        &self,
        digest: &str,
        offset: u64,
        failed_node: Option<String>,
    ) -> Option<PeerConnection> {
        let mut failed_node = failed_node;
        for _ in 0..MAX_SOURCES {
            let route = self.choose_route(digest, failed_node.as_deref()).await?;
            let node = route.node?;
            match self.nodes.read_content(&node, digest, offset).await {
                Ok(content) => {
                    tracing::debug!(%node, digest, offset, "getting a layer from another node");
                    let stall_timeout = STALL_TIMEOUT + STALL_TIMEOUT_PER_NODE * route.depth;
                    return Some(PeerConnection { node, content, stall_timeout });
                }
                Err(error) => {
                    tracing::debug!(%node, digest, %error, "cannot get a layer from another node");
                    failed_node = Some(node);
                }
            }
        }
        None
    }
}

#[async_trait::async_trait]
impl LayerSource for PeerLayers {
    async fn open_layer(&self, digest: &str, size: u64, offset: u64) -> Option<LayerContent> {
        // The layer may belong to an image in the cluster's registry.
        if let Some(content) = self.own_content.blobs.read_blob(digest, offset).await {
            return Some(content);
        }
        if size < MIN_LAYER_BYTES || !self.has_peers() {
            return None;
        }
        let connection = self.connect(digest, offset, None).await?;
        let transfer = LayerTransfer {
            peers: self.clone(),
            digest: digest.to_owned(),
            connection,
            received: offset,
            speed_check: (Instant::now(), offset),
        };
        let read_next = |mut transfer: LayerTransfer| async move {
            let part = transfer.read_part().await;
            part.map(|part| part.map(|part| (part, transfer)))
        };
        Some(try_unfold(transfer, read_next).boxed())
    }

    fn has_peers(&self) -> bool {
        !self.nodes.0.other_nodes().is_empty()
    }
}

struct PeerConnection {
    node: String,
    content: LayerContent,
    stall_timeout: Duration,
}

/// A layer that other nodes send. If one of them fails, the next one continues.
struct LayerTransfer {
    peers: PeerLayers,
    digest: String,
    connection: PeerConnection,
    /// The number of bytes that this node has of the layer.
    received: u64,
    /// When the speed was last checked, and the number of bytes at that time.
    speed_check: (Instant, u64),
}

impl LayerTransfer {
    /// Returns the next part, or `None` at the end of the layer. After an error, the registry has to send the
    /// rest.
    async fn read_part(&mut self) -> io::Result<Option<Bytes>> {
        loop {
            self.ensure_fast_enough().await?;
            let connection = &mut self.connection;
            let error = match timeout(connection.stall_timeout, connection.content.try_next()).await {
                Ok(Ok(part)) => {
                    self.received += part.as_ref().map_or(0, |part| part.len() as u64);
                    return Ok(part);
                }
                Ok(Err(error)) => error,
                Err(elapsed) => elapsed.into(),
            };
            tracing::debug!(node = %connection.node, digest = self.digest, %error, "node stopped sending a layer");
            let failed_node = Some(connection.node.clone());
            let next_connection = self.peers.connect(&self.digest, self.received, failed_node).await;
            self.connection = next_connection.ok_or(error)?;
            self.speed_check = (Instant::now(), self.received);
        }
    }

    /// Returns an error if the connection to the other node is slow. If the other node is only waiting for
    /// the registry itself, a second download would make both slower.
    async fn ensure_fast_enough(&mut self) -> io::Result<()> {
        let (checked_at, checked_bytes) = self.speed_check;
        let elapsed = checked_at.elapsed();
        if elapsed < SPEED_CHECK_INTERVAL {
            return Ok(());
        }
        let received_bytes = self.received - checked_bytes;
        self.speed_check = (Instant::now(), self.received);
        if received_bytes >= MIN_BYTES_PER_SECOND * elapsed.as_secs() {
            return Ok(());
        }
        let node = &self.connection.node;
        let available_bytes = self.peers.nodes.available_bytes(node, &self.digest).await?;
        if available_bytes > self.received + MAX_UNSENT_BYTES {
            return Err(io::Error::other(format!("the connection to {node} is too slow")));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TestTransport, new_node_content};

    #[tokio::test]
    async fn layer_is_passed_on_by_the_node_that_asked_first() {
        let dir = tempfile::tempdir().unwrap();
        let contents = ["a", "b", "c"].map(|name| (name, new_node_content(dir.path(), name)));
        let peers = |own_name: &'static str| {
            let own_content = contents.iter().find(|(name, _)| *name == own_name).unwrap().1.clone();
            let nodes = contents.iter().filter(|(name, _)| *name != own_name).cloned().collect();
            PeerLayers::new(own_name.to_owned(), own_content, Arc::new(TestTransport { own_name, nodes }))
        };
        let content = Bytes::from(vec![7; 1 << 20]);
        let digest = runtime::sha256_digest(&content);
        let size = content.len() as u64;
        assert!(peers("a").open_layer(&digest, size, 0).await.is_none(), "it has to ask the registry");
        contents[0].1.blobs.store_bytes(&digest, content.clone()).await.unwrap();
        for node in ["b", "c"] {
            let stream = peers(node).open_layer(&digest, size, 1000).await.unwrap();
            let parts: Vec<Bytes> = stream.try_collect().await.unwrap();
            assert_eq!(parts.concat(), content[1000..]);
        }
        assert!(peers("b").open_layer(&runtime::sha256_digest(b""), 0, 0).await.is_none(), "a small layer");
    }

    #[tokio::test(start_paused = true)]
    async fn registry_is_asked_if_the_other_node_has_lost_the_layer() {
        let dir = tempfile::tempdir().unwrap();
        let (first, second) = (new_node_content(dir.path(), "a"), new_node_content(dir.path(), "b"));
        let digest = runtime::sha256_digest(b"lost");
        // Either node can be the tracker.
        first.choose_route(&digest, "a", None);
        second.choose_route(&digest, "a", None);
        let transport = TestTransport { own_name: "b", nodes: vec![("a", first)] };
        let peers = PeerLayers::new("b".to_owned(), second, Arc::new(transport));
        assert!(peers.open_layer(&digest, 1 << 20, 0).await.is_none());
    }
}
