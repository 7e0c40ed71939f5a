//! Binds PersistentVolumeClaims to volumes, provisions local volumes, and reclaims the volumes of deleted
//! claims.
//!
//! ```text
//! claim ──▶ a free volume that fits ──────────────────────────────▶ bound: volume and claim refer to each other
//!       ├─▶ class local-path: once the scheduler has chosen a node ─▶ a new volume there ──▶ the same
//!       └─▶ any other class: its provisioner finds its name in the claim and creates the volume ──▶ the same
//! claim deleted ──▶ no pod uses it ──▶ its volume is Released ──▶ its node puts the directory aside, then the volume is deleted; or both stay
//! ```
//!
//! Each reconcile takes one step, and its writes cause the next reconcile. If the class waits for the first
//! consumer, the scheduler chooses the volume together with the node.

mod automatic_recovery;
pub(crate) mod copies;
mod local_path;
mod pending_deletion;
mod protection;
mod transfer_requests;
mod transfers;

use std::collections::BTreeMap;
use std::sync::Arc;

use api_client::ApiEvent;
use k8s_openapi::{
    api::core::v1::{
        Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, ObjectReference, PersistentVolume,
        PersistentVolumeClaim, PersistentVolumeClaimStatus, PersistentVolumeSpec, PersistentVolumeStatus,
        VolumeNodeAffinity,
    },
    api::storage::v1::StorageClass,
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube_core::ResourceExt;
use resources::rules::storage::{
    BOUND_BY_CONTROLLER_ANNOTATION, DEFAULT_CLASS_ANNOTATION, LOCAL_PATH_PROVISIONER, LOCAL_VOLUMES_DIR,
    SELECTED_NODE_ANNOTATION, bound_volume_name, is_local_path, is_locally_provisioned,
    is_volume_reserved_for, newest_default_class, requested_storage_bytes, reserved_volume_satisfies_claim,
    selected_node, storage_bytes, storage_class_name, volume_satisfies_claim, waits_for_first_consumer,
};
use serde_json::json;
use volume_rules::{CLAIM_DELETED_REASON, HOSTNAME_LABEL, PROVISIONED_BY_ANNOTATION};

use crate::cache::kind::TypedKind;
use crate::framework::controller::{Controller, ObjectChange, ObjectName, Watch, WatchMetadata, names_of};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileOutcome, TargetObject};
use local_path::{COMPONENT, CONFIG_MAP_NAME, CreateLocalVolume};
use protection::{PV_PROTECTION_FINALIZER, PVC_PROTECTION_FINALIZER, add_finalizer, remove_finalizer};

const EXPAND_COMPONENT: &str = "volume_expand";
/// The annotations in which an external provisioner looks for its name before it creates a volume.
const PROVISIONER_ANNOTATIONS: [&str; 2] =
    ["volume.beta.kubernetes.io/storage-provisioner", "volume.kubernetes.io/storage-provisioner"];
const BIND_COMPLETED_ANNOTATION: &str = "pv.kubernetes.io/bind-completed";

pub(crate) static PERSISTENT_VOLUME_CLAIM_CONTROLLER: Controller = Controller {
    name: "persistentvolumeclaim-controller",
    reconcile: reconcile_claim,
    kind: Some(PersistentVolumeClaim::KIND),
    owns: &[],
    watches: &[
        &Watch(all_claims::<PersistentVolume>),
        &Watch(all_claims::<StorageClass>),
        &Watch(pending_deletion::deleted_claims_of_pod),
        &Watch(pending_deletion::claims_of_deleted_namespace),
        &Watch(claims_of_deleted_node),
        &WatchMetadata { group: "", kind: "ConfigMap", map: claims_of_local_path_config },
    ],
};

pub(crate) static PERSISTENT_VOLUME_CONTROLLER: Controller = Controller {
    name: "persistentvolume-controller",
    reconcile: |_, name, cx| reconcile_volume(name, cx),
    kind: Some(PersistentVolume::KIND),
    owns: &[],
    watches: &[&Watch(volumes_of_claim)],
};

