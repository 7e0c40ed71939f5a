//! The resource quota controller: reports the usage of quotas in their status. Admission control computes the
//! usage itself.

use std::{sync::Arc, time::Duration};

use api_client::ApiClient;
use futures::future::BoxFuture;
use k8s_openapi::{
    api::core::v1::{ResourceQuota, ResourceQuotaStatus},
    apimachinery::pkg::api::resource::Quantity,
};
use resources::rules::quota::{self, DEVICE_CLASS_RESOURCE_SUFFIX, ResourceList};
use resources::values::quantity::ResourceQuantity;
use serde::Serialize;
use serde_json::Value;

use crate::cache::kind::{Kinds, Object, TypedKind};
use crate::cache::metadata_index::MetadataEntry;
use crate::framework::controller::{Controller, ObjectChange, ObjectName, WatchAll, names_of};
use crate::framework::discovery::get_json;
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileAction, ReconcileOutcome};
use crate::framework::write_error::ApiWriteError;

pub(crate) static RESOURCE_QUOTA_CONTROLLER: Controller = Controller {
    name: "resourcequota-controller",
    reconcile: reconcile_quota,
    kind: Some(ResourceQuota::KIND),
    owns: &[],
    watches: &[&WatchAll(quotas_of_object)],
};

/// Returns the quotas whose usage a change may concern.
fn quotas_of_object(change: &ObjectChange<'_, Object>) -> Vec<ObjectName> {
    let namespace = change.object.meta().namespace.as_deref();
    match namespace
        .filter(|_| change.other_version.is_none_or(|other| may_change_usage(other, change.object)))
    {
        Some(namespace) => names_of(change.cluster.resource_quotas.in_namespace(namespace)),
        None => Vec::new(),
    }
}

/// Whether the usage of quotas may differ between two versions of an object. Most status updates of pods do not
/// change it.
fn may_change_usage(old: &Object, new: &Object) -> bool {
    match (old, new) {
        (Object::Pod(old), Object::Pod(new)) => {
            crate::pod::is_pod_finished(old) != crate::pod::is_pod_finished(new)
                || old.metadata.deletion_timestamp != new.metadata.deletion_timestamp
                || old.metadata.deletion_grace_period_seconds != new.metadata.deletion_grace_period_seconds
                || old.spec != new.spec
        }
        (Object::Service(old), Object::Service(new)) => old.spec != new.spec,
        (Object::PersistentVolumeClaim(old), Object::PersistentVolumeClaim(new)) => {
            old.spec != new.spec || old.status != new.status
        }
        _ => false,
    }
}

fn reconcile_quota(namespace: &str, name: &str, cx: &mut ReconcileContext<'_>) -> ReconcileOutcome {
    let Some(resource_quota) = cx.cluster.resource_quotas.get(namespace, name) else {
        return ReconcileOutcome::default();
    };
    let quota_json = to_json(resource_quota);
    let mut outcome = ReconcileOutcome::default();
    let usage = compute_usage(&quota_json, namespace, cx, &mut outcome);
    let counts_devices =
        quota::hard_limits(&quota_json).keys().any(|name| name.ends_with(DEVICE_CLASS_RESOURCE_SUFFIX));
    let write = if counts_devices {
        Some(ApiWrite::Perform(Arc::new(CountDevices { resource_quota: resource_quota.clone(), usage })))
    } else {
        update_quota_status(resource_quota, &usage)
    };
    outcome.writes.extend(write);
    outcome
}

/// Returns the write that reports the usage of each limited resource, unless the status already has it.
fn update_quota_status(resource_quota: &ResourceQuota, usage: &ResourceList) -> Option<ApiWrite> {
    let hard = resource_quota.spec.as_ref().and_then(|spec| spec.hard.clone());
    let used = hard.iter().flatten().map(|(name, _)| {
        let amount = usage.get(name).copied().unwrap_or(ResourceQuantity::from_value(0));
        (name.clone(), Quantity(amount.to_string()))
    });
    let used = Some(used.collect());
    let status = Some(ResourceQuotaStatus { hard, used });
    (resource_quota.status != status)
        .then(|| ApiWrite::update_status(ResourceQuota { status, ..resource_quota.clone() }))
}

/// Adds the devices of ResourceClaims to the usage of a quota, and reports it. Few quotas limit devices, so the
/// claims are listed instead of cached.
#[derive(Debug)]
struct CountDevices {
    resource_quota: ResourceQuota,
    /// The usage of all other resources.
    usage: ResourceList,
}

impl ReconcileAction for CountDevices {
    fn perform<'a>(
        &'a self,
        client: &'a ApiClient,
    ) -> BoxFuture<'a, Result<Option<ApiWrite>, ApiWriteError>> {
        Box::pin(async move {
            let namespace = self.resource_quota.metadata.namespace.as_deref().unwrap_or_default();
            let path = format!("/apis/resource.k8s.io/v1/namespaces/{namespace}/resourceclaims");
            let claims: Value = get_json(client, &path).await.map_err(ApiWriteError::Api)?;
            let (quota_json, mut usage) = (to_json(&self.resource_quota), self.usage.clone());
            for claim in claims["items"].as_array().into_iter().flatten() {
                if quota::quota_covers(&quota_json, "resource.k8s.io", "resourceclaims", claim) {
                    quota::add_resources(&mut usage, &quota::device_usage(claim));
                }
            }
            Ok(update_quota_status(&self.resource_quota, &usage))
        })
    }

    /// The simulated API has no ResourceClaims.
    #[cfg(test)]
    fn simulate(
        &self,
        _: &crate::testing::SimulatedApi,
    ) -> Result<Option<ApiWrite>, crate::testing::ApiStatusError> {
        Ok(update_quota_status(&self.resource_quota, &self.usage))
    }
}

