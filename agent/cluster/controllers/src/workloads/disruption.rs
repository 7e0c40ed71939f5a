//! The disruption controller: computes how many pods of each PodDisruptionBudget may be evicted now.

mod budget_status;
mod owner_scale;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_client::{ApiClient, ApiEvent};
use futures::future::BoxFuture;
use k8s_openapi::{
    api::{
        core::v1::{Pod, PodCondition},
        policy::v1::PodDisruptionBudget,
    },
    apimachinery::pkg::apis::meta::v1::Time,
};
use kube_core::ResourceExt;
use resources::DISRUPTION_TARGET;

use crate::cache::kind::{Object, TypedKind};
use crate::framework::controller::{Controller, ObjectChange, ObjectName, Watch, WatchAll, names_of};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileAction, ReconcileOutcome, TargetObject};
use crate::framework::write_error::ApiWriteError;
use crate::workloads::shared::ownership::count_to_i32;
use crate::{pod, selector};
use budget_status::{ObservedBudget, has_sync_failed, is_relative_to_scale};
use owner_scale::{OwnerScales, sum_scales};

/// No watch reports that the scale of a custom resource has become readable, so a failed read is repeated this often.
const SCALE_RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// If an eviction has not led to a deletion after this time, it has failed. Upstream uses the same time.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) static DISRUPTION_CONTROLLER: Controller = Controller {
    name: "disruption-controller",
    reconcile: reconcile_disruption_budget,
    kind: Some(PodDisruptionBudget::KIND),
    owns: &[],
    watches: &[&Watch(budgets_of_pod), &WatchAll(budgets_of_owner)],
};

/// Removes the condition `DisruptionTarget` from pods that were not deleted. Keys contain the pod's name.
pub(crate) static STALE_DISRUPTION_TARGET_CONTROLLER: Controller = Controller {
    name: "stale-disruption-target-controller",
    reconcile: reconcile_stale_disruption_target,
    kind: None,
    owns: &[],
    watches: &[&Watch(pod_with_unconfirmed_disruption)],
};

fn budgets_of_pod(change: &ObjectChange<'_, Pod>) -> Vec<ObjectName> {
    let namespace = change.object.metadata.namespace.as_deref().unwrap_or_default();
    let budgets = change.cluster.disruption_budgets.in_namespace(namespace);
    names_of(budgets.filter(|b| budget_selects(b, change.object.metadata.labels.as_ref())))
}

/// Returns all budgets in the namespace of an object that controls pods, because its scale may have changed.
fn budgets_of_owner(change: &ObjectChange<'_, Object>) -> Vec<ObjectName> {
    let meta = change.object.meta();
    let (Some(namespace), Some(uid)) = (&meta.namespace, &meta.uid) else { return Vec::new() };
    names_of(change.cluster.disruption_budgets.in_namespace(namespace).filter(|_| {
        matches!(change.object, Object::Deployment(_))
            || change.cluster.pods_of_controller(namespace, uid).next().is_some()
    }))
}

fn pod_with_unconfirmed_disruption(change: &ObjectChange<'_, Pod>) -> Vec<ObjectName> {
    let pod = Some(change.object).filter(|p| !change.is_deleted && has_unconfirmed_disruption_target(p));
    names_of(pod)
}

/// Whether a budget applies to a pod with these labels. An empty selector applies to all pods.
fn budget_selects(budget: &PodDisruptionBudget, labels: Option<&BTreeMap<String, String>>) -> bool {
    let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    selector::label_selector_matches(selector, labels)
}

fn reconcile_disruption_budget(
    namespace: &str,
    name: &str,
    cx: &mut ReconcileContext<'_>,
) -> ReconcileOutcome {
    let Some(budget) = cx.cluster.disruption_budgets.get(namespace, name) else {
        return ReconcileOutcome::default();
    };
    let pods: Vec<&Pod> = cx
        .cluster
        .pods
        .in_namespace(namespace)
        .filter(|p| budget_selects(budget, p.metadata.labels.as_ref()))
        .collect();
    let mut outcome = ReconcileOutcome::default();
    let disrupted_pods = find_disrupted_pods(budget, &pods, cx);
    outcome.requeue_after = disrupted_pods.values().map(|time| remaining_eviction_time(time, cx)).min();
    let is_healthy = |p: &&&Pod| {
        pod::is_pod_active(p) && pod::is_pod_ready(p) && !disrupted_pods.contains_key(&p.name_any())
    };
    let healthy_count = count_to_i32(pods.iter().filter(is_healthy).count());
    let observed =
        ObservedBudget { budget: budget.clone(), healthy_count, disrupted_pods, time: cx.api_timestamp() };
    if !is_relative_to_scale(budget) {
        outcome.writes.extend(observed.update_status(Ok(count_to_i32(pods.len()))));
        return outcome;
    }
    let owners = OwnerScales::find(&pods, cx.cluster);
    if !owners.custom.is_empty() {
        outcome.writes.push(ApiWrite::Perform(Arc::new(ReadCustomScales { observed, owners })));
        if has_sync_failed(budget) {
            outcome.requeue_within(SCALE_RETRY_INTERVAL);
        }
    } else if let Some(write) = observed.update_status(sum_scales(owners.cached.into_values())) {
        outcome.writes.push(write);
        if pods.iter().any(|p| pod::controller_of(&p.metadata).is_none()) {
            let message = "The budget selects pods without a controller. To count these pods, set minAvailable to a number.";
            let event = ApiEvent::warning("controllermanager", budget, "UnmanagedPods", message.to_owned());
            outcome.writes.push(ApiWrite::RecordEvent(event));
        }
    }
    outcome
}