/// Returns all claims, as they may have been waiting for a volume or a storage class.
fn all_claims<K>(change: &ObjectChange<'_, K>) -> Vec<ObjectName> {
    names_of(change.cluster.persistent_volume_claims.all())
}

/// Returns all claims if the configuration of local volumes has changed.
fn claims_of_local_path_config(change: &ObjectChange<'_, ObjectMeta>) -> Vec<ObjectName> {
    if change.object.name.as_deref() == Some(CONFIG_MAP_NAME) { all_claims(change) } else { Vec::new() }
}

/// Returns the claims whose volumes were to be created on a deleted node. They need a different node.
fn claims_of_deleted_node(change: &ObjectChange<'_, Node>) -> Vec<ObjectName> {
    let claims = change.cluster.persistent_volume_claims.all().filter(|_| change.is_deleted);
    let node = change.object.metadata.name.as_deref();
    names_of(claims.filter(|claim| selected_node(claim) == node && bound_volume_name(claim).is_none()))
}

/// Returns the volumes that refer to a claim. The claim need not refer to them.
fn volumes_of_claim(change: &ObjectChange<'_, PersistentVolumeClaim>) -> Vec<ObjectName> {
    names_of(
        change
            .cluster
            .persistent_volumes
            .all()
            .filter(|volume| is_volume_reserved_for(volume, change.object)),
    )
}

fn reconcile_claim(namespace: &str, name: &str, cx: &mut ReconcileContext<'_>) -> ReconcileOutcome {
    let Some(claim) = cx.cluster.persistent_volume_claims.get(namespace, name) else {
        return ReconcileOutcome::default();
    };
    if claim.metadata.deletion_timestamp.is_some() {
        let mut outcome = pending_deletion::reconcile_deleted_claim(claim, cx);
        if outcome.writes.is_empty() {
            outcome.writes.extend(rebind_deleted_claim(claim, cx));
        }
        return outcome;
    }
    let writes = if let Some(write) = add_finalizer(claim, PVC_PROTECTION_FINALIZER) {
        vec![write]
    } else if let Some(volume) = bound_volume_name(claim) {
        sync_bound_claim(claim, volume, cx)
    } else if let Some(volume) = find_volume_for_claim(claim, cx) {
        bind_claim(claim, volume).into_iter().collect()
    } else if let Some(node) = removed_selected_node(claim, cx) {
        // The scheduler has to select another node.
        let metadata = json!({"annotations": {SELECTED_NODE_ANNOTATION: null}});
        vec![
            ApiWrite::confirm_cached(cx.cluster, Node::KIND, "", node),
            patch_unless_changed(claim, metadata, json!({})),
        ]
    } else if let Some(class) = find_late_default_class(claim, cx) {
        vec![patch_unless_changed(claim, json!({}), json!({"storageClassName": class.metadata.name}))]
    } else {
        provision_volume(claim, cx).into_iter().collect()
    };
    ReconcileOutcome::new(writes)
}

/// Keeps other claims from a volume that lost its `claimRef` while a pod uses it. With the policy Delete, the volume stays
/// free, because the binding would erase the data that its user wants to rescue.
fn rebind_deleted_claim(claim: &PersistentVolumeClaim, cx: &ReconcileContext<'_>) -> Option<ApiWrite> {
    let volume = cx.cluster.persistent_volumes.get("", bound_volume_name(claim)?)?;
    bind_claim(claim, volume).filter(|_| is_free(volume) && !has_delete_policy(volume))
}

/// Returns the newest default class for a claim that was created while there was none. An empty class name requests no
/// class.
fn find_late_default_class<'a>(
    claim: &PersistentVolumeClaim,
    cx: &ReconcileContext<'a>,
) -> Option<&'a StorageClass> {
    if claim.spec.as_ref()?.storage_class_name.is_some() {
        return None;
    }
    let classes = &cx.cluster.storage_classes;
    classes
        .get("", newest_default_class(classes.all().map(|class| &class.metadata), DEFAULT_CLASS_ANNOTATION)?)
}

