//! The namespace controller: deletes all objects in a deleted namespace, the pods first, and then removes its
//! finalizer.

mod contents;

use std::{collections::BTreeMap, sync::Arc};

use k8s_openapi::api::core::v1::{Namespace, NamespaceCondition, Pod};

use crate::cache::kind::{Kinds, Object, TypedKind};
use crate::cache::metadata_index::MetadataEntry;
use crate::framework::controller::{Controller, ObjectChange, ObjectName, WatchAll};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileOutcome, TargetObject};
use crate::workloads::shared::ownership::is_namespace_terminating;
use contents::RequireNamespaceEmpty;

const KUBERNETES_FINALIZER: &str = "kubernetes";
/// The reason if a namespace cannot be deleted because not all its contents can be listed.
const DISCOVERY_FAILED_REASON: &str = "DiscoveryFailed";

pub(crate) static NAMESPACE_CONTROLLER: Controller = Controller {
    name: "namespace-controller",
    reconcile: |_, name, cx| reconcile_namespace(name, cx),
    kind: Some(Namespace::KIND),
    owns: &[],
    watches: &[&WatchAll(terminating_namespace_of_object)],
};

/// Returns the namespace of an object if the namespace is being deleted, which waits for its contents.
fn terminating_namespace_of_object(change: &ObjectChange<'_, Object>) -> Vec<ObjectName> {
    let namespace = change.object.meta().namespace.as_deref();
    let namespace = namespace.filter(|namespace| is_namespace_terminating(change.cluster, namespace));
    namespace.map(|namespace| ObjectName::new("", namespace)).into_iter().collect()
}

fn reconcile_namespace(name: &str, cx: &mut ReconcileContext<'_>) -> ReconcileOutcome {
    let Some(namespace) = cx.cluster.namespaces.get("", name) else { return ReconcileOutcome::default() };
    let has_finalizer = namespace
        .spec
        .as_ref()
        .and_then(|s| s.finalizers.as_ref())
        .is_some_and(|f| f.iter().any(|f| f == KUBERNETES_FINALIZER));
    if namespace.metadata.deletion_timestamp.is_none() || !has_finalizer {
        return ReconcileOutcome::default();
    }
    let contents: Vec<&MetadataEntry> = cx.cluster.metadata.in_namespace(name).collect();
    if contents.is_empty() {
        // If the last attempt failed, report the reason first. If the status already contains it, try again.
        let status_update =
            discovery_failure(cx).and_then(|_| update_deletion_conditions(namespace, &contents, cx));
        let final_writes = vec![
            ApiWrite::Perform(Arc::new(RequireNamespaceEmpty { namespace: name.to_owned() })),
            finalize_namespace(namespace),
        ];
        return ReconcileOutcome::new(status_update.map_or(final_writes, |write| vec![write]));
    }
    let has_pods = contents.iter().any(|entry| entry.kind == Pod::KIND);
    let entries_to_delete =
        contents.iter().filter(|entry| !entry.deleting && (!has_pods || entry.kind == Pod::KIND));
    let deletes: Vec<ApiWrite> = entries_to_delete
        .map(|entry| ApiWrite::delete(TargetObject::from_entry(entry).in_any_version()))
        .collect();
    if !deletes.is_empty() {
        return ReconcileOutcome::new(deletes);
    }
    // All objects are already being deleted. The end of each one causes another reconcile.
    ReconcileOutcome::new(update_deletion_conditions(namespace, &contents, cx).into_iter().collect())
}

/// Returns why the last attempt could not list all objects in the namespace.
fn discovery_failure<'a>(cx: &ReconcileContext<'a>) -> Option<&'a str> {
    cx.last_failure
        .filter(|failure| failure.reason == DISCOVERY_FAILED_REASON)
        .map(|failure| failure.message.as_str())
}

