//! The image registry of the cluster, and the exchange of images between its nodes.
//!
//! [`ImageRegistry`] runs on every node and serves the OCI distribution API. The names of images are
//! Kubernetes objects ([`ImageRepository`]), so all nodes have the same images. Their content is in the
//! [`BlobStore`] of two nodes; the others ask those for it. [`PeerLayers`] does the same for images of other
//! registries: a layer is downloaded from the internet once, and passed on while it arrives.
//!
//! The agent provides the connections between nodes ([`NodeTransport`]), the port, and a client of the
//! Kubernetes API.
//!
//! After a power loss, each blob is either complete or missing. An image is named only after all of its blobs
//! are on disk, so no image is broken.

pub use api::access::{RegistryConnection, RegistryUser};
pub use api::repository_name::repository_object_name;
pub use api::router::{ImageRegistry, forwarded_upload_router, registry_router};
pub use blobs::copies::{CopyBlobsError, copy_blobs_before_leaving};
pub use blobs::store::BlobStore;
pub use objects::cluster_objects::maintain_registry_objects;
pub use objects::host_names::list_registry_hosts;
pub use objects::image_repository::{ImageRepository, ImageRepositorySpec, StoredManifest};
pub use objects::settings::{
    RegistrySettings, SETTINGS_CONFIG_MAP, follow_registry_settings, is_registry_enabled,
    wait_for_registry_change,
};
pub use peers::node_blob_server::{NodeContent, RequestingNode, node_blob_router};
pub use peers::node_transport::NodeTransport;
pub use peers::peer_layers::PeerLayers;

/// The TCP port of the registry on each node.
pub const REGISTRY_PORT: u16 = 5000;

mod api;
mod blobs;
mod objects;
mod peers;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