/// Also requests a reconcile for the time at which a deleted pod stops counting.
fn compute_usage(
    quota: &Value,
    namespace: &str,
    cx: &ReconcileContext<'_>,
    outcome: &mut ReconcileOutcome,
) -> ResourceList {
    let cluster = cx.cluster;
    let mut usage = ResourceList::new();
    let mut add_usage = |group: &str, plural: &str, object: &Value| {
        if quota::quota_covers(quota, group, plural, object) {
            quota::add_resources(&mut usage, &quota::quota_usage_at(group, plural, object, cx.wall_time));
        }
    };
    for pod in cluster.pods.in_namespace(namespace).map(to_json) {
        add_usage("", "pods", &pod);
        let now = cx.wall_time.as_second();
        if let Some(time) = quota::pod_release_time(&pod).filter(|time| *time > now) {
            outcome.requeue_within(Duration::from_secs(time.abs_diff(now)));
        }
    }
    for service in cluster.services.in_namespace(namespace) {
        add_usage("", "services", &to_json(service));
    }
    for claim in cluster.persistent_volume_claims.in_namespace(namespace) {
        add_usage("", "persistentvolumeclaims", &to_json(claim));
    }
    let kinds = cluster.kinds.as_ref();
    for entry in cluster.metadata.in_namespace(namespace) {
        let Some((group, plural)) = kinds.and_then(|kinds| group_and_plural(kinds, entry)) else { continue };
        // The loops above have already counted these kinds.
        if !group.is_empty() || !["pods", "services", "persistentvolumeclaims"].contains(&plural) {
            add_usage(group, plural, &Value::Null);
        }
    }
    usage
}

fn group_and_plural<'a>(kinds: &'a Kinds, entry: &MetadataEntry) -> Option<(&'a str, &'a str)> {
    let info = kinds.get(entry.kind)?;
    Some((info.resource.group.as_str(), info.resource.plural.as_str()))
}

fn to_json(object: &impl Serialize) -> Value {
    serde_json::to_value(object).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::framework::controller::ReconcileKey;
    use crate::testing::{ControllerFixture, SimulatedApi, run_reconcile, test_config};
    use k8s_openapi::api::core::v1::{Pod, Service};
    use serde_json::json;
    use tokio::time::Instant;

    fn reconciled_usage(sim: &SimulatedApi) -> Option<Value> {
        let (key, now) = (ReconcileKey::new(&RESOURCE_QUOTA_CONTROLLER, "d", "q"), Instant::now());
        let outcome = run_reconcile(&sim.cluster_state(now), &key, &test_config(), now, 1);
        outcome.writes.first().map(|write| match write {
            ApiWrite::UpdateStatus { object } => object.to_json().unwrap()["status"]["used"].clone(),
            write => panic!("{write:?}"),
        })
    }

    #[test]
    fn pod_that_is_stuck_in_termination_frees_its_quota() {
        let mut fixture = ControllerFixture::new(&[&RESOURCE_QUOTA_CONTROLLER]);
        let metadata = json!({"name": "a", "namespace": "d"});
        fixture.sim.add::<ResourceQuota>(json!({"metadata": metadata, "spec": {"hard": {"pods": "1"}}}));
        fixture.sim.add::<Pod>(json!({"metadata": metadata, "spec": {"nodeName": "lost"}}));
        fixture.reconcile_until_idle();
        fixture.sim.edit::<Pod>("d", "a", |pod| {
            pod["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:30Z");
            pod["metadata"]["deletionGracePeriodSeconds"] = json!(30);
        });
        for (seconds, used) in [(59, "1"), (1, "0")] {
            fixture.advance_time(Duration::from_secs(seconds));
            assert_eq!(json!(fixture.sim.get::<ResourceQuota>("d", "a"))["status"]["used"]["pods"], used);
        }
    }

    #[test]
    fn quota_status_contains_usage() {
        let mut sim = SimulatedApi::new();
        sim.add::<ResourceQuota>(json!({"metadata": {"name": "q", "namespace": "d"},
            "spec": {"hard": {"pods": "3", "requests.cpu": "2", "count/services": "1", "secrets": "4"}}}));
        for (name, phase) in [("a", "Running"), ("b", "Succeeded")] {
            sim.add::<Pod>(json!({"metadata": {"name": name, "namespace": "d"}, "status": {"phase": phase},
                "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "300m"}}}]}}));
        }
        sim.add::<Service>(json!({"metadata": {"name": "s", "namespace": "d"}, "spec": {}}));
        sim.add::<Service>(json!({"metadata": {"name": "s", "namespace": "other"}, "spec": {}}));
        let usage = reconciled_usage(&sim).unwrap();
        assert_eq!(
            usage,
            json!({"pods": "1", "requests.cpu": "300m", "count/services": "1", "secrets": "0"})
        );
    }
}
