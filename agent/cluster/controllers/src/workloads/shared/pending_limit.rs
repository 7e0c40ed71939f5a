//! Limits the pending pods of one owner. Each pod uses memory of the leader, so a mistyped `replicas: 100000` would
//! otherwise exhaust that memory, and delay all other workloads.

use api_client::ApiEvent;

use crate::cache::cluster_state::ClusterState;
use crate::cache::kind::TypedKind;
use crate::framework::write::ApiWrite;
use crate::pod;

pub(crate) const MAX_PENDING_PODS: usize = 200;

/// The pods that an owner may create in one reconcile. It may create more after some of them have started.
pub(crate) struct PendingPodBudget {
    remaining_count: usize,
    is_exceeded: bool,
}

impl PendingPodBudget {
    pub(crate) fn new<K: TypedKind>(owner: &K, cluster: &ClusterState) -> Self {
        Self {
            remaining_count: MAX_PENDING_PODS.saturating_sub(count_pending_pods(owner, cluster)),
            is_exceeded: false,
        }
    }

    /// Returns how many of the missing pods may be created.
    pub(crate) fn take(&mut self, missing_count: usize) -> usize {
        let count = missing_count.min(self.remaining_count);
        self.remaining_count -= count;
        self.is_exceeded |= count < missing_count;
        count
    }

    /// Returns a warning if the limit has kept a pod from being created.
    pub(crate) fn warning<K: TypedKind>(&self, component: &'static str, owner: &K) -> Option<ApiWrite> {
        self.is_exceeded.then(|| {
            let message = format!(
                "{MAX_PENDING_PODS} pods are pending. More pods are created only after some of these have started."
            );
            ApiWrite::RecordEvent(ApiEvent::warning(component, owner, "TooManyPendingPods", message))
        })
    }
}

pub(crate) fn count_pending_pods<K: TypedKind>(owner: &K, cluster: &ClusterState) -> usize {
    let meta = owner.meta();
    let namespace = meta.namespace.as_deref().unwrap_or_default();
    let pods = cluster.pods_of_controller(namespace, meta.uid.as_deref().unwrap_or_default());
    pods.filter(|p| pod::is_pod_active(p) && pod::pod_phase(p) == "Pending").count()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::{ReplicaSet, StatefulSet};
    use k8s_openapi::api::batch::v1::Job;
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::{Value, json};

    use super::*;
    use crate::framework::controller::Controller;
    use crate::testing::ControllerFixture;
    use crate::workloads::job::JOB_CONTROLLER;
    use crate::workloads::replica_set::REPLICA_SET_CONTROLLER;
    use crate::workloads::stateful_set::STATEFUL_SET_CONTROLLER;

    const MISTYPED_SIZE: usize = i32::MAX as usize;

    /// `size_field` is the field of the specification that sets the number of pods.
    fn fixture_with_size<K: TypedKind>(
        controller: &'static Controller,
        size_field: &str,
        size: usize,
    ) -> ControllerFixture {
        let mut fixture = ControllerFixture::new(&[controller]);
        let labels = json!({"app": "typo"});
        fixture.sim.add::<K>(json!({
            "metadata": {"name": "typo", "namespace": "default"},
            "spec": {
                size_field: size, "podManagementPolicy": "Parallel", "selector": {"matchLabels": labels},
                "template": {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "i"}]}},
            },
        }));
        fixture.reconcile_until_idle();
        fixture
    }

    fn assert_pods_are_limited<K: TypedKind>(controller: &'static Controller, size_field: &str) {
        let has_warning = |fixture: &ControllerFixture| {
            fixture.recorded_events.iter().any(|event| event.starts_with("TooManyPendingPods: "))
        };
        assert!(!has_warning(&fixture_with_size::<K>(controller, size_field, MAX_PENDING_PODS)));
        let mut fixture = fixture_with_size::<K>(controller, size_field, MISTYPED_SIZE);
        let pods = fixture.sim.all::<Pod>();
        assert_eq!(pods.len(), MAX_PENDING_PODS);
        assert!(has_warning(&fixture));
        let owner: Value = json!(fixture.sim.get::<K>("default", "typo"));
        let status = &owner["status"];
        assert_eq!(status.get("replicas").or(status.get("active")), Some(&json!(MAX_PENDING_PODS)));

        for started_pod in &pods[..3] {
            fixture.make_pod_ready(started_pod.metadata.name.as_deref().unwrap_or_default());
        }
        fixture.reconcile_until_idle();
        assert_eq!(fixture.sim.all::<Pod>().len(), MAX_PENDING_PODS + 3);

        fixture.sim.edit::<K>("default", "typo", |owner| owner["spec"][size_field] = json!(1));
        fixture.reconcile_until_idle();
        assert_eq!(fixture.sim.all::<Pod>().iter().filter(|p| pod::is_pod_active(p)).count(), 1);
    }

    #[test]
    fn replica_set_creates_more_pods_only_as_others_start() {
        assert_pods_are_limited::<ReplicaSet>(&REPLICA_SET_CONTROLLER, "replicas");
    }

    #[test]
    fn parallel_stateful_set_creates_more_pods_only_as_others_start() {
        assert_pods_are_limited::<StatefulSet>(&STATEFUL_SET_CONTROLLER, "replicas");
    }

    #[test]
    fn stateful_set_at_the_limit_replaces_a_failed_pod() {
        let mut fixture =
            fixture_with_size::<StatefulSet>(&STATEFUL_SET_CONTROLLER, "replicas", MISTYPED_SIZE);
        fixture.make_pod_ready("typo-0");
        fixture.reconcile_until_idle();
        fixture.end_pod("typo-0", "Failed");
        fixture.reconcile_until_idle();
        assert!(fixture.sim.get::<Pod>("default", "typo-0").is_some_and(|p| pod::is_pod_active(&p)));
    }

    #[test]
    fn job_creates_more_pods_only_as_others_start() {
        assert_pods_are_limited::<Job>(&JOB_CONTROLLER, "parallelism");
    }
}
