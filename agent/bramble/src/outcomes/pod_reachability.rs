//! Reports the ready nodes whose pods cannot be reached from this node. Each round connects to the pod gateway of one node.
//! A firewall can drop only that connection, so probe pods confirm a failure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_socket::PodPathResult;
use machine_monitor::{
    ObjectFault, ObjectFaultRegistry, PhysicalTask, ProblemKind, Remedy, scale_problem_delay,
};
use network::PeerNode;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::networking::pod_network::NodePodNetwork;
use crate::networking::pod_paths::PodPathProber;
use crate::networking::unreachable_nodes::{MonitoredNode, NodeAnswer, check_node};

const ROUND_INTERVAL: Duration = Duration::from_secs(30);
/// A node that has lost its power is no longer ready after this time. Tests do not shorten it, as they do not shorten
/// the grace period of nodes.
const SILENT_NODE_DELAY: Duration = Duration::from_secs(90);
const FAULT_DELAY: Duration = Duration::from_secs(75);
/// Probe pods are expensive, and a firewall would otherwise cause them in each round.
const FIREWALL_PAUSE: Duration = Duration::from_secs(3600);

pub struct PodReachability {
    pub node_name: String,
    pub network: NodePodNetwork,
    pub prober: Arc<PodPathProber>,
    pub other_nodes: watch::Receiver<Vec<MonitoredNode>>,
    pub raft_status: watch::Receiver<cluster::raft_status::RaftStatus>,
    pub kubelet_port: u16,
}

/// The result of the last check of a node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PeerState {
    Reachable,
    /// Only the probe pods got through, at this time.
    BehindFirewall(Instant),
    /// Nothing could be tested since this time.
    Silent(Instant),
    Unreachable,
}

impl PodReachability {
    /// Runs until the future is dropped.
    pub async fn run(self, registry: ObjectFaultRegistry) {
        let reporter = registry.add_reporter(FAULT_DELAY).judging(&[ProblemKind::PodsUnreachable]);
        let mut states = BTreeMap::<String, PeerState>::new();
        for round in 0_usize.. {
            tokio::time::sleep(scale_problem_delay(ROUND_INTERVAL)).await;
            // Without a leader, lost nodes stay ready.
            if self.raft_status.borrow().leader.is_none() {
                states.clear();
                continue;
            }
            let mut nodes = self.other_nodes.borrow().clone();
            nodes.retain(|node| node.is_ready);
            let (earlier_states, mut unreachable) = (std::mem::take(&mut states), Vec::new());
            for (index, MonitoredNode { peer, .. }) in nodes.iter().enumerate() {
                let state = match earlier_states.get(&peer.name).copied() {
                    Some(state @ PeerState::Reachable) if index != round % nodes.len() => state,
                    Some(state @ PeerState::BehindFirewall(time)) if time.elapsed() < FIREWALL_PAUSE => state,
                    earlier => self.check_peer(peer, earlier).await,
                };
                if state == PeerState::Unreachable {
                    unreachable.push(peer.name.as_str());
                }
                states.insert(peer.name.clone(), state);
            }
            reporter.set(self.describe_fault(&unreachable));
        }
    }

    async fn check_peer(&self, peer: &PeerNode, earlier: Option<PeerState>) -> PeerState {
        let answer = check_node(self.network.current_network(), peer.clone(), self.kubelet_port).await;
        match (answer, earlier) {
            (NodeAnswer::InPodNetwork, _) => PeerState::Reachable,
            // A node that boots answers before it has its routes.
            (_, None | Some(PeerState::Reachable)) => PeerState::Silent(Instant::now()),
            (NodeAnswer::Nowhere, Some(PeerState::BehindFirewall(_))) => PeerState::Silent(Instant::now()),
            (NodeAnswer::Nowhere, Some(state @ PeerState::Silent(since)))
                if since.elapsed() < SILENT_NODE_DELAY =>
            {
                state
            }
            (NodeAnswer::Nowhere, _) => PeerState::Unreachable,
            (NodeAnswer::AtNodeAddress, Some(earlier)) => {
                match self.prober.probe_node(&peer.name).await.unwrap_or_default().first() {
                    Some(PodPathResult::Probed(probe)) if probe.largest_packet.is_some() => {
                        let answer =
                            check_node(self.network.current_network(), peer.clone(), self.kubelet_port);
                        match answer.await {
                            NodeAnswer::InPodNetwork => PeerState::Reachable,
                            _ => PeerState::BehindFirewall(Instant::now()),
                        }
                    }
                    None | Some(PodPathResult::Untested { .. }) => earlier,
                    Some(_) => PeerState::Unreachable,
                }
            }
        }
    }

    /// The fault belongs to the cluster, because both ends of a path report it, and neither knows which end is broken.
    fn describe_fault(&self, unreachable: &[&str]) -> Option<ObjectFault> {
        let remedy = Remedy::new()
            .advise("`kube-config check` tests each path, and names the port or route that the path needs")
            .physical(
                "Check the firewalls of these nodes, and the network between the nodes",
                PhysicalTask::CheckNetwork,
            )
            .on_node(unreachable.first()?);
        let explanation = format!(
            "The pods of {} cannot reach the pods of {}, although the nodes are ready.",
            self.node_name,
            unreachable.join(", ")
        );
        Some(
            ObjectFault::of_cluster(ProblemKind::PodsUnreachable)
                .with_explanation(explanation)
                .with_remedy(remedy),
        )
    }
}
