//! Reports the ready nodes whose pods cannot be reached from this node. A check connects to the pod gateway of a node.
//! Probe pods confirm a failure. They also test the paths after a new firewall, and if only large packets get lost.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use agent_socket::{PodPathProbe, PodPathResult};
use network::PeerNode;
use problem_kinds::{ObjectFault, PhysicalTask, ProblemKind, Remedy};
use resources::rules::pod_gateways::ipv4_pod_gateway;
use tokio::time::Instant;

use crate::pod_paths::PodPathProber;
use crate::unreachable_nodes::{PeerAnswer, check_node};

/// A node that has lost its power is no longer ready after this time. Tests do not shorten it, as they do not shorten
/// the grace period of nodes.
const SILENT_NODE_DELAY: Duration = Duration::from_secs(90);
/// Probe pods are expensive, and a firewall would otherwise cause them in each round.
const FIREWALL_PAUSE: Duration = Duration::from_secs(3600);
const MAX_DESCRIBED_PATHS: usize = 4;
const DISCARD_PORT: u16 = 9;
const IP_AND_UDP_HEADER_LEN: usize = 28;
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of the last check of a node.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum PeerState {
    Reachable,
    /// Only the probe pods got through, at this time.
    BehindFirewall(Instant),
    /// Nothing could be tested since this time.
    Silent(Instant),
    /// The kubelet's port does not answer. The node may still forward the packets of pods.
    Unanswering,
    /// This node has no route or no key for the other node.
    Unreachable,
    /// Probe pods have lost all packets, or the large packets.
    LosesPackets(PodPathProbe),
}

impl PeerState {
    pub(crate) fn is_due(&self, has_turn: bool) -> bool {
        match self {
            Self::Reachable => has_turn,
            Self::BehindFirewall(time) => time.elapsed() >= FIREWALL_PAUSE,
            _ => true,
        }
    }
}

impl PodPathProber {
    pub(crate) async fn check_peer(
        &self,
        peer: &PeerNode,
        earlier: Option<PeerState>,
        is_in_doubt: bool,
    ) -> PeerState {
        match (self.connect_to(peer).await, earlier) {
            (PeerAnswer::InPodNetwork, Some(earlier @ PeerState::LosesPackets(_))) => {
                self.probe_peer(peer).await.unwrap_or(earlier)
            }
            (PeerAnswer::InPodNetwork, _) if is_in_doubt || self.loses_large_packets(peer).await => {
                self.probe_peer(peer).await.unwrap_or(PeerState::Reachable)
            }
            (PeerAnswer::InPodNetwork, _) => PeerState::Reachable,
            // A node that boots answers before it has its routes.
            (_, None | Some(PeerState::Reachable)) => PeerState::Silent(Instant::now()),
            (PeerAnswer::Nowhere, Some(PeerState::BehindFirewall(_))) => PeerState::Silent(Instant::now()),
            (PeerAnswer::Nowhere, Some(state @ PeerState::Silent(since)))
                if since.elapsed() < SILENT_NODE_DELAY =>
            {
                state
            }
            (PeerAnswer::Nowhere, _) => PeerState::Unanswering,
            (PeerAnswer::AtNodeAddress, Some(earlier)) => match self.probe_peer(peer).await {
                Some(PeerState::Reachable)
                    if !matches!(self.connect_to(peer).await, PeerAnswer::InPodNetwork) =>
                {
                    PeerState::BehindFirewall(Instant::now())
                }
                state => state.unwrap_or(earlier),
            },
        }
    }

    async fn connect_to(&self, peer: &PeerNode) -> PeerAnswer {
        let network = self.network.borrow().clone();
        check_node(network, peer.clone(), self.nodes.kubelet_port).await
    }

    /// Returns `None` if the probe pods could not test the path.
    async fn probe_peer(&self, peer: &PeerNode) -> Option<PeerState> {
        match self.probe_node(&peer.name).await.ok()?.into_iter().next()? {
            PodPathResult::Probed(probe) if probe.largest_packet >= Some(probe.pod_mtu) => {
                Some(PeerState::Reachable)
            }
            PodPathResult::Probed(probe) => Some(PeerState::LosesPackets(probe)),
            PodPathResult::Untested { .. } => None,
            PodPathResult::NoRoute | PodPathResult::NoKey => Some(PeerState::Unreachable),
        }
    }