/// Updates the conditions that say what delays the deletion. Returns `None` if they are up to date.
fn update_deletion_conditions(
    namespace: &Namespace,
    contents: &[&MetadataEntry],
    cx: &ReconcileContext<'_>,
) -> Option<ApiWrite> {
    let (mut kinds, mut finalizers) = (BTreeMap::new(), BTreeMap::new());
    for entry in contents {
        *kinds.entry(resource_name(entry, cx.cluster.kinds.as_ref())).or_insert(0) += 1;
        for finalizer in &entry.finalizers {
            *finalizers.entry(finalizer.clone()).or_insert(0) += 1;
        }
    }
    let list = |counts: &BTreeMap<String, usize>, word: &str| {
        counts
            .iter()
            .map(|(name, n)| format!("{name} {word} {n} resource instances"))
            .collect::<Vec<_>>()
            .join(", ")
    };
    let content_message = format!("Some resources are remaining: {}", list(&kinds, "has"));
    let content = match kinds.is_empty() {
        true => ("False", "ContentRemoved", "All content successfully removed"),
        false => ("True", "SomeResourcesRemain", content_message.as_str()),
    };
    let finalizer_message =
        format!("Some content in the namespace has finalizers remaining: {}", list(&finalizers, "in"));
    let finalizers = match finalizers.is_empty() {
        true => ("False", "ContentHasNoFinalizers", "All content-preserving finalizers finished"),
        false => ("True", "SomeFinalizersRemain", finalizer_message.as_str()),
    };
    let discovery = match discovery_failure(cx) {
        Some(message) => ("True", DISCOVERY_FAILED_REASON, message),
        None => ("False", "ResourcesDiscovered", "All resources successfully discovered"),
    };
    let conditions_to_set = [
        ("NamespaceDeletionDiscoveryFailure", discovery),
        (
            "NamespaceDeletionGroupVersionParsingFailure",
            ("False", "ParsedGroupVersions", "All legacy kube types successfully parsed"),
        ),
        (
            "NamespaceDeletionContentFailure",
            ("False", "ContentDeleted", "All content successfully deleted, may be waiting on finalization"),
        ),
        ("NamespaceContentRemaining", content),
        ("NamespaceFinalizersRemaining", finalizers),
    ];
    let mut updated_namespace = namespace.clone();
    let conditions = updated_namespace.status.get_or_insert_default().conditions.get_or_insert_default();
    for (type_, (status, reason, message)) in conditions_to_set {
        let index = conditions.iter().position(|c| c.type_ == type_);
        let old_condition = index.map(|index| conditions.remove(index));
        let condition_with_same_status = old_condition.as_ref().filter(|old| old.status == status);
        let transition_time = condition_with_same_status
            .map_or_else(|| Some(cx.api_timestamp()), |old| old.last_transition_time.clone());
        let new_condition = NamespaceCondition {
            last_transition_time: transition_time,
            message: Some(message.to_owned()),
            reason: Some(reason.to_owned()),
            status: status.to_owned(),
            type_: type_.to_owned(),
        };
        conditions.insert(index.unwrap_or(conditions.len()), new_condition);
    }
    (updated_namespace.status != namespace.status).then(|| ApiWrite::update_status(updated_namespace))
}

/// Returns the resource in upstream's format: `pods.` or `deployments.apps`.
fn resource_name(entry: &MetadataEntry, kinds: Option<&Kinds>) -> String {
    let info = kinds.and_then(|kinds| kinds.get(entry.kind));
    info.map(|info| format!("{}.{}", info.resource.plural, info.resource.group)).unwrap_or_default()
}

