//! The exchange of blobs and layers between nodes.

pub(crate) mod layer_tracker;
pub(crate) mod node_blob_server;
pub(crate) mod node_ranking;
pub(crate) mod node_transport;
pub(crate) mod peer_layers;