/// Returns the node on which a local volume was to be created, if this node no longer exists.
fn removed_selected_node<'a>(claim: &'a PersistentVolumeClaim, cx: &ReconcileContext<'_>) -> Option<&'a str> {
    let is_local = is_locally_provisioned(cx.cluster.storage_classes.get("", storage_class_name(claim)));
    selected_node(claim).filter(|node| is_local && cx.cluster.nodes.get("", node).is_none())
}

/// Returns the volume that is reserved for the claim. Otherwise returns a free volume that satisfies the claim,
/// unless the scheduler has to choose it. Volumes with more access modes or more space are left for claims that need them.
fn find_volume_for_claim<'a>(
    claim: &PersistentVolumeClaim,
    cx: &ReconcileContext<'a>,
) -> Option<&'a PersistentVolume> {
    let reserved_volume =
        cx.cluster.persistent_volumes.all().find(|volume| reserved_volume_satisfies_claim(volume, claim));
    if reserved_volume.is_some()
        || waits_for_first_consumer(cx.cluster.storage_classes.get("", storage_class_name(claim)))
    {
        return reserved_volume;
    }
    let free_volumes =
        cx.cluster.persistent_volumes.all().filter(|volume| volume_satisfies_claim(volume, claim));
    free_volumes.min_by_key(|volume| {
        let modes = volume.spec.as_ref().and_then(|spec| spec.access_modes.as_ref());
        (modes.map_or(0, Vec::len), volume_capacity(volume))
    })
}

fn is_free(volume: &PersistentVolume) -> bool {
    claim_reference(volume).is_none() && volume.metadata.deletion_timestamp.is_none()
}

fn has_delete_policy(volume: &PersistentVolume) -> bool {
    volume
        .spec
        .as_ref()
        .is_some_and(|spec| spec.persistent_volume_reclaim_policy.as_deref() == Some("Delete"))
}

fn claim_reference(volume: &PersistentVolume) -> Option<&ObjectReference> {
    volume.spec.as_ref()?.claim_ref.as_ref()
}

fn volume_capacity(volume: &PersistentVolume) -> i64 {
    storage_bytes(volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref()))
}

/// Sets the claim in the volume, and then the volume in the claim. Returns `None` once both are set.
fn bind_claim(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Option<ApiWrite> {
    let meta = &claim.metadata;
    if claim_reference(volume).and_then(|reference| reference.uid.as_ref()) != meta.uid.as_ref() {
        let reference = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": meta.namespace,
            "name": meta.name, "uid": meta.uid});
        let metadata = match claim_reference(volume) {
            Some(_) => json!({}),
            None => json!({"annotations": {BOUND_BY_CONTROLLER_ANNOTATION: "yes"}}),
        };
        return Some(patch_unless_changed(volume, metadata, json!({"claimRef": reference})));
    }
    let is_completed =
        meta.annotations.as_ref().is_some_and(|map| map.contains_key(BIND_COMPLETED_ANNOTATION));
    if is_completed && bound_volume_name(claim) == volume.metadata.name.as_deref() {
        return None;
    }
    let mut metadata = json!({"annotations": {BIND_COMPLETED_ANNOTATION: "yes"}});
    if bound_volume_name(claim).is_none() {
        metadata["annotations"][BOUND_BY_CONTROLLER_ANNOTATION] = json!("yes");
    }
    Some(patch_unless_changed(claim, metadata, json!({"volumeName": volume.metadata.name})))
}

/// Frees a volume whose claim has got another volume. A user's reservation stays for the next claim of that name.
fn unbind_volume(volume: &PersistentVolume) -> ApiWrite {
    if volume.annotations().contains_key(BOUND_BY_CONTROLLER_ANNOTATION) {
        let metadata = json!({"annotations": {BOUND_BY_CONTROLLER_ANNOTATION: null}});
        patch_unless_changed(volume, metadata, json!({"claimRef": null}))
    } else {
        patch_unless_changed(volume, json!({}), json!({"claimRef": {"uid": null}}))
    }
}

