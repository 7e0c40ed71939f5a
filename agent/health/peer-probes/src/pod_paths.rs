//! Tests the paths between the pods of all nodes for `kube-config check`. The node of the user asks every node to probe
//! its own paths, for which each one asks all others for the addresses of their probe pods.

use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use agent_socket::{PodPath, PodPathProbe, PodPathResult, PodTransport};
use anyhow::{Context, Result, bail, ensure};
use axum::extract::State;
use axum::routing::get;
use axum::{Json, Router};
use bramble_control_plane::peers::member_client::MemberClient;
use futures::future::{join_all, try_join_all};
use http::StatusCode;
use network::{Encapsulation, EncryptionState, NodeNetwork, PeerConnection, ProbePod, WIREGUARD_PORT};
use serde::de::DeserializeOwned;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use crate::CurrentNetwork;

/// The paths on the kubelet's port.
const PROBE_POD_PATH: &str = "/pod-network/probe-pod";
const POD_PATHS_PATH: &str = "/pod-network/paths";
const FIREWALL_PATH: &str = "/pod-network/firewall";
const PADDING_PATH: &str = "/pod-network/padding";
/// More than the burst that a traffic shaper usually allows.
const PADDING_BYTES: usize = 128 << 10;
/// The padding needs this long at 2.6 Mbit/s.
const MAX_PADDING_TIME: Duration = Duration::from_millis(400);
/// A busy processor and TCP's slow start make a padded answer take up to this many times as long as a short answer.
const PADDING_FACTOR: u32 = 3;
const LINK_TIMEOUT: Duration = Duration::from_secs(5);
const FIREWALL_TIMEOUT: Duration = Duration::from_secs(3);
const PROBE_POD_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a probe pod stays after another node has asked for it. Its probes take at most 11 seconds.
const PROBE_POD_LIFETIME: Duration = Duration::from_secs(20);
const POD_PATHS_TIMEOUT: Duration = Duration::from_secs(30);

pub struct PodPathProber {
    pub(crate) network: CurrentNetwork,
    pub(crate) nodes: MemberClient,
    /// All tests that run at the same time share one pod.
    probe_pod: Mutex<Weak<ProbePod>>,
}

impl PodPathProber {
    pub fn new(network: CurrentNetwork, nodes: MemberClient) -> Arc<Self> {
        Arc::new(Self { network, nodes, probe_pod: Mutex::default() })
    }

    /// The routes for other nodes.
    pub fn router(self: Arc<Self>) -> Router {
        let own_paths = |State(prober): State<Arc<Self>>| async move { Json(prober.probe_own_paths().await) };
        let has_firewall = |State(prober): State<Arc<Self>>| async move { Json(prober.has_firewall().await) };
        Router::new()
            .route(PADDING_PATH, get(|| async { Json("0".repeat(PADDING_BYTES)) }))
            .route(FIREWALL_PATH, get(has_firewall))
            .route(PROBE_POD_PATH, get(serve_probe_pod))
            .route(POD_PATHS_PATH, get(own_paths))
            .with_state(self)
    }

    pub async fn probe_all_paths(&self) -> Vec<PodPath> {
        let request_paths = |node: String| async move {
            self.request(&node, POD_PATHS_PATH, POD_PATHS_TIMEOUT).await.unwrap_or_else(|error| {
                let result = untested(&node, &error);
                vec![PodPath { from: node, to: self.nodes.own_name.clone(), result }]
            })
        };
        let other_paths = join_all(self.nodes.other_nodes().into_iter().map(request_paths));
        let (mut paths, other_paths) = tokio::join!(self.probe_own_paths(), other_paths);
        paths.extend(other_paths.into_iter().flatten());
        paths.sort_by(|a, b| (&a.from, &a.to).cmp(&(&b.from, &b.to)));
        paths
    }

    async fn probe_own_paths(&self) -> Vec<PodPath> {
        let own_name = &self.nodes.own_name;
        let probe_node = |node: String| async move {
            let result = self.probe_node(&node).await;
            let mut results = result.unwrap_or_else(|error| vec![untested(own_name, &error)]);
            if let Some(PodPathResult::Probed(probe)) = results.first_mut() {
                probe.slow_download_kbits = self.find_slow_download(&node).await;
            }
            let into_path = |result| PodPath { from: own_name.clone(), to: node.clone(), result };
            results.into_iter().map(into_path).collect::<Vec<_>>()
        };
        join_all(self.nodes.other_nodes().into_iter().map(probe_node)).await.into_iter().flatten().collect()
    }

