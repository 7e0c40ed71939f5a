//! Translates the faults of the leader into the checks of `/readyz`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use apiserver::{ReadinessCheck, ReadinessSource};
use problem_kinds::{FaultImpact, FaultRegistry, NodeFault};

use cluster::member_roster::MemberRoster;

pub fn api_readiness(
    registry: &FaultRegistry,
    roster: MemberRoster,
    is_kubeconfig_pending: Arc<AtomicBool>,
) -> ReadinessSource {
    let faults = registry.subscribe();
    ReadinessSource(Arc::new(move |check| {
        let is_only_node = roster.get().len() <= 1;
        faults
            .borrow()
            .iter()
            .find(|fault| failed_check(fault, is_only_node) == Some(check))
            .map(ToString::to_string)
            .or_else(|| {
                (check == ReadinessCheck::Agent && is_kubeconfig_pending.load(Ordering::Acquire))
                    .then(|| "the kubeconfig is not written yet".to_owned())
            })
    }))
}

/// Load balancers stop to use the API when `/readyz` fails, and all nodes give the leader's answer. So the leader's pods
/// count only if no other node could run them, or during its start, which takes a limited time.
fn failed_check(fault: &NodeFault, is_only_node: bool) -> Option<ReadinessCheck> {
    match fault.impact {
        FaultImpact::Api | FaultImpact::Unknown => Some(ReadinessCheck::Agent),
        FaultImpact::Writes => Some(ReadinessCheck::Store),
        FaultImpact::Pods => is_only_node.then_some(ReadinessCheck::Pods),
        FaultImpact::Starting => Some(ReadinessCheck::Pods),
        FaultImpact::Warning => None,
    }
}

#[cfg(test)]
mod tests {
    use problem_kinds::{ProblemKind, Remedy};

    use super::*;

    #[test]
    fn checks_fail_while_their_fault_exists() {
        let registry = FaultRegistry::default();
        let readiness = api_readiness(&registry, MemberRoster::new(Vec::new(), 0), Arc::default()).0;
        registry.record(NodeFault::new(
            ProblemKind::StoreQuota,
            FaultImpact::Warning,
            "nearly full",
            Remedy::new().advise("delete objects"),
        ));
        assert_eq!(readiness(ReadinessCheck::Store), None);
        registry.record(NodeFault::new(
            ProblemKind::StoreQuota,
            FaultImpact::Writes,
            "full",
            Remedy::new().advise("delete objects"),
        ));
        assert_eq!(readiness(ReadinessCheck::Store).unwrap(), "full. Delete objects.");
        assert_eq!(readiness(ReadinessCheck::Agent), None);
    }

    #[test]
    fn agent_check_fails_until_the_kubeconfig_is_written() {
        let (registry, is_pending) = (FaultRegistry::default(), Arc::new(AtomicBool::new(true)));
        let readiness = api_readiness(&registry, MemberRoster::new(Vec::new(), 0), is_pending.clone()).0;
        assert_eq!(readiness(ReadinessCheck::Agent).unwrap(), "the kubeconfig is not written yet");
        assert_eq!(readiness(ReadinessCheck::Store), None);
        is_pending.store(false, Ordering::Release);
        assert_eq!(readiness(ReadinessCheck::Agent), None);
    }

    #[test]
    fn pods_of_the_leader_count_only_without_other_nodes() {
        let fault = NodeFault::of_stopped_component("kubelet", "it has stopped");
        assert_eq!(failed_check(&fault, true), Some(ReadinessCheck::Pods));
        assert_eq!(failed_check(&fault, false), None);
    }

    #[test]
    fn starting_leader_is_not_ready() {
        let fault = NodeFault::with_log_remedy(
            ProblemKind::ServicesBehind,
            FaultImpact::Starting,
            "they do not work yet",
        );
        assert_eq!(failed_check(&fault, false), Some(ReadinessCheck::Pods));
    }
}
