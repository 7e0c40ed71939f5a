//! Finds the nodes that do not answer while the cluster has no leader. EndpointSlices cannot change then, so the service
//! proxy and the ingress would keep sending clients to the pods of a lost node.
//!
//! A check is a TCP connection to the kubelet's port. A refusal is an answer, too: the kernel sends it while the agent
//! restarts and the pods run. With a leader, only nodes that are already unreachable are checked.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use cluster::raft_status::RaftStatus;
use futures::future::join_all;
use ipnet::IpNet;
use network::{NodeNetwork, PeerNode};
use pod_network::MonitoredNode;
use resources::rules::pod_gateways::ipv4_pod_gateway;
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// The time between the starts of two checks of a node.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Extends the interval in large clusters, where all nodes check each other.
const MIN_CHECK_INTERVAL_PER_NODE: Duration = Duration::from_millis(50);
/// The interval for nodes that the leader knows to be lost. They can stay off for weeks.
const NOT_READY_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The kernel repeats a lost packet after one second.
const CHECK_TIMEOUT: Duration = Duration::from_millis(1500);
/// A node is unreachable after this many checks in a row without an answer. Fewer could be a pause of its Wi-Fi.
const MAX_FAILED_CHECKS: u32 = 3;

/// Where a node answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerAnswer {
    Nowhere,
    /// The node has booted and has no routes to other pods yet, or its firewall drops the check from the pod network.
    AtNodeAddress,
    InPodNetwork,
}

#[derive(Clone, Copy, Debug, Default)]
struct CheckHistory {
    /// The checks that the node has failed in a row.
    failed_checks: u32,
    /// Whether the node answered only at its own address when it was last reachable.
    has_firewall: bool,
}

impl CheckHistory {
    fn is_unreachable(self) -> bool {
        self.failed_checks >= MAX_FAILED_CHECKS
    }

    fn record_answer(&mut self, answer: PeerAnswer, has_leader: bool) {
        match answer {
            PeerAnswer::Nowhere => self.failed_checks = self.failed_checks.saturating_add(1),
            // A node that has booted starts neither its routes nor its pods without the API.
            PeerAnswer::AtNodeAddress if self.is_unreachable() && !self.has_firewall && !has_leader => {}
            _ => *self = Self { failed_checks: 0, has_firewall: answer == PeerAnswer::AtNodeAddress },
        }
    }
}

/// The nodes that are checked, by name.
#[derive(Debug, Default)]
struct NodeChecks(BTreeMap<String, CheckHistory>);

impl NodeChecks {
    /// Returns the nodes to check, and forgets all others. Unreachable nodes stay when a leader is elected, because it needs
    /// some seconds to remove their endpoints.
    fn select_nodes(&mut self, nodes: &[MonitoredNode], has_leader: bool) -> Vec<MonitoredNode> {
        let with_history = |node: &MonitoredNode| {
            let history = self.0.get(&node.peer.name).copied().unwrap_or_default();
            (!has_leader || history.is_unreachable()).then(|| (node.peer.name.clone(), history))
        };
        self.0 = nodes.iter().filter_map(with_history).collect();
        nodes.iter().filter(|node| self.0.contains_key(&node.peer.name)).cloned().collect()
    }

    fn record_answer(&mut self, node: &str, answer: PeerAnswer, has_leader: bool) {
        let Some(history) = self.0.get_mut(node) else { return };
        let was_unreachable = history.is_unreachable();
        history.record_answer(answer, has_leader);
        match (was_unreachable, history.is_unreachable()) {
            (false, true) => tracing::warn!(%node, "avoiding endpoints of a node that does not answer"),
            (true, false) => tracing::info!(%node, "using endpoints of a node that answers again"),
            _ => {}
        }
    }

    fn unreachable_networks(&self, nodes: &[MonitoredNode]) -> BTreeSet<IpNet> {
        let is_unreachable = |peer: &&PeerNode| self.0.get(&peer.name).is_some_and(|h| h.is_unreachable());
        nodes.iter().map(|node| &node.peer).filter(is_unreachable).flat_map(endpoint_networks).collect()
    }
}

