//! The one source of a node's health. `kube-config info`, `check` and `healthy`, `/readyz` and the status pages show what
//! it finds.
//!
//! ```text
//!     store, network, components ──▶ FaultRegistry ──▶ /readyz
//!                                         ▼
//!                                   own faults ──▶ MachineReport ──▶ status pages of all nodes
//!                                         ▼              ▼ of the leader
//!     requests to the API ─────────▶ all faults ◀────────┘
//!                                         ▼
//!                                   info, check, healthy
//! ```

mod api_probe;

use std::sync::Arc;
use std::time::Duration;

use bramble_control_plane::health::membership_loss::MembershipStatus;
use bramble_control_plane::peers::node_client::NodeClient;
use cluster::raft_status::RaftStatus;
use problem_finder::MachineReportSource;
use problem_kinds::{FaultImpact, FaultRegistry, NodeFault, ProblemKind, Remedy};
use tokio::sync::watch;
use tokio::time::timeout;

use node_address::missing_address_fault;
use pod_network::NodePodNetwork;

/// How long the leader may take to answer.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Finds the faults that a node knows without asking another one. It is cheap to clone.
#[derive(Clone)]
pub struct OwnFaults {
    pub registry: FaultRegistry,
    pub membership: MembershipStatus,
    pub pod_network: NodePodNetwork,
}

impl OwnFaults {
    pub fn list(&self) -> Vec<NodeFault> {
        let mut faults: Vec<NodeFault> = self.membership.get().map(NodeFault::from).into_iter().collect();
        faults.extend_from_slice(&self.registry.subscribe().borrow());
        if let Some(network) = self.pod_network.current_network() {
            faults.extend(missing_address_fault(network.config().node_ip));
        } else if !faults.iter().any(prevents_pod_network) {
            let message = "the pod network is not up yet";
            faults.push(NodeFault::with_log_remedy(ProblemKind::Starting, FaultImpact::Starting, message));
        }
        if let Some(problem) = self.pod_network.policy_problem() {
            let message = format!("network policies do not protect all pods of this node: {problem}");
            faults.push(NodeFault::with_log_remedy(
                ProblemKind::NetworkPolicy,
                FaultImpact::Warning,
                message,
            ));
        }
        faults
    }
}

/// Finds all faults that affect a node, including those of the leader.
pub struct NodeHealthCheck {
    pub node_name: String,
    pub own_faults: OwnFaults,
    pub client: NodeClient,
    pub raft_status: watch::Receiver<RaftStatus>,
    pub machine_reports: Arc<dyn MachineReportSource>,
}

impl NodeHealthCheck {
    /// Returns the faults with the state of Raft in which they were found.
    pub async fn run(&self) -> (RaftStatus, Vec<NodeFault>) {
        let mut raft_status = self.raft_status.clone();
        let leader = raft_status.borrow().leader.clone();
        let remote_faults = match &leader {
            Some(name) => tokio::select! {
                faults = self.ask_leader(name) => faults,
                // A failed leader would never answer.
                _ = raft_status.wait_for(|status| status.leader != leader) => {
                    let message = "the leader has just changed";
                    let remedy = Remedy::new().advise("Try again in a moment.");
                    vec![NodeFault::new(ProblemKind::ApiUnreachable, FaultImpact::Starting, message, remedy)]
                }
            },
            None => Vec::new(),
        };
        let raft_status = raft_status.borrow().clone();
        let mut faults = self.own_faults.list();
        if raft_status.leader.is_none() {
            faults.push(agent_socket::no_leader_fault(&self.node_name, &raft_status.voters));
        } else {
            add_new_faults(&mut faults, remote_faults);
        }
        (raft_status, faults)
    }

