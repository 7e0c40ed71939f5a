//! The probes with which the nodes test each other.
//!
//! While everything works, a node has one schedule: every 30 s, a [`ProbeRound`] tests the link and the pod network of one
//! other node, and every second round checks which nodes return the replies to clients. More probes follow only an event:
//!
//! | event | probes |
//! |---|---|
//! | a probe has failed | the same node in each round, and probe pods |
//! | a Node has changed | [`publish_client_address_networks`] |
//! | the cluster has no leader | [`publish_unreachable_networks`] |
//! | `kube-config check` | [`PodPathProber::probe_all_paths`] |

mod client_addresses;
mod packet_loss;
mod pod_paths;
mod pod_reachability;
mod round;
mod unreachable_nodes;

use std::sync::Arc;

use network::NodeNetwork;
use tokio::sync::watch;

pub use client_addresses::publish_client_address_networks;
pub use pod_paths::PodPathProber;
pub use round::ProbeRound;
pub use unreachable_nodes::{check_node, publish_unreachable_networks};

/// The pod network of this node. It is `None` while the network is not up.
type CurrentNetwork = watch::Receiver<Option<Arc<NodeNetwork>>>;