/// The networks of a node's pods, and the addresses that pods with `hostNetwork` have there.
fn endpoint_networks(peer: &PeerNode) -> Vec<IpNet> {
    let mut networks = vec![peer.pod_cidr.into(), peer.address.into()];
    if let Some(ipv6) = &peer.ipv6 {
        networks.push(ipv6.pod_cidr.into());
        networks.extend(ipv6.node_addresses.iter().map(|address| IpNet::from(IpAddr::V6(*address))));
    }
    networks
}

/// The time until the next check of these nodes. `None` if there are none.
fn check_interval(nodes: &[MonitoredNode], has_leader: bool) -> Option<Duration> {
    if nodes.is_empty() {
        None
    } else if has_leader && nodes.iter().all(|node| !node.is_ready) {
        Some(NOT_READY_CHECK_INTERVAL)
    } else {
        Some(CHECK_INTERVAL.max(MIN_CHECK_INTERVAL_PER_NODE * nodes.len() as u32))
    }
}

/// Publishes the addresses and pod networks of the nodes that do not answer, whenever they change.
pub async fn publish_unreachable_networks<F: Future<Output = PeerAnswer>>(
    check_node: impl Fn(PeerNode) -> F,
    mut other_nodes: watch::Receiver<Vec<MonitoredNode>>,
    mut raft_status: watch::Receiver<RaftStatus>,
    networks: watch::Sender<BTreeSet<IpNet>>,
) {
    let mut checks = NodeChecks::default();
    loop {
        let has_leader = raft_status.borrow().leader.is_some();
        let nodes = checks.select_nodes(&other_nodes.borrow_and_update(), has_leader);
        let next_check = check_interval(&nodes, has_leader).map(|interval| Instant::now() + interval);
        let answers = join_all(nodes.iter().map(|node| check_node(node.peer.clone()))).await;
        for (node, answer) in nodes.iter().zip(answers) {
            checks.record_answer(&node.peer.name, answer, has_leader);
        }
        let new_networks = checks.unreachable_networks(&nodes);
        networks.send_if_modified(|current| std::mem::replace(current, new_networks) != *current);
        let wait_for_leader_change =
            async { raft_status.wait_for(|status| status.leader.is_some() != has_leader).await.is_ok() };
        tokio::select! {
            () = sys::sleep_until_deadline(next_check) => {}
            Ok(()) = other_nodes.changed() => {}
            is_running = wait_for_leader_change => if !is_running { return },
        }
    }
}

/// Connects to a port of a node at its own address, and between the gateways of the pods. The second connection takes the
/// routes or the tunnel of the pods, in both directions.
pub async fn check_node(network: Option<Arc<NodeNetwork>>, peer: PeerNode, port: u16) -> PeerAnswer {
    let connect_gateways = async {
        let own_gateway: Ipv4Addr = network.ok_or(io::ErrorKind::NetworkDown)?.config().pod_gateway();
        let socket = TcpSocket::new_v4()?;
        socket.bind((own_gateway, 0).into())?;
        socket.connect((ipv4_pod_gateway(peer.pod_cidr), port).into()).await
    };
    match tokio::join!(is_answered(connect_gateways), is_answered(TcpStream::connect((peer.address, port)))) {
        (true, _) => PeerAnswer::InPodNetwork,
        (false, true) => PeerAnswer::AtNodeAddress,
        (false, false) => PeerAnswer::Nowhere,
    }
}