fn finalize_namespace(namespace: &Namespace) -> ApiWrite {
    let mut namespace = namespace.clone();
    if let Some(finalizers) = namespace.spec.as_mut().and_then(|s| s.finalizers.as_mut()) {
        finalizers.retain(|f| f != KUBERNETES_FINALIZER);
    }
    ApiWrite::FinalizeNamespace { object: namespace.wrap() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::framework::controller::ReconcileKey;
    use crate::framework::reconcile::ReconcileFailure;
    use crate::testing::{SimulatedApi, run_reconcile, run_reconcile_after_failure, test_config};
    use k8s_openapi::api::core::v1::{Endpoints, Service};
    use serde_json::json;
    use tokio::time::Instant;

    #[test]
    fn pods_are_deleted_before_other_objects() {
        let mut sim = SimulatedApi::new();
        sim.add::<Namespace>(json!({"metadata": {"name": "a"}, "spec": {"finalizers": ["kubernetes"]}}));
        sim.edit::<Namespace>("", "a", |ns| {
            ns["metadata"]["deletionTimestamp"] = "2026-11-24T15:00:00Z".into()
        });
        let metadata = json!({"name": "x", "namespace": "a"});
        sim.add::<Service>(json!({"metadata": metadata}));
        sim.add::<Endpoints>(json!({"metadata": metadata}));
        sim.add::<Pod>(
            json!({"metadata": {"name": "x", "namespace": "a", "finalizers": ["e.example.com/x"]}}),
        );
        let reconcile_once = |sim: &mut SimulatedApi| {
            let (key, now) = (ReconcileKey::new(&NAMESPACE_CONTROLLER, "", "a"), Instant::now());
            let writes = run_reconcile(&sim.cluster_state(now), &key, &test_config(), now, 1).writes;
            let count = writes.iter().filter(|w| !matches!(w, ApiWrite::RequireUnchanged { .. })).count();
            sim.execute(writes).1.unwrap();
            count
        };
        assert_eq!(reconcile_once(&mut sim), 1);
        assert_eq!(
            (reconcile_once(&mut sim), reconcile_once(&mut sim)),
            (1, 0),
            "the conditions are written only once"
        );
        let conditions = sim.get::<Namespace>("", "a").unwrap().status.unwrap().conditions.unwrap();
        let condition = conditions.iter().find(|c| c.type_ == "NamespaceFinalizersRemaining").unwrap();
        assert!(condition.message.as_ref().unwrap().ends_with("e.example.com/x in 1 resource instances"));
        assert!(sim.get::<Service>("a", "x").is_some());
        sim.edit::<Pod>("a", "x", |pod| pod["metadata"]["finalizers"] = json!([]));
        assert_eq!(reconcile_once(&mut sim), 2, "the objects that are not pods");
    }

    #[test]
    fn unavailable_api_server_delays_deletion_and_is_reported() {
        let mut sim = SimulatedApi::new();
        sim.add::<Namespace>(json!({"metadata": {"name": "a"}, "spec": {"finalizers": ["kubernetes"]}}));
        sim.edit::<Namespace>("", "a", |ns| {
            ns["metadata"]["deletionTimestamp"] = "2026-11-24T15:00:00Z".into()
        });
        let failure =
            ReconcileFailure { reason: DISCOVERY_FAILED_REASON.to_owned(), message: "x/v1: away".to_owned() };
        let reconcile_after_discovery_failure = |sim: &mut SimulatedApi| {
            let (key, now) = (ReconcileKey::new(&NAMESPACE_CONTROLLER, "", "a"), Instant::now());
            let writes = run_reconcile_after_failure(
                &sim.cluster_state(now),
                &key,
                &test_config(),
                now,
                1,
                Some(&failure),
            )
            .writes;
            let is_finalized =
                writes.last().is_some_and(|write| matches!(write, ApiWrite::FinalizeNamespace { .. }));
            sim.execute(writes).1.unwrap();
            is_finalized
        };
        assert!(!reconcile_after_discovery_failure(&mut sim), "the failure is reported first");
        let conditions = sim.get::<Namespace>("", "a").unwrap().status.unwrap().conditions.unwrap();
        assert_eq!(
            (conditions[0].status.as_str(), conditions[0].message.as_deref()),
            ("True", Some("x/v1: away"))
        );
        assert!(reconcile_after_discovery_failure(&mut sim), "the next reconcile tries again");
    }
}