/// Patches an object, unless it has changed since it was read.
fn patch_unless_changed<K: TypedKind>(
    object: &K,
    mut metadata: serde_json::Value,
    spec: serde_json::Value,
) -> ApiWrite {
    metadata["resourceVersion"] = json!(object.meta().resource_version);
    metadata["uid"] = json!(object.meta().uid);
    ApiWrite::Patch {
        target: TargetObject::from_object(object),
        patch: json!({"metadata": metadata, "spec": spec}),
        success_event: None,
    }
}

/// Updates the size and the status of a claim that has a volume.
fn sync_bound_claim(
    claim: &PersistentVolumeClaim,
    volume_name: &str,
    cx: &ReconcileContext<'_>,
) -> Vec<ApiWrite> {
    let old_status = claim.status.clone().unwrap_or_default();
    let was_bound = old_status.phase.as_deref() == Some("Bound");
    let mut writes = Vec::new();
    let status = match cx.cluster.persistent_volumes.get("", volume_name) {
        Some(volume) if is_free(volume) || is_volume_reserved_for(volume, claim) => {
            if let Some(write) = bind_claim(claim, volume) {
                return vec![write];
            }
            match expand_volume(claim, volume, cx) {
                Some(ApiWrite::RecordEvent(event)) => writes.push(ApiWrite::RecordEvent(event)),
                Some(write) => return vec![write],
                None => {}
            }
            let spec = volume.spec.clone().unwrap_or_default();
            // An external resizer sets the size of a bound claim itself, once the file system has grown as
            // well.
            let has_external_resizer = was_bound && !is_local_path(volume);
            PersistentVolumeClaimStatus {
                phase: Some("Bound".to_owned()),
                capacity: old_status.capacity.clone().filter(|_| has_external_resizer).or(spec.capacity),
                access_modes: spec.access_modes,
                // After the binding, only the external resizer changes the class.
                current_volume_attributes_class_name: if was_bound {
                    old_status.current_volume_attributes_class_name.clone()
                } else {
                    spec.volume_attributes_class_name
                },
                ..old_status.clone()
            }
        }
        volume if was_bound => {
            writes.push(ApiWrite::confirm_cached(cx.cluster, PersistentVolume::KIND, "", volume_name));
            let (reason, message) = match volume.and_then(claim_reference) {
                Some(_) => ("ClaimMisbound", format!("Volume {volume_name} belongs to another claim")),
                None => ("ClaimLost", format!("Volume {volume_name} was deleted")),
            };
            writes.push(ApiWrite::RecordEvent(ApiEvent::warning(COMPONENT, claim, reason, message)));
            PersistentVolumeClaimStatus {
                phase: Some("Lost".to_owned()),
                capacity: None,
                access_modes: None,
                current_volume_attributes_class_name: None,
                ..old_status.clone()
            }
        }
        // The claim waits until its volume exists and is free.
        _ => return writes,
    };
    if status != old_status {
        writes.push(ApiWrite::update_status(PersistentVolumeClaim { status: Some(status), ..claim.clone() }));
    }
    writes
}

/// Expands a volume whose claim requests more than before. A directory's node raises its limit, if it has one,
/// so it is enough that the disk is large enough. Other volumes are expanded by an external resizer.
fn expand_volume(
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
    cx: &ReconcileContext<'_>,
) -> Option<ApiWrite> {
    let (requested_bytes, volume_bytes) = (requested_storage_bytes(claim), volume_capacity(volume));
    let status = claim.status.as_ref().filter(|status| status.phase.as_deref() == Some("Bound"))?;
    if !is_local_path(volume) {
        let message = "waiting for an external controller to expand this PVC";
        let event = || ApiEvent::normal(EXPAND_COMPONENT, claim, "ExternalExpanding", message.to_owned());
        return (requested_bytes > storage_bytes(status.capacity.as_ref()))
            .then(|| ApiWrite::RecordEvent(event()));
    }
    if requested_bytes <= volume_bytes {
        return None;
    }
    // The Node tells only the size of the disk with its data directory.
    let path = volume.spec.as_ref().and_then(|spec| spec.local.as_ref()).map(|local| local.path.as_str());
    let node =
        node_of_volume(volume, cx).filter(|_| path.is_some_and(|path| path.starts_with(LOCAL_VOLUMES_DIR)));
    let disk = node.and_then(|node| node.status.as_ref()?.capacity.as_ref()?.get("ephemeral-storage"));
    let disk = disk.and_then(|size| resources::values::quantity::ResourceQuantity::parse(&size.0).ok());
    if let Some(disk) = disk.filter(|disk| disk.value() < requested_bytes) {
        let node = node.and_then(|node| node.metadata.name.as_deref()).unwrap_or_default();
        let message = format!(
            "The claim requests {requested_bytes} bytes, but the disk of node {node} has {} bytes",
            disk.value()
        );
        return Some(ApiWrite::RecordEvent(ApiEvent::warning(
            EXPAND_COMPONENT,
            claim,
            "VolumeResizeFailed",
            message,
        )));
    }
    let size = claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?.get("storage")?;
    let message = format!("Expanded volume {}", volume.metadata.name.as_deref().unwrap_or_default());
    let mut write = patch_unless_changed(volume, json!({}), json!({"capacity": {"storage": size}}));
    if let ApiWrite::Patch { success_event, .. } = &mut write {
        *success_event = Some(ApiEvent::normal(EXPAND_COMPONENT, claim, "VolumeResizeSuccessful", message));
    }
    Some(write)
}

