//! The garbage collector: deletes dependents after their owners, or before them in foreground deletion.

use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde_json::json;

use crate::cache::kind::Object;
use crate::cache::metadata_index::MetadataEntry;
use crate::framework::controller::{Controller, ObjectChange, ObjectName, WatchAll};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{
    ApiWrite, DeletionPropagation, FOREGROUND_FINALIZER, ORPHAN_FINALIZER, ReconcileOutcome, TargetObject,
};

/// How long an owner with the finalizer `orphan` waits before the next attempt while some kinds have not been
/// listed yet.
const UNLISTED_KINDS_RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// The state of the object to which an owner reference refers.
enum OwnerState {
    /// The owner exists and is not waiting for its dependents.
    Exists,
    /// The owner is in foreground deletion, which waits for its dependents.
    WaitingForDependents(TargetObject),
    /// The owner is not in the cache, so the API has to be asked.
    NotCached(TargetObject),
    /// The owner's kind or namespace cannot be looked up. The dependent is then kept.
    Unresolvable,
}

/// Keys contain the uid of an object instead of its name.
pub(crate) static GARBAGE_COLLECTOR: Controller = Controller {
    name: "garbage-collector-controller",
    reconcile: |_, uid, cx| reconcile_garbage(uid, cx),
    kind: None,
    owns: &[],
    watches: &[&WatchAll(owners_and_dependents)],
};

/// Returns the uids of the objects that may have to be deleted or finalized after a change.
fn owners_and_dependents(change: &ObjectChange<'_, Object>) -> Vec<ObjectName> {
    let (meta, index) = (change.object.meta(), &change.cluster.metadata);
    let Some(uid) = meta.uid.as_deref() else { return Vec::new() };
    let is_deleting = meta.deletion_timestamp.is_some();
    let owners = meta.owner_references.as_deref().unwrap_or_default();
    let dependents = index.dependents(uid).filter(|_| change.is_deleted || is_deleting);
    // The foreground deletion of an owner may be able to continue, because the changed object is gone or no
    // longer blocks it.
    let waiting_owners = owners.iter().filter(|o| index.get(&o.uid).is_some_and(|e| e.deleting));
    let own_uid = (!change.is_deleted && (is_deleting || !owners.is_empty())).then_some(uid);
    let uids =
        dependents.map(|d| d.uid.as_str()).chain(waiting_owners.map(|o| o.uid.as_str())).chain(own_uid);
    uids.map(|uid| ObjectName::new("", uid)).collect()
}

fn reconcile_garbage(uid: &str, cx: &mut ReconcileContext<'_>) -> ReconcileOutcome {
    let Some(entry) = cx.cluster.metadata.get(uid) else { return ReconcileOutcome::default() };
    if entry.deleting {
        if entry.finalizers.iter().any(|f| f == ORPHAN_FINALIZER) && !cx.cluster.has_listed_all_kinds() {
            // Dependents of unlisted kinds would keep their owner reference, and would be deleted later.
            return ReconcileOutcome {
                requeue_after: Some(UNLISTED_KINDS_RETRY_INTERVAL),
                ..ReconcileOutcome::default()
            };
        }
        return ReconcileOutcome::new(process_deleting_owner(entry, cx));
    }
    ReconcileOutcome::new(process_dependent(entry, cx))
}

/// Returns the writes for an object that is being deleted: they orphan its dependents, or complete its
/// foreground deletion.
fn process_deleting_owner(entry: &MetadataEntry, cx: &ReconcileContext<'_>) -> Vec<ApiWrite> {
    let dependents = || cx.cluster.metadata.dependents(&entry.uid);
    if entry.finalizers.iter().any(|f| f == ORPHAN_FINALIZER) {
        let mut writes: Vec<ApiWrite> =
            dependents().map(|d| remove_owner_references(d, &[&entry.uid])).collect();
        // A dependent that the cache does not have yet would be deleted once its owner is gone.
        writes.push(ApiWrite::RequireNoDependents { owner: TargetObject::from_entry(entry) });
        writes.push(ApiWrite::remove_finalizer(entry, ORPHAN_FINALIZER));
        return writes;
    }
    if entry.finalizers.iter().any(|f| f == FOREGROUND_FINALIZER)
        && !dependents().any(|d| blocks_owner_deletion(d, &entry.uid))
    {
        // Dependents that do not block the owner go first, because they would stay for as long as another finalizer keeps
        // the owner. If their deletion is refused, the owner does not wait.
        let remaining_dependents = dependents().filter(|d| !d.deleting && cx.last_failure.is_none());
        let writes = remaining_dependents.flat_map(|d| process_dependent(d, cx));
        return writes.chain([ApiWrite::remove_finalizer(entry, FOREGROUND_FINALIZER)]).collect();
    }
    Vec::new()
}

fn blocks_owner_deletion(dependent: &MetadataEntry, owner: &str) -> bool {
    dependent.owners.iter().any(|o| o.uid == owner && o.block_owner_deletion == Some(true))
}