/// Reads the scales of custom resources, of which the cache has only the metadata, and updates the budget's status.
#[derive(Debug)]
struct ReadCustomScales {
    observed: ObservedBudget,
    owners: OwnerScales,
}

impl ReconcileAction for ReadCustomScales {
    fn perform<'a>(
        &'a self,
        client: &'a ApiClient,
    ) -> BoxFuture<'a, Result<Option<ApiWrite>, ApiWriteError>> {
        Box::pin(async move {
            let mut scales: Vec<_> = self.owners.cached.values().cloned().collect();
            for owner in self.owners.custom.values() {
                scales.push(owner.read_scale(client).await);
            }
            Ok(self.observed.update_status(sum_scales(scales)))
        })
    }

    #[cfg(test)]
    fn simulate(
        &self,
        api: &crate::testing::SimulatedApi,
    ) -> Result<Option<ApiWrite>, crate::testing::ApiStatusError> {
        let scales = self.owners.custom.values().map(|owner| owner.simulate_scale(api));
        Ok(self.observed.update_status(sum_scales(scales.chain(self.owners.cached.values().cloned()))))
    }
}

fn remaining_eviction_time(start: &Time, cx: &ReconcileContext<'_>) -> Duration {
    EVICTION_TIMEOUT
        .saturating_sub(Duration::try_from(cx.wall_time.duration_since(start.0)).unwrap_or_default())
}

/// Whether a pod has the condition `DisruptionTarget` but is not being deleted.
fn has_unconfirmed_disruption_target(p: &Pod) -> bool {
    // Ignore the condition that the kubelet sets before it stops a pod: the pod may take any time to end.
    let is_unconfirmed =
        |c: &PodCondition| c.status == "True" && c.reason.as_deref() != Some("TerminationByKubelet");
    pod::is_pod_active(p) && pod::pod_condition(p, DISRUPTION_TARGET).is_some_and(is_unconfirmed)
}

/// Removes the condition `DisruptionTarget` from a pod that was not deleted, for example because a webhook
/// refused the deletion.
fn reconcile_stale_disruption_target(
    namespace: &str,
    name: &str,
    cx: &mut ReconcileContext<'_>,
) -> ReconcileOutcome {
    let pod = cx.cluster.pods.get(namespace, name).filter(|p| has_unconfirmed_disruption_target(p));
    let Some(p) = pod else { return ReconcileOutcome::default() };
    let mut conditions = p.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
    let Some(condition) = conditions.iter_mut().find(|c| c.type_ == DISRUPTION_TARGET) else {
        return ReconcileOutcome::default();
    };
    let remaining_time = condition
        .last_transition_time
        .as_ref()
        .map_or(EVICTION_TIMEOUT, |time| remaining_eviction_time(time, cx));
    if !remaining_time.is_zero() {
        return ReconcileOutcome { requeue_after: Some(remaining_time), ..ReconcileOutcome::default() };
    }
    condition.status = "False".to_owned();
    (condition.reason, condition.message) = (None, None);
    condition.last_transition_time = Some(cx.api_timestamp());
    ReconcileOutcome::new(vec![ApiWrite::SetPodConditions {
        target: TargetObject::from_object(p),
        conditions,
    }])
}

/// Returns the pods that have been evicted recently but are not being deleted yet.
fn find_disrupted_pods(
    budget: &PodDisruptionBudget,
    pods: &[&Pod],
    cx: &ReconcileContext<'_>,
) -> BTreeMap<String, Time> {
    let disrupted_pods =
        budget.status.as_ref().and_then(|status| status.disrupted_pods.clone()).unwrap_or_default();
    // A StatefulSet can replace the evicted pod before this reconcile, and the new pod has the same name.
    let is_active = |name: &String, eviction_time: &Time| {
        pods.iter().any(|p| {
            p.metadata.name.as_ref() == Some(name)
                && p.metadata.creation_timestamp.as_ref() <= Some(eviction_time)
                && pod::is_pod_active(p)
        })
    };
    disrupted_pods
        .into_iter()
        .filter(|(name, time)| is_active(name, time) && !remaining_eviction_time(time, cx).is_zero())
        .collect()
}

#[cfg(test)]
mod tests;