/// Provisions a volume for a claim: creates it, or requests it from the class's provisioner. If neither is
/// possible yet, an event says why.
fn provision_volume(claim: &PersistentVolumeClaim, cx: &ReconcileContext<'_>) -> Option<ApiWrite> {
    let name = storage_class_name(claim);
    let event = |reason, message: &str| ApiEvent::normal(COMPONENT, claim, reason, message.to_owned());
    if name.is_empty() {
        let message = "no persistent volumes available for this claim and no storage class is set";
        return Some(ApiWrite::RecordEvent(event("FailedBinding", message)));
    }
    let new_failure_event = |message: String| {
        ApiWrite::RecordEvent(ApiEvent::warning(COMPONENT, claim, "ProvisioningFailed", message))
    };
    let Some(class) = cx.cluster.storage_classes.get("", name) else {
        return Some(new_failure_event(format!("storageclass.storage.k8s.io {name:?} not found")));
    };
    let node = selected_node(claim);
    if node.is_none() && waits_for_first_consumer(Some(class)) {
        let message = "waiting for first consumer to be created before binding";
        return Some(ApiWrite::RecordEvent(event("WaitForFirstConsumer", message)));
    }
    match (node, class.provisioner.as_str()) {
        (Some(node), _) if is_locally_provisioned(Some(class)) => create_local_volume(claim, class, node, cx),
        (_, provisioner) if provisioner.starts_with("kubernetes.io/") => {
            Some(new_failure_event(format!("no volume plugin matched name: {provisioner}")))
        }
        (_, provisioner) => request_external_volume(claim, provisioner),
    }
}

/// Sets the annotations for which external provisioners watch.
fn request_external_volume(claim: &PersistentVolumeClaim, provisioner: &str) -> Option<ApiWrite> {
    let annotations = claim.metadata.annotations.as_ref();
    let is_requested =
        |key: &str| annotations.and_then(|map| map.get(key)).is_some_and(|value| value == provisioner);
    if PROVISIONER_ANNOTATIONS.iter().all(|key| is_requested(key)) {
        return None;
    }
    let message = format!(
        "Waiting for a volume to be created either by the external provisioner '{provisioner}' or manually by the \
         system administrator. If volume creation is delayed, please verify that the provisioner is running and \
         correctly registered."
    );
    let requests: BTreeMap<&str, &str> =
        PROVISIONER_ANNOTATIONS.iter().map(|key| (*key, provisioner)).collect();
    let mut write = patch_unless_changed(claim, json!({"annotations": requests}), json!({}));
    if let ApiWrite::Patch { success_event, .. } = &mut write {
        *success_event = Some(ApiEvent::normal(COMPONENT, claim, "ExternalProvisioning", message));
    }
    Some(write)
}