async fn is_answered(connect: impl Future<Output = io::Result<TcpStream>>) -> bool {
    match timeout(CHECK_TIMEOUT, connect).await {
        Ok(Ok(_)) => true,
        Ok(Err(error)) => error.kind() == io::ErrorKind::ConnectionRefused,
        Err(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::PeerAnswer::{AtNodeAddress, InPodNetwork, Nowhere};
    use super::*;
    use tokio::time::sleep;

    fn test_node(is_ready: bool) -> MonitoredNode {
        let (address, pod_cidr) = ("192.168.1.8".parse().unwrap(), "10.1.1.0/24".parse().unwrap());
        let peer = PeerNode { name: "node2".to_owned(), address, pod_cidr, ipv6: None, wireguard_key: None };
        MonitoredNode { peer, is_ready }
    }

    fn history_without_leader(answers: &[PeerAnswer]) -> CheckHistory {
        let mut history = CheckHistory::default();
        answers.iter().for_each(|answer| history.record_answer(*answer, false));
        history
    }

    #[test]
    fn node_is_unreachable_after_several_failed_checks_in_a_row() {
        let is_unreachable = |answers| history_without_leader(answers).is_unreachable();
        assert!(!is_unreachable(&[Nowhere, Nowhere, InPodNetwork, Nowhere, Nowhere, AtNodeAddress, Nowhere]));
        assert!(is_unreachable(&[Nowhere, Nowhere, Nowhere]));
        assert!(!is_unreachable(&[Nowhere, Nowhere, Nowhere, InPodNetwork]));
    }

    #[test]
    fn rebooted_node_is_unreachable_until_it_can_run_pods() {
        let mut history = history_without_leader(&[Nowhere, Nowhere, Nowhere, AtNodeAddress, AtNodeAddress]);
        assert!(history.is_unreachable());
        history.record_answer(AtNodeAddress, true);
        assert!(!history.is_unreachable());
        let with_firewall =
            history_without_leader(&[AtNodeAddress, Nowhere, Nowhere, Nowhere, AtNodeAddress]);
        assert!(!with_firewall.is_unreachable());
    }

    #[tokio::test(start_paused = true)]
    async fn leader_ends_the_checks_of_all_but_unreachable_nodes() {
        let status =
            |leader: Option<&str>| RaftStatus { leader: leader.map(Into::into), ..RaftStatus::default() };
        let (answer, check_count) = (watch::Sender::new(Nowhere), watch::Sender::new(0));
        let (current_answer, counter) = (answer.subscribe(), check_count.clone());
        let check_node = move |_| {
            counter.send_modify(|count| *count += 1);
            std::future::ready(*current_answer.borrow())
        };
        let (nodes, raft_status) =
            (watch::Sender::new(vec![test_node(true)]), watch::Sender::new(status(Some("node2"))));
        let (sender, networks) = watch::channel(BTreeSet::new());
        tokio::spawn(publish_unreachable_networks(
            check_node,
            nodes.subscribe(),
            raft_status.subscribe(),
            sender,
        ));
        let count_checks = async |milliseconds| {
            sleep(Duration::from_millis(milliseconds)).await;
            check_count.send_replace(0)
        };
        assert_eq!(count_checks(3_600_000).await, 0);

        raft_status.send_replace(status(None));
        assert_eq!(count_checks(2500).await, 3);
        let lost_networks = BTreeSet::from(["10.1.1.0/24", "192.168.1.8/32"].map(|n| n.parse().unwrap()));
        assert_eq!(*networks.borrow(), lost_networks);
        raft_status.send_replace(status(Some("node3")));
        assert_eq!(count_checks(9500).await, 10);
        nodes.send_replace(vec![test_node(false)]);
        assert_eq!(count_checks(100_000).await, 2);
        assert_eq!(*networks.borrow(), lost_networks);

        answer.send_replace(InPodNetwork);
        nodes.send_replace(vec![test_node(true)]);
        assert_eq!(count_checks(1).await, 1);
        assert!(networks.borrow().is_empty());
        assert_eq!(count_checks(3_600_000).await, 0);
    }

    #[tokio::test]
    async fn node_without_an_agent_answers() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        drop(listener);
        let peer = PeerNode { address: address.ip(), ..test_node(true).peer };
        assert_eq!(check_node(None, peer, address.port()).await, AtNodeAddress);
    }
}
