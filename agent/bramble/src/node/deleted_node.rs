//! Reacts when a user deletes the Node object of this node while it runs.

use std::sync::Arc;

use bramble_control_plane::leader::transfer::LeadershipTransfer;
use ipnet::Ipv4Net;
use kubelet::NodeRegistration;
use problem_kinds::{FaultImpact, FaultRegistry, NodeFault, ProblemKind, Remedy};
use tokio::sync::{Notify, watch};

use pod_network::NodePodNetwork;

pub async fn follow_node_deletion(
    mut registration: watch::Receiver<NodeRegistration>,
    faults: FaultRegistry,
    leadership_transfer: LeadershipTransfer,
) {
    while registration.changed().await.is_ok() {
        let is_deleted = *registration.borrow_and_update() == NodeRegistration::Deleted;
        faults.set(ProblemKind::NodeDeleted, is_deleted.then(node_deleted_fault));
        // The other nodes have removed their routes to this node's pod range, so it may not reach webhooks as the leader.
        if is_deleted && let Err(error) = leadership_transfer.run().await {
            tracing::warn!(%error, "cannot transfer leadership of deleted node");
        }
    }
}

/// A Node that is registered again can get another pod range. Static pods have started with addresses from the saved
/// range by then, and only a new kubelet attaches them again. `node_changes` notifies after the new range was saved.
pub async fn request_restart_for_new_pod_range(
    saved_range: Ipv4Net,
    pod_network: NodePodNetwork,
    mut node_changes: watch::Receiver<()>,
    restart_request: Arc<Notify>,
) {
    while node_changes.changed().await.is_ok() {
        if pod_network.current_network().is_some_and(|network| network.config().pod_cidr != saved_range) {
            return restart_request.notify_one();
        }
    }
}

fn node_deleted_fault() -> NodeFault {
    NodeFault::new(
        ProblemKind::NodeDeleted,
        FaultImpact::Pods,
        "the Node object of this node was deleted",
        Remedy::new().run("To use the node again, restart its agent", "systemctl restart bramble").run(
            "Only if you want to remove the node, take it out of the cluster",
            "kube-config disable-node",
        ),
    )
}