    /// The kernel of the other node refuses each datagram that arrives at a closed port.
    async fn loses_large_packets(&self, peer: &PeerNode) -> bool {
        let Some(network) = self.network.borrow().clone() else { return false };
        let (source, target) = (network.config().pod_gateway(), ipv4_pod_gateway(peer.pod_cidr));
        let large = (network.pod_mtu() as usize).saturating_sub(IP_AND_UDP_HEADER_LEN);
        let arrives = move |length| {
            exchange_datagram(source, target, length)
                .is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
        };
        sys::run_blocking(move || !arrives(large) && arrives(1) && !arrives(large)).await
    }
}

fn exchange_datagram(source: Ipv4Addr, target: Ipv4Addr, length: usize) -> io::Result<usize> {
    let socket = UdpSocket::bind((source, 0))?;
    socket.set_read_timeout(Some(REFUSAL_TIMEOUT))?;
    socket.connect((target, DISCARD_PORT))?;
    socket.send(&vec![0; length])?;
    socket.recv(&mut [0])
}

/// The fault belongs to the cluster, because both ends of a path report it, and neither knows which end is broken.
pub(crate) fn describe_fault(
    node: &str,
    port: u16,
    states: &BTreeMap<String, PeerState>,
) -> Option<ObjectFault> {
    let paths = states.iter().filter_map(|(peer, state)| describe_path(node, peer, port, state));
    let (facts, steps): (Vec<_>, Vec<_>) = paths.take(MAX_DESCRIBED_PATHS).unzip();
    let check = Remedy::new().inspect("Test each path", "kube-config check").on_node(node);
    (!facts.is_empty()).then(|| {
        ObjectFault::of_cluster(ProblemKind::PodsUnreachable)
            .with_explanation(facts.join(" "))
            .with_remedy(steps.into_iter().fold(check, Remedy::followed_by))
    })
}

/// Both ends of a path use the same words where they can, so that the list of problems has them once.
fn describe_path(node: &str, peer: &str, port: u16, state: &PeerState) -> Option<(String, Remedy)> {
    let ends = format!("{} and {}", node.min(peer), node.max(peer));
    let loss = format!("Packets between the pods of {ends} get lost, although the nodes are ready.");
    let mut remedy = Remedy::new();
    let (fact, step) = match state {
        PeerState::Reachable | PeerState::BehindFirewall(_) | PeerState::Silent(_) => return None,
        PeerState::Unanswering => (
            format!(
                "Connections from {node} to port {port} of {peer} get no answer, although the nodes are ready. \
                 The logs, sites and pods of {peer} may be unreachable."
            ),
            format!(
                "If {peer} has a firewall, let it accept the other nodes, the interfaces `bram*` and the ports of your sites. \
                 Otherwise check the routes, the VPNs and the network between {ends}"
            ),
        ),
        PeerState::LosesPackets(PodPathProbe { largest_packet: Some(size), pod_mtu, .. }) => {
            remedy = remedy.inspect(format!("See the MTU of {peer}"), "ip link");
            (
                format!(
                    "Large packets between the pods of {ends} get lost. The path carries about {size} bytes, but the MTU of the pods is {pod_mtu}."
                ),
                format!(
                    "Give the interfaces of {ends} the MTU of all other nodes, which the switches and VPNs between them have to carry"
                ),
            )
        }
        PeerState::LosesPackets(probe) if !probe.firewall_nodes.is_empty() => {
            let nodes = probe.firewall_nodes.join(" and ");
            (
                format!("{loss} A firewall is active on {nodes}."),
                format!(
                    "Let the firewall on {nodes} forward the packets of the interfaces `bram*`. If it already does, check the network between {ends}"
                ),
            )
        }
        PeerState::LosesPackets(_) | PeerState::Unreachable => (
            loss,
            format!("Check the routes, VPNs and packet filters of {ends}, and the network between them"),
        ),
    };
    Some((fact, remedy.physical(step, PhysicalTask::CheckNetwork).on_node(peer)))
}
