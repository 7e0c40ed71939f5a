//! Connections to other nodes: Raft, requests to the leader, and image layers.

pub mod client_identity;
pub mod forwarded_scrape;
pub mod http_port;
pub mod image_node_stream;
pub mod join_client;
pub mod leader_relay;
pub mod member_client;
pub mod member_discovery;
pub mod member_stream;
pub mod node_client;
pub mod node_stream;
pub mod outdated_agents;
pub mod raft_status;
pub mod raft_transport;
