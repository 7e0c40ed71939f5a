//! How nodes join and leave, and how their member records stay current.

pub mod api;
pub mod member_sync;
pub mod new_cluster;
pub mod node_name;
pub mod range_client;
