//! The messages of `kube-config cluster-address` and `address-pool`.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The body of `POST /floating-addresses`. The result is a [`FloatingAddressList`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FloatingAddressRequest {
    List,
    /// `None` removes the cluster address.
    SetClusterAddress(Option<IpAddr>),
    /// Addresses, ranges and networks, separated by commas. `None` removes the pool.
    SetPool(Option<String>),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FloatingAddressList {
    pub cluster_address: Option<FloatingAddressInfo>,
    pub pool: Option<String>,
    /// The addresses of the pool that are in use.
    pub load_balancers: Vec<FloatingAddressInfo>,
    /// Why the addresses may not move to another node after a failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FloatingAddressInfo {
    pub address: IpAddr,
    /// The name of the node that holds the address, if this node knows one.
    pub node: Option<String>,
    /// The Services that have the address, as `namespace/name`.
    pub services: Vec<String>,
}