/// Creates a local volume on the node that the scheduler selected for the claim.
fn create_local_volume(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    node: &str,
    cx: &ReconcileContext<'_>,
) -> Option<ApiWrite> {
    let spec = claim.spec.as_ref()?;
    if let Some(message) = local_path::explain_unsupported_claim(spec) {
        let event = ApiEvent::warning(COMPONENT, claim, "ProvisioningFailed", message.to_owned());
        return Some(ApiWrite::RecordEvent(event));
    }
    let meta = &claim.metadata;
    let name = format!("pvc-{}", meta.uid.as_deref()?);
    let volume = PersistentVolume {
        metadata: ObjectMeta {
            name: Some(name),
            annotations: Some(BTreeMap::from([(
                PROVISIONED_BY_ANNOTATION.to_owned(),
                LOCAL_PATH_PROVISIONER.to_owned(),
            )])),
            finalizers: Some(vec![PV_PROTECTION_FINALIZER.to_owned()]),
            ..ObjectMeta::default()
        },
        spec: Some(PersistentVolumeSpec {
            capacity: spec.resources.as_ref().and_then(|resources| resources.requests.clone()),
            access_modes: spec.access_modes.clone(),
            claim_ref: Some(ObjectReference {
                api_version: Some("v1".to_owned()),
                kind: Some("PersistentVolumeClaim".to_owned()),
                namespace: meta.namespace.clone(),
                name: meta.name.clone(),
                uid: meta.uid.clone(),
                ..ObjectReference::default()
            }),
            node_affinity: Some(affinity_to_host(node_hostname(node, cx))),
            mount_options: class.mount_options.clone(),
            persistent_volume_reclaim_policy: class.reclaim_policy.clone().or(Some("Delete".to_owned())),
            storage_class_name: class.metadata.name.clone(),
            volume_mode: Some("Filesystem".to_owned()),
            ..PersistentVolumeSpec::default()
        }),
        status: None,
    };
    let action =
        CreateLocalVolume { volume, claim: claim.clone(), class: class.clone(), node: node.to_owned() };
    Some(ApiWrite::Perform(Arc::new(action)))
}

fn affinity_to_host(hostname: String) -> VolumeNodeAffinity {
    let requirement = NodeSelectorRequirement {
        key: HOSTNAME_LABEL.to_owned(),
        operator: "In".to_owned(),
        values: Some(vec![hostname]),
    };
    let term = NodeSelectorTerm { match_expressions: Some(vec![requirement]), match_fields: None };
    VolumeNodeAffinity { required: Some(NodeSelector { node_selector_terms: vec![term] }) }
}

fn node_hostname(node: &str, cx: &ReconcileContext<'_>) -> String {
    let labels = cx.cluster.nodes.get("", node).and_then(|node| node.metadata.labels.as_ref());
    labels.and_then(|labels| labels.get(HOSTNAME_LABEL)).cloned().unwrap_or_else(|| node.to_owned())
}