fn process_dependent(entry: &MetadataEntry, cx: &ReconcileContext<'_>) -> Vec<ApiWrite> {
    let owners: Vec<(OwnerState, &OwnerReference)> =
        entry.owners.iter().map(|owner| (find_owner_state(entry, owner, cx), owner)).collect();
    if owners.is_empty() || owners.iter().any(|(o, _)| matches!(o, OwnerState::Unresolvable)) {
        return Vec::new();
    }
    let owner_checks = owners.iter().filter_map(|(o, _)| match o {
        OwnerState::NotCached(target) => Some(ApiWrite::RequireAbsent { target: target.clone() }),
        // A second deletion of the owner may have changed its policy to Orphan.
        OwnerState::WaitingForDependents(target) => {
            Some(ApiWrite::RequireForegroundDeletion { owner: target.clone() })
        }
        OwnerState::Exists | OwnerState::Unresolvable => None,
    });
    let mut writes: Vec<ApiWrite> = owner_checks.collect();
    if owners.iter().any(|(o, _)| matches!(o, OwnerState::Exists)) {
        let obsolete_uids: Vec<&str> = owners
            .iter()
            .filter(|(o, _)| !matches!(o, OwnerState::Exists))
            .map(|(_, reference)| reference.uid.as_str())
            .collect();
        if obsolete_uids.is_empty() {
            return Vec::new();
        }
        writes.push(remove_owner_references(entry, &obsolete_uids));
        return writes;
    }
    let blocks_owner = owners.iter().any(|(o, r)| {
        matches!(o, OwnerState::WaitingForDependents(_)) && r.block_owner_deletion == Some(true)
    });
    let has_waiting_owner = owners.iter().any(|(o, _)| matches!(o, OwnerState::WaitingForDependents(_)));
    let has_dependents = cx.cluster.metadata.dependents(&entry.uid).next().is_some();
    let is_waiting = |d: &MetadataEntry| d.deleting && d.finalizers.iter().any(|f| f == FOREGROUND_FINALIZER);
    if blocks_owner && cx.cluster.metadata.dependents(&entry.uid).any(is_waiting) {
        // The dependent may in turn own this object. Without this write, both would wait for each other
        // forever.
        writes.push(unblock_owner_deletion(entry));
    }
    let propagation = if entry.finalizers.iter().any(|f| f == ORPHAN_FINALIZER) {
        DeletionPropagation::Orphan
    } else if entry.finalizers.iter().any(|f| f == FOREGROUND_FINALIZER)
        || (has_waiting_owner && has_dependents)
    {
        DeletionPropagation::Foreground
    } else {
        DeletionPropagation::Background
    };
    writes.push(ApiWrite::Delete {
        target: TargetObject::from_entry(entry),
        grace_seconds: None,
        propagation,
        success_event: None,
        failure_event: None,
    });
    writes
}

fn find_owner_state(entry: &MetadataEntry, owner: &OwnerReference, cx: &ReconcileContext<'_>) -> OwnerState {
    let kinds = cx.cluster.kinds.as_ref();
    let Some(kind) = kinds.and_then(|kinds| kinds.find(&owner.api_version, &owner.kind)) else {
        return OwnerState::Unresolvable;
    };
    let is_namespaced = kinds.and_then(|kinds| kinds.get(kind)).is_some_and(|info| info.namespaced);
    if is_namespaced && entry.namespace.is_empty() {
        return OwnerState::Unresolvable;
    }
    let namespace = if is_namespaced { entry.namespace.clone() } else { String::new() };
    match cx.cluster.metadata.get(&owner.uid).filter(|o| o.namespace == namespace) {
        Some(o) if o.deleting && o.finalizers.iter().any(|f| f == FOREGROUND_FINALIZER) => {
            OwnerState::WaitingForDependents(TargetObject::from_entry(o))
        }
        Some(_) => OwnerState::Exists,
        None => {
            OwnerState::NotCached(TargetObject::named(kind, &namespace, &owner.name).with_uid(&owner.uid))
        }
    }
}

fn remove_owner_references(entry: &MetadataEntry, uids: &[&str]) -> ApiWrite {
    let owners: Vec<&OwnerReference> =
        entry.owners.iter().filter(|o| !uids.contains(&o.uid.as_str())).collect();
    ApiWrite::patch_metadata(
        TargetObject::from_entry(entry),
        Some(&entry.resource_version),
        json!({ "ownerReferences": owners }),
    )
}

/// Sets `blockOwnerDeletion` to false in all owner references.
fn unblock_owner_deletion(entry: &MetadataEntry) -> ApiWrite {
    let owners =
        entry.owners.iter().map(|o| OwnerReference { block_owner_deletion: Some(false), ..o.clone() });
    let owners: Vec<OwnerReference> = owners.collect();
    let version = Some(entry.resource_version.as_str());
    ApiWrite::patch_metadata(TargetObject::from_entry(entry), version, json!({ "ownerReferences": owners }))
}

#[cfg(test)]
mod tests;