    /// Returns a result for each IP version that both nodes use. An error is one of this node.
    pub(crate) async fn probe_node(&self, node: &str) -> Result<Vec<PodPathResult>> {
        let network = self.current_network()?;
        if let EncryptionState::Failed(error) = &*network.encryption_state().borrow() {
            bail!("it cannot encrypt packets ({error})");
        }
        let (encapsulation, interface, interface_mtu) = match network.peer_connection(node) {
            Some(PeerConnection::Connected { encapsulation, interface, interface_mtu }) => {
                (encapsulation, interface, interface_mtu)
            }
            Some(PeerConnection::NoRoute) => return Ok(vec![PodPathResult::NoRoute]),
            // A missing key is only reported for a node that answers, because a node that is off cannot publish its key.
            Some(PeerConnection::NoKey) => {
                let answer = self.request_probe_pod(&network, node).await;
                return Ok(vec![
                    answer.map_or_else(|error| untested(node, &error), |_| PodPathResult::NoKey),
                ]);
            }
            None => {
                let reason = format!("{} does not know its pod range and address", self.nodes.own_name);
                return Ok(vec![PodPathResult::Untested { node: node.to_owned(), reason }]);
            }
        };
        let transport = match encapsulation {
            Encapsulation::None => PodTransport::Route,
            Encapsulation::Vxlan => PodTransport::Vxlan { port: network.config().vxlan_port },
            Encapsulation::WireGuard => PodTransport::WireGuard { port: WIREGUARD_PORT },
        };
        let targets = match self.request_probe_pod(&network, node).await {
            Ok(targets) => targets,
            Err(error) => return Ok(vec![untested(node, &error)]),
        };
        let (pod, interface) = (&self.start_probe_pod().await?, &interface);
        let probe = |target: IpAddr| async move {
            let largest_packet = pod.find_largest_packet(target).await?;
            let firewall_nodes =
                if largest_packet.is_none() { self.find_firewalls(node).await } else { Vec::new() };
            anyhow::Ok(PodPathResult::Probed(PodPathProbe {
                transport,
                interface: interface.clone(),
                interface_mtu,
                pod_mtu: pod.mtu,
                is_ipv6: target.is_ipv6(),
                largest_packet,
                firewall_nodes,
                slow_download_kbits: None,
            }))
        };
        try_join_all(targets.into_iter().map(probe)).await
    }

    /// Returns the kbit/s of a download from another node, if they are very few.
    async fn find_slow_download(&self, node: &str) -> Option<u64> {
        let start = Instant::now();
        let _: bool = self.request(node, FIREWALL_PATH, FIREWALL_TIMEOUT).await.ok()?;
        let short_time = start.elapsed();
        // A timeout is a measurement too.
        let padding = timeout(LINK_TIMEOUT, self.nodes.get_report(node, PADDING_PATH)).await;
        let _: Option<String> = padding.ok().transpose().ok()?;
        let padded_time = start.elapsed() - short_time;
        (padded_time > MAX_PADDING_TIME + short_time * PADDING_FACTOR)
            .then(|| PADDING_BYTES as u64 * 8 / padded_time.as_millis() as u64)
    }

    /// Returns which of this node and `other_node` have a firewall. An older agent does not tell.
    async fn find_firewalls(&self, other_node: &str) -> Vec<String> {
        let has_other = self.request(other_node, FIREWALL_PATH, FIREWALL_TIMEOUT).await.unwrap_or(false);
        let mut nodes = Vec::from_iter(self.has_firewall().await.then(|| self.nodes.own_name.clone()));
        nodes.extend(has_other.then(|| other_node.to_owned()));
        nodes.sort();
        nodes
    }

    pub(crate) async fn has_firewall(&self) -> bool {
        let Some(network) = self.network.borrow().clone() else { return false };
        network.has_firewall().await
    }

    /// Returns the addresses of another node's probe pod that this node's pods can use.
    async fn request_probe_pod(&self, network: &NodeNetwork, node: &str) -> Result<Vec<IpAddr>> {
        let mut addresses: Vec<IpAddr> = self.request(node, PROBE_POD_PATH, PROBE_POD_TIMEOUT).await?;
        let cluster_cidrs = network.config().cluster_cidrs();
        addresses.retain(|address| cluster_cidrs.iter().any(|pods| pods.contains(address)));
        ensure!((1..=2).contains(&addresses.len()), "it has sent invalid addresses");
        Ok(addresses)
    }

    async fn start_probe_pod(&self) -> Result<Arc<ProbePod>> {
        let mut current_pod = self.probe_pod.lock().await;
        let network = self.current_network()?;
        if let Some(pod) = current_pod.upgrade().filter(|pod| pod.is_up_to_date(&network)) {
            return Ok(pod);
        }
        let pod = Arc::new(ProbePod::start(network).await?);
        *current_pod = Arc::downgrade(&pod);
        Ok(pod)
    }

    fn current_network(&self) -> Result<Arc<NodeNetwork>> {
        self.network.borrow().clone().context("its pod network is not up")
    }

    async fn request<T: DeserializeOwned>(&self, node: &str, path: &str, limit: Duration) -> Result<T> {
        timeout(limit, self.nodes.get_report(node, path)).await.ok().context("its agent does not answer")?
    }
}

async fn serve_probe_pod(
    State(prober): State<Arc<PodPathProber>>,
) -> Result<Json<Vec<IpAddr>>, (StatusCode, String)> {
    let result = prober.start_probe_pod().await;
    let pod = result.map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, format!("{error:#}")))?;
    let addresses = pod.addresses.clone();
    sys::spawn_boxed(async move {
        sleep(PROBE_POD_LIFETIME).await;
        drop(pod);
    });
    Ok(Json(addresses))
}

fn untested(node: &str, error: &anyhow::Error) -> PodPathResult {
    PodPathResult::Untested { node: node.to_owned(), reason: format!("{error:#}") }
}
