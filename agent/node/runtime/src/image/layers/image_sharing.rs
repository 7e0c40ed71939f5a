//! Connects the images of this node with those of its cluster. The agent sets the connections when the node
//! joins a cluster, and they end when it leaves.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use oci_spec::distribution::Reference;
use parking_lot::RwLock;

use crate::api::RegistryAuth;
use crate::image::layers::shared_layers::SharedLayers;
use crate::image::layers::source::LayerSource;
use crate::image::reference::{RegistryEndpoint, RegistryTrust};

/// The registry that the cluster runs on each of its nodes.
#[derive(Clone, Debug)]
pub struct ClusterRegistry {
    /// The registry's names in image references, such as `node1.local:5000`.
    pub hosts: BTreeSet<String>,
    /// Where this node's runtime reaches it, with plain HTTP.
    pub address: SocketAddr,
    /// Allows this node to pull all images.
    pub auth: RegistryAuth,
}

/// The connections of this node's images with the cluster.
#[derive(Default)]
pub struct ImageSharing {
    layer_source: RwLock<Option<Arc<dyn LayerSource>>>,
    cluster_registry: RwLock<Option<ClusterRegistry>>,
    /// The layers that other nodes can get from this one.
    pub layers: SharedLayers,
}

impl ImageSharing {
    /// Asks `source` for layers until the returned value is dropped.
    pub fn connect(self: &Arc<Self>, source: Arc<dyn LayerSource>) -> ImageSharingGuard {
        *self.layer_source.write() = Some(source);
        ImageSharingGuard(self.clone())
    }

    /// Pulls images of the cluster's registry from there. `None` if it does not run.
    pub fn set_cluster_registry(&self, registry: Option<ClusterRegistry>) {
        *self.cluster_registry.write() = registry;
    }

    pub(crate) fn layer_source(&self) -> Option<Arc<dyn LayerSource>> {
        self.layer_source.read().clone()
    }

    /// Whether the layers that this node downloads are kept for others.
    pub(crate) fn has_peers(&self) -> bool {
        self.layer_source().is_some_and(|source| source.has_peers())
    }

    /// Returns how to reach the cluster's registry if a reference names it.
    pub(crate) fn cluster_registry_endpoint(&self, reference: &Reference) -> Option<RegistryEndpoint> {
        let registry = self.cluster_registry.read();
        let registry = registry.as_ref().filter(|registry| registry.hosts.contains(reference.registry()))?;
        Some(RegistryEndpoint {
            mirror_of: None,
            use_plain_http: true,
            host: registry.address.to_string(),
            repository: reference.repository().to_owned(),
            auth: Some(registry.auth.clone()),
            trust: RegistryTrust::SystemAuthorities,
        })
    }
}

/// Ends the node's connections with the images of its cluster when it is dropped, and deletes the layers that were
/// kept for other nodes.
pub struct ImageSharingGuard(Arc<ImageSharing>);

impl Drop for ImageSharingGuard {
    fn drop(&mut self) {
        *self.0.layer_source.write() = None;
        self.0.set_cluster_registry(None);
        self.0.layers.delete_kept_layers();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::watch;

    use super::*;
    use crate::image::layers::blob_reader::BlobProgress;
    use crate::image::layers::source::LayerContent;
    use crate::image::reference::parse_image_reference;

    struct PeerWithoutLayers;

    #[async_trait::async_trait]
    impl LayerSource for PeerWithoutLayers {
        async fn open_layer(&self, _digest: &str, _size: u64, _offset: u64) -> Option<LayerContent> {
            None
        }

        fn has_peers(&self) -> bool {
            true
        }
    }

    #[tokio::test]
    async fn kept_layers_are_deleted_when_the_node_leaves() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.1");
        std::fs::write(&path, "x").unwrap();
        let sharing = Arc::new(ImageSharing::default());
        let guard = sharing.connect(Arc::new(PeerWithoutLayers));
        let (_, download) = watch::channel(BlobProgress { written_bytes: 1, is_complete: true });
        sharing.layers.publish("a", &path, download);
        sharing.layers.release("a", &path, sharing.has_peers());
        assert!(path.exists());
        drop(guard);
        while path.exists() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    #[test]
    fn names_of_the_cluster_registry_lead_to_this_node() {
        let sharing = ImageSharing::default();
        let endpoint_of = |name: &str| {
            sharing.cluster_registry_endpoint(&parse_image_reference(name).unwrap()).map(|endpoint| {
                assert!(endpoint.use_plain_http && endpoint.auth.is_some());
                (endpoint.host, endpoint.repository)
            })
        };
        assert_eq!(endpoint_of("node1.local:5000/app"), None);
        sharing.set_cluster_registry(Some(ClusterRegistry {
            hosts: ["node1.local:5000", "localhost:5000"].map(String::from).into(),
            address: SocketAddr::from(([127, 0, 0, 1], 5000)),
            auth: RegistryAuth { username: "node".into(), password: "p".into() },
        }));
        for name in ["node1.local:5000/team/app:1", "localhost:5000/team/app"] {
            assert_eq!(endpoint_of(name), Some(("127.0.0.1:5000".into(), "team/app".into())), "{name}");
        }
        for name in ["app", "node1.local/app", "node1.local:5001/app"] {
            assert_eq!(endpoint_of(name), None, "{name}");
        }
    }
}