fn reconcile_volume(name: &str, cx: &mut ReconcileContext<'_>) -> ReconcileOutcome {
    let Some(volume) = cx.cluster.persistent_volumes.get("", name) else {
        return ReconcileOutcome::default();
    };
    let old_status = volume.status.clone().unwrap_or_default();
    let (phase, reason) = match claim_reference(volume) {
        None => ("Available", None),
        // The volume is reserved for a claim that does not exist yet.
        Some(reference) if reference.uid.as_deref().unwrap_or_default().is_empty() => ("Available", None),
        Some(reference) => {
            let namespace = reference.namespace.as_deref().unwrap_or_default();
            let claim = cx
                .cluster
                .persistent_volume_claims
                .get(namespace, reference.name.as_deref().unwrap_or_default());
            match claim.filter(|claim| claim.metadata.uid == reference.uid) {
                Some(claim) if bound_volume_name(claim) == Some(name) => ("Bound", None),
                Some(claim) if bound_volume_name(claim).is_none() || is_local_path(volume) => {
                    ("Available", None)
                }
                // The claim got another volume while a provisioner created this one. The provisioner deletes it again.
                Some(_)
                    if has_delete_policy(volume)
                        && volume.annotations().contains_key(PROVISIONED_BY_ANNOTATION) =>
                {
                    ("Released", None)
                }
                Some(_) => return ReconcileOutcome::new(vec![unbind_volume(volume)]),
                // The claim was deleted. A volume that was restored from a backup never had its claim in this
                // cluster, and keeps its data.
                None if matches!(old_status.phase.as_deref(), Some("Bound" | "Available")) => {
                    ("Released", Some(CLAIM_DELETED_REASON))
                }
                None => ("Released", old_status.reason.as_deref()),
            }
        }
    };
    if (old_status.phase.as_deref(), old_status.reason.as_deref()) != (Some(phase), reason) {
        // This update fails if the volume has changed, for example its reclaim policy. Only a later
        // reconcile, which sees that change, reclaims the volume.
        let status = PersistentVolumeStatus {
            phase: Some(phase.to_owned()),
            reason: reason.map(str::to_owned),
            last_phase_transition_time: Some(cx.api_timestamp()),
            ..old_status
        };
        // External provisioners delete the data of a volume as soon as it is Released.
        let claim_check = protection::confirm_claim(volume, cx.cluster).filter(|_| phase == "Released");
        let volume = PersistentVolume { status: Some(status), ..volume.clone() };
        return ReconcileOutcome::new(
            claim_check.into_iter().chain([ApiWrite::update_status(volume)]).collect(),
        );
    }
    let reclaim_writes = claim_reference(volume)
        .filter(|_| reason == Some(CLAIM_DELETED_REASON))
        .and_then(|claim| reclaim(volume, claim, cx));
    let is_deleting = volume.metadata.deletion_timestamp.is_some() && phase != "Bound";
    ReconcileOutcome::new(match reclaim_writes {
        Some(writes) => writes,
        None if is_deleting => protection::unprotect_volume(volume, cx.cluster),
        None => add_finalizer(volume, PV_PROTECTION_FINALIZER).into_iter().collect(),
    })
}

/// Returns the node that has a volume's directory.
fn node_of_volume<'a>(volume: &PersistentVolume, cx: &ReconcileContext<'a>) -> Option<&'a Node> {
    let required = volume.spec.as_ref()?.node_affinity.as_ref()?.required.as_ref()?;
    let requirements =
        required.node_selector_terms.iter().flat_map(|term| term.match_expressions.iter().flatten());
    let host = requirements.filter(|r| r.key == HOSTNAME_LABEL).find_map(|r| r.values.as_ref()?.first())?;
    cx.cluster.nodes.all().find(|node| {
        node.metadata.labels.as_ref().and_then(|labels| labels.get(HOSTNAME_LABEL)) == Some(host)
    })
}

/// Deletes a volume and its data after its claim was deleted. Returns `None` if this cluster did not
/// provision the volume, or if its reclaim policy is not Delete.
fn reclaim(
    volume: &PersistentVolume,
    claim: &ObjectReference,
    cx: &ReconcileContext<'_>,
) -> Option<Vec<ApiWrite>> {
    if !is_local_path(volume) || !has_delete_policy(volume) {
        return None;
    }
    // Ask the API itself, not the cache, whether the claim is gone: this deletes a user's data.
    let (namespace, name) = (claim.namespace.as_deref().unwrap_or_default(), claim.name.as_deref()?);
    let claim_target = TargetObject::named(PersistentVolumeClaim::KIND, namespace, name)
        .with_uid(claim.uid.as_deref().unwrap_or_default());
    let mut writes = vec![ApiWrite::RequireAbsent { target: claim_target }];
    let node = node_of_volume(volume, cx);
    let volume_name = volume.metadata.name.clone()?;
    // If the node was removed from the cluster, the data was removed with its disk.
    writes.extend(
        node.and_then(|node| node.metadata.name.clone())
            .map(|node| ApiWrite::DeleteVolumeData { node, volume: volume_name }),
    );
    writes.extend(remove_finalizer(volume, PV_PROTECTION_FINALIZER));
    if volume.metadata.deletion_timestamp.is_none() {
        writes.push(ApiWrite::delete(TargetObject::from_object(volume)));
    }
    Some(writes)
}

#[cfg(test)]
mod tests;
