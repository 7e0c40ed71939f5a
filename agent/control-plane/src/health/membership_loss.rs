//! Why the cluster no longer accepts this node, for the log and `kube-config info`.

use std::sync::Arc;

use problem_kinds::{FaultImpact, NodeFault, OwnerInput, ProblemKind, Remedy, RemedyCommand};
use tokio::sync::watch;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipLoss {
    Removed,
    /// The cluster was restored from a backup that does not contain this node. The certificate of such a node is no
    /// reason to accept it: it may have been revoked after the backup was made.
    NotInBackup,
}

impl From<MembershipLoss> for NodeFault {
    fn from(loss: MembershipLoss) -> Self {
        let message = match loss {
            MembershipLoss::Removed => {
                "the cluster removed this node: its Node object was deleted while it was offline, or another node joined with its name"
            }
            MembershipLoss::NotInBackup => {
                "the cluster was restored from a backup that does not contain this node"
            }
        };
        let remedy = Remedy::new()
            .run(
                "To join again, first leave the cluster, which keeps the volumes",
                "kube-config disable-node --force",
            )
            .then_run(
                "Then join with the address of another node",
                RemedyCommand::new("kube-config enable-worker").input(OwnerInput::NodeAddress),
            );
        Self::new(ProblemKind::MembershipLost, FaultImpact::Api, message, remedy)
    }
}

/// Whether the cluster accepts this node, as far as the node knows. It is cheap to clone.
#[derive(Clone, Default)]
pub struct MembershipStatus(Arc<watch::Sender<Option<MembershipLoss>>>);

impl MembershipStatus {
    pub fn get(&self) -> Option<MembershipLoss> {
        *self.0.borrow()
    }

    /// Records the response of a leader, and logs a new loss.
    pub fn record(&self, loss: Option<MembershipLoss>) {
        let is_changed = self.0.send_if_modified(|current| std::mem::replace(current, loss) != loss);
        if let Some(loss) = loss.filter(|_| is_changed) {
            tracing::error!("{}", NodeFault::from(loss));
        }
    }
}
