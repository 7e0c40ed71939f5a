//! Functions for controllers that own other objects: to adopt, create, delete and release them.

use std::{collections::BTreeMap, time::Duration};

use api_client::ApiEvent;
use k8s_openapi::{
    api::core::v1::{Container, Pod, PodSpec, PodTemplateSpec},
    apimachinery::pkg::{
        apis::meta::v1::{LabelSelector, ObjectMeta, OwnerReference, Time},
        util::intstr::IntOrString,
    },
};
use serde_json::json;

use crate::cache::cluster_state::{Cache, ClusterState};
use crate::cache::kind::{TypedKind, typed};
use crate::framework::controller::{ObjectChange, ObjectName, names_of};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, DeletionPropagation, TargetObject};
use crate::workloads::shared::pod_backoff::{self, REJECTED_PODS_BACKOFF_KEY};
use crate::{pod, selector};

/// Maximum number of pods that one reconcile deletes or replaces, as in upstream. The next reconcile continues.
pub(crate) const BURST_REPLICAS: usize = 500;

/// Returns a reference that makes `object` the managing controller of a dependent.
pub(crate) fn owner_reference<K: TypedKind>(object: &K) -> OwnerReference {
    let meta = object.meta();
    OwnerReference {
        api_version: K::api_version(&()).into_owned(),
        kind: K::kind(&()).into_owned(),
        name: meta.name.clone().unwrap_or_default(),
        uid: meta.uid.clone().unwrap_or_default(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }
}

/// Whether the object's managing controller has this uid.
pub(crate) fn is_controlled_by(meta: &ObjectMeta, uid: &str) -> bool {
    pod::controller_of(meta).is_some_and(|owner| owner.uid == uid)
}

pub(crate) fn is_namespace_terminating(cluster: &ClusterState, namespace: &str) -> bool {
    cluster.namespaces.get("", namespace).is_some_and(|ns| ns.metadata.deletion_timestamp.is_some())
}

/// Returns the containers that run as long as the pod: the regular ones, and then the sidecars.
pub(crate) fn long_running_containers(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    let init_containers = spec.init_containers.iter().flatten();
    let sidecars = init_containers.filter(|c| c.restart_policy.as_deref() == Some("Always"));
    spec.containers.iter().chain(sidecars)
}

/// A kind whose objects adopt the objects that match their selector.
pub(crate) trait SelectingOwner: TypedKind {
    fn cache(cluster: &ClusterState) -> &Cache<Self>;
    fn selects(&self, labels: Option<&BTreeMap<String, String>>) -> bool;
}

macro_rules! selecting_owners {
    ($($kind:ident in $cache:ident: $matches:ident),* $(,)?) => {
        $(impl SelectingOwner for typed::$kind {
            fn cache(cluster: &ClusterState) -> &Cache<Self> {
                &cluster.$cache
            }

            fn selects(&self, labels: Option<&BTreeMap<String, String>>) -> bool {
                // The selector is optional in some kinds.
                selector::$matches(self.spec.as_ref().and_then(|spec| (&spec.selector).into()), labels)
            }
        })*
    };
}

selecting_owners! {
    DaemonSet in daemon_sets: non_empty_selector_matches,
    Deployment in deployments: non_empty_selector_matches,
    Job in jobs: non_empty_selector_matches,
    ReplicaSet in replica_sets: non_empty_selector_matches,
    ReplicationController in replication_controllers: contains_labels,
    StatefulSet in stateful_sets: non_empty_selector_matches,
}

/// Returns the owners that may adopt a changed object: those that select its labels, if it has no managing
/// controller.
pub(crate) fn find_adopters<Owner: SelectingOwner, K: TypedKind>(
    change: &ObjectChange<'_, K>,
) -> Vec<ObjectName> {
    let meta = change.object.meta();
    if pod::controller_of(meta).is_some() {
        return Vec::new();
    }
    let owners = Owner::cache(change.cluster).in_namespace(meta.namespace.as_deref().unwrap_or_default());
    names_of(owners.filter(|owner| owner.selects(meta.labels.as_ref())))
}

/// Increases the collision count in the status of an owner, because another object already has the name of its next
/// revision or ReplicaSet. The next attempt then uses a different name.
pub(crate) fn count_name_collision<K: TypedKind>(
    owner: &K,
    count_of: fn(&mut K) -> &mut Option<i32>,
) -> ApiWrite {
    let mut owner = owner.clone();
    let count = count_of(&mut owner).get_or_insert(0);
    *count = count.saturating_add(1);
    ApiWrite::update_status(owner)
}

/// Adopts matching objects that have no controller, if `adopts` allows it, and releases those that no longer
/// match.
pub(crate) fn claim_objects<'a, K: TypedKind>(
    objects: impl Iterator<Item = &'a K>,
    selector: &LabelSelector,
    owner: &OwnerReference,
    adopts: impl Fn(&K) -> bool,
) -> Vec<ApiWrite> {
    objects
        .filter(|o| o.meta().deletion_timestamp.is_none())
        .filter_map(|o| {
            let meta = o.meta();
            let matches = || selector::non_empty_selector_matches(Some(selector), meta.labels.as_ref());
            let owners = meta.owner_references.iter().flatten();
            let owners: Vec<&OwnerReference> = match pod::controller_of(meta) {
                None if matches() && adopts(o) => owners.chain([owner]).collect(),
                Some(controller) if controller.uid == owner.uid && !matches() => {
                    owners.filter(|o| o.uid != owner.uid).collect()
                }
                _ => return None,
            };
            let version = meta.resource_version.as_deref();
            Some(ApiWrite::patch_metadata(
                TargetObject::from_object(o),
                version,
                json!({ "ownerReferences": owners }),
            ))
        })
        .collect()
}

