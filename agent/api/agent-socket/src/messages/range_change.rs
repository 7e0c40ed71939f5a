//! The request of `kube-config change-ranges`.

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

/// The body of `POST /ranges`. A range that is not named stays, unless it overlaps one of `networks`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RangeChange {
    pub cluster_cidr: Option<Ipv4Net>,
    pub service_cidr: Option<Ipv4Net>,
    /// The networks of the nodes. The agent fills them in.
    pub networks: Vec<Ipv4Net>,
}