    async fn ask_leader(&self, leader: &str) -> Vec<NodeFault> {
        let leader_faults = async {
            if leader == self.node_name {
                return Vec::new();
            }
            // If the leader sends no report, `/readyz` still says whether something has stopped.
            let report = timeout(LEADER_TIMEOUT, self.machine_reports.fetch_report(leader)).await;
            let faults = report.ok().flatten().map(|report| report.faults).unwrap_or_default();
            faults.into_iter().filter_map(|fault| as_cluster_fault(leader, fault)).collect()
        };
        let probe = api_probe::probe_api(self.client.clone(), self.node_name.clone(), LEADER_TIMEOUT);
        let (mut faults, probe_faults) = tokio::join!(leader_faults, probe);
        faults.extend(probe_faults);
        faults
    }
}

/// Returns a fault of the leader if it affects the other nodes.
fn as_cluster_fault(leader: &str, mut fault: NodeFault) -> Option<NodeFault> {
    fault.message = format!("on the leader {leader}, {}", fault.message);
    let remedy = fault.remedy().on_node(leader);
    (stops_api_or_writes(&fault) || fault.is(ProblemKind::StoreQuota)).then(|| fault.with_remedy(remedy))
}

fn prevents_pod_network(fault: &NodeFault) -> bool {
    fault.is(ProblemKind::RangeOverlap) && !fault.is_warning()
}

fn stops_api_or_writes(fault: &NodeFault) -> bool {
    matches!(fault.impact, FaultImpact::Api | FaultImpact::Writes | FaultImpact::Unknown)
}

/// Adds the faults that say something new. A failed probe of the API is left out if its cause is known.
fn add_new_faults(faults: &mut Vec<NodeFault>, new_faults: Vec<NodeFault>) {
    for fault in new_faults {
        let is_repeated = faults.iter().any(|known| known.name == fault.name && known.impact == fault.impact);
        let is_explained = match ProblemKind::from_reason(&fault.name) {
            Some(ProblemKind::ApiNotReady) => faults.iter().any(stops_api_or_writes),
            Some(ProblemKind::OwnNodeNotReady) => {
                faults.iter().any(|known| known.is(ProblemKind::NodeDeleted) || prevents_pod_network(known))
            }
            _ => false,
        };
        if !is_repeated && !is_explained {
            faults.push(fault);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fault(kind: ProblemKind, impact: FaultImpact) -> NodeFault {
        NodeFault::new(kind, impact, "it failed", Remedy::new().advise("repair it"))
    }

    #[test]
    fn only_faults_of_the_api_and_the_store_affect_other_nodes() {
        let message = |kind, impact| as_cluster_fault("a", fault(kind, impact)).map(|fault| fault.message);
        assert_eq!(
            message(ProblemKind::DiskFull, FaultImpact::Writes).unwrap(),
            "on the leader a, it failed"
        );
        assert!(message(ProblemKind::StoreQuota, FaultImpact::Warning).is_some());
        assert_eq!(message(ProblemKind::PodNetwork, FaultImpact::Pods), None);
        assert_eq!(message(ProblemKind::NetworkPolicy, FaultImpact::Warning), None);
    }

    #[test]
    fn deleted_node_is_not_also_reported_as_starting() {
        let mut faults = vec![fault(ProblemKind::NodeDeleted, FaultImpact::Pods)];
        add_new_faults(&mut faults, vec![fault(ProblemKind::OwnNodeNotReady, FaultImpact::Starting)]);
        assert_eq!(faults.len(), 1);
    }

    #[test]
    fn failed_readyz_is_only_shown_without_a_known_cause() {
        let readyz = || fault(ProblemKind::ApiNotReady, FaultImpact::Api);
        let mut faults = vec![fault(ProblemKind::DiskFull, FaultImpact::Writes)];
        add_new_faults(&mut faults, vec![fault(ProblemKind::DiskFull, FaultImpact::Writes), readyz()]);
        assert_eq!(faults.len(), 1);
        let mut faults = vec![fault(ProblemKind::PodNetwork, FaultImpact::Pods)];
        add_new_faults(&mut faults, vec![readyz()]);
        assert_eq!(faults.len(), 2);
    }
}
