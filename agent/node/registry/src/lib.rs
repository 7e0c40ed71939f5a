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

mod blob_copies;
mod blob_requests;
mod blob_store;
mod cluster_objects;
mod image_catalog;
mod image_registry;
mod image_repository;
mod layer_tracker;
mod list_requests;
mod manifest_requests;
mod node_blob_server;
mod node_ranking;
mod node_transport;
mod peer_layers;
mod pushed_manifest;
mod registry_access;
mod registry_api_error;
mod registry_settings;
mod repository_name;
mod unused_blobs;
mod upload_sessions;

pub use blob_copies::{CopyBlobsError, copy_blobs_before_leaving};
pub use blob_store::BlobStore;
pub use cluster_objects::maintain_registry_objects;
pub use image_registry::{ImageRegistry, registry_router};
pub use image_repository::{ImageRepository, ImageRepositorySpec, StoredManifest};
pub use node_blob_server::{NodeContent, RequestingNode, node_blob_router};
pub use node_transport::NodeTransport;
pub use peer_layers::PeerLayers;
pub use registry_access::{RegistryConnection, RegistryUser};
pub use registry_settings::{
    RegistrySettings, SETTINGS_CONFIG_MAP, follow_registry_settings, is_registry_enabled,
    wait_for_registry_change,
};
pub use repository_name::repository_object_name;

/// The TCP port of the registry on each node.
pub const REGISTRY_PORT: u16 = 5000;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
