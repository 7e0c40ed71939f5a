//! Keeps the pod network of a node in step with the Node objects: pod ranges, routes to other nodes, keys and addresses.
//!
//! [`PodNetworkController`] decides what the crate `network` writes to the kernel. [`NodePodNetwork`] is the result, as the
//! kubelet and the service proxy use it.

mod controller;
mod encryption;
mod home_networks;
mod node_ipv6;
mod start_gate;
mod static_addresses;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use ipnet::IpNet;
use network::{ClusterIpNamespace, NetworkError, NodeNetwork};
use network_policy::PolicyEnforcerHandle;
use tokio::sync::watch;

use crate::static_addresses::StaticPodAddresses;

pub use controller::{MonitoredNode, PodNetworkController, TunnelNetworks};
pub use home_networks::{HomeNetworkTask, select_own_networks};
pub use start_gate::{PodStartGate, starting_fault};

/// The pod network of this node. Its methods wait until the network is up, for which the leader has to assign
/// a pod range.
#[derive(Clone)]
pub struct NodePodNetwork {
    pub network: watch::Receiver<Option<Arc<NodeNetwork>>>,
    /// The network namespace in which cluster IPs are served.
    pub service_namespace: ClusterIpNamespace,
    policy_enforcer: PolicyEnforcerHandle,
    pub start_gate: PodStartGate,
    /// The kubelet can report these addresses before the network is up. `attach` passes them to the network.
    previous_addresses: Arc<parking_lot::Mutex<BTreeMap<String, Ipv4Addr>>>,
    static_addresses: Arc<StaticPodAddresses>,
    /// Why the last pod could send from other addresses than its own.
    source_check_error: Arc<parking_lot::Mutex<Option<String>>>,
    /// The service ranges that this node can serve, IPv4 first.
    pub service_cidrs: Vec<IpNet>,
    /// The node's IPv6 address, if it has one for clients outside the cluster.
    pub secondary_address: watch::Receiver<Option<IpAddr>>,
}

impl NodePodNetwork {
    pub fn reserve_previous_addresses(&self, addresses: BTreeMap<String, Ipv4Addr>) {
        *self.previous_addresses.lock() = addresses;
    }

    pub async fn attach(
        &self,
        pod_uid: &str,
        netns: &Path,
        can_route: bool,
        is_static: bool,
    ) -> Result<Vec<IpAddr>> {
        // Static pods start without the API. A pod that has an address is from before a restart of the agent, and runs.
        if !is_static
            && !self.start_gate.is_open()
            && !self.attached_pods().await.iter().any(|uid| uid == pod_uid)
        {
            self.start_gate.wait_until_open().await;
        }
        let (network, ipv4_address) = loop {
            let network = self.wait_until_up().await?;
            let mut previous_addresses = self.previous_addresses.lock().clone();
            previous_addresses.extend(self.static_addresses.previous.clone());
            network.reserve_previous_addresses(previous_addresses);
            match network.attach_pod(pod_uid, netns, is_static).await {
                Err(NetworkError::Replaced) => {}
                result => break (network, result?),
            }
        };
        if is_static {
            self.static_addresses.save(pod_uid, ipv4_address).await;
        }
        if !can_route {
            // Pods also run on older kernels. The node reports that network policies can be passed there.
            let result = network.restrict_pod_sources(ipv4_address, netns).await;
            *self.source_check_error.lock() = result.err().map(|error| sys::format_error_chain(&error));
        }
        let addresses = network.config().pod_addresses(ipv4_address);
        // Static pods start without the API, which knows the policies. Their rules follow.
        if !is_static {
            self.policy_enforcer.wait_until_enforced(pod_uid, addresses.clone()).await?;
        }
        Ok(addresses)
    }

    pub async fn detach(&self, pod_uid: &str) -> Result<()> {
        self.static_addresses.release(pod_uid).await;
        loop {
            match self.wait_until_up().await?.detach_pod(pod_uid).await {
                Err(NetworkError::Replaced) => {}
                result => return Ok(result?),
            }
        }
    }

    pub async fn attached_pods(&self) -> Vec<String> {
        match self.wait_until_up().await {
            Ok(network) => network.attached_pods().await,
            Err(_) => Vec::new(),
        }
    }

    pub async fn wait_until_up(&self) -> Result<Arc<NodeNetwork>> {
        let mut network = self.network.clone();
        let network = network.wait_for(Option::is_some).await.ok().context("the node is shutting down")?;
        network.clone().context("the pod network is not up")
    }

    /// Returns `None` while the network is not up.
    pub fn current_network(&self) -> Option<Arc<NodeNetwork>> {
        self.network.borrow().clone()
    }

    /// See [`NodeNetwork::retire`]. Copies of this value can outlive the node's services.
    pub async fn retire(&self) {
        if let Some(network) = self.current_network() {
            network.retire().await;
        }
    }

    /// This node's pod network, if its pods reply to each other without passing the node.
    pub fn bridged_network(&self) -> Option<IpNet> {
        let network = self.network.borrow();
        let network = network.as_ref().filter(|network| !network.isolates_pods())?;
        Some(network.config().pod_cidr.into())
    }

    /// Why NetworkPolicies do not apply to all pods of this node. `None` if they do.
    pub fn policy_problem(&self) -> Option<String> {
        let direct_links_problem =
            |_| "they do not apply between pods of this node, because /proc/sys/net is read-only".to_owned();
        let source_problem =
            |error| format!("pods can forge their addresses, which Linux 5.16 prevents ({error})");
        let problem =
            self.policy_enforcer.problem().or_else(|| self.bridged_network().map(direct_links_problem));
        problem.or_else(|| self.source_check_error.lock().clone().map(source_problem))
    }

    pub async fn wait_until_ready(&self) -> Result<()> {
        self.wait_until_up().await.map(drop)
    }
}
