//! The messages with which `kube-config check` tests the paths between pods. Agents also exchange them with each other.

use serde::{Deserialize, Serialize};

/// The path from the pods of one node to those of another. The result of `POST /pod-paths` is an array of these.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodPath {
    pub from: String,
    pub to: String,
    pub result: PodPathResult,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PodPathResult {
    /// One of the two nodes could not take part.
    Untested {
        node: String,
        reason: String,
    },
    /// The first node has no route to the other one, or none through the tunnel that has its own address.
    NoRoute,
    /// The cluster encrypts the packets of pods, and the second node has no key.
    NoKey,
    Probed(PodPathProbe),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodPathProbe {
    pub transport: PodTransport,
    /// The interface of the first node that leads to the second one.
    pub interface: String,
    pub interface_mtu: u32,
    pub pod_mtu: u32,
    pub is_ipv6: bool,
    /// The size of the largest packet that has arrived, up to `pod_mtu`. `None` if no packet has.
    pub largest_packet: Option<u32>,
    /// The ends of the path that are known to have a firewall. They are looked up only if no packet has arrived.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub firewall_nodes: Vec<String>,
    /// The speed from the second node to the first node in kbit/s. It is set only for a very slow link.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slow_download_kbits: Option<u64>,
}

/// What carries the packets of pods between two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PodTransport {
    Route,
    Vxlan { port: u16 },
    WireGuard { port: u16 },
}