/// Returns a pod with the template's specification and metadata, owned by `owner`.
pub(crate) fn pod_from_template<K: TypedKind>(owner: &K, template: &PodTemplateSpec, name: String) -> Pod {
    let meta = template.metadata.clone().unwrap_or_default();
    Pod {
        metadata: ObjectMeta {
            name: Some(name),
            namespace: owner.meta().namespace.clone(),
            labels: meta.labels,
            annotations: meta.annotations,
            finalizers: meta.finalizers,
            owner_references: Some(vec![owner_reference(owner)]),
            ..ObjectMeta::default()
        },
        spec: template.spec.clone(),
        status: None,
    }
}

/// Creates a pod and records an event about the result.
pub(crate) fn create_pod<K: TypedKind>(component: &'static str, owner: &K, pod: Pod) -> ApiWrite {
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let success_event =
        ApiEvent::normal(component, owner, "SuccessfulCreate", format!("Created pod: {name}"));
    let failure_event = ApiEvent::warning(component, owner, "FailedCreate", "Error creating: ".to_owned());
    ApiWrite::Create {
        object: pod.wrap(),
        success_event: Some(success_event),
        failure_event: Some(failure_event),
    }
}

/// Deletes a pod and records an event about the result.
pub(crate) fn delete_pod<K: TypedKind>(component: &'static str, owner: &K, p: &Pod) -> ApiWrite {
    let name = p.metadata.name.as_deref().unwrap_or_default();
    ApiWrite::Delete {
        target: TargetObject::from_object(p),
        grace_seconds: None,
        propagation: DeletionPropagation::Background,
        success_event: Some(ApiEvent::normal(
            component,
            owner,
            "SuccessfulDelete",
            format!("Deleted pod: {name}"),
        )),
        failure_event: Some(ApiEvent::warning(
            component,
            owner,
            "FailedDelete",
            "Error deleting: ".to_owned(),
        )),
    }
}

/// Returns how long a ready pod still has to stay ready to count as available.
pub(crate) fn time_until_available(p: &Pod, min_ready: Duration, cx: &ReconcileContext<'_>) -> Duration {
    let ready_since = p.metadata.uid.as_ref().and_then(|uid| cx.cluster.ready_since.get(uid));
    ready_since.map_or(min_ready, |start| min_ready.saturating_sub(cx.now.saturating_duration_since(*start)))
}

/// Returns how long an owner still has to wait before it replaces pods that nodes rejected.
pub(crate) fn rejection_backoff(cx: &ReconcileContext<'_>, owner: Option<&str>) -> Duration {
    let key = (owner.unwrap_or_default().to_owned(), REJECTED_PODS_BACKOFF_KEY.to_owned());
    pod_backoff::remaining_rejection_backoff(cx.cluster.pod_failures.get(&key), cx.now)
}

/// Resolves a number or a percentage of `total`. An invalid value counts as 0.
pub(crate) fn scale_int_or_percent(value: &IntOrString, total: i32, round_up: bool) -> i32 {
    let percent: i64 = match value {
        IntOrString::Int(number) => return (*number).max(0),
        IntOrString::String(text) => text.trim_end_matches('%').parse().unwrap_or(0),
    };
    let product = percent.max(0).saturating_mul(i64::from(total));
    let rounded = if round_up { product.saturating_add(99) / 100 } else { product / 100 };
    i32::try_from(rounded).unwrap_or(i32::MAX)
}

pub(crate) fn duration_from_seconds(value: Option<i32>) -> Duration {
    Duration::from_secs(u64::try_from(value.unwrap_or(0)).unwrap_or(0))
}

pub(crate) fn count_to_i32(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

/// Returns `None` for 0, as upstream omits zero counts from statuses.
pub(crate) fn omit_zero(count: i32) -> Option<i32> {
    Some(count).filter(|n| *n > 0)
}

pub(crate) fn creation_time(meta: &ObjectMeta) -> Option<&Time> {
    meta.creation_timestamp.as_ref()
}
