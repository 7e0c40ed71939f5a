//! Moves new local volumes off a node for which their first pod has no image.
//!
//! The volumes are not deleted and provisioned again, because an init container or the owner may have written to them.

use std::sync::Arc;

use api_client::pod::controller_of;
use api_client::{ApiClient, ApiError, ResourceApi};
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use kube_core::{ResourceExt, params::Patch};
use resources::rules::storage::pod_claim_names;
use serde_json::json;
use volume_rules::{
    INITIAL_REVISION_ANNOTATION, LocalVolume, VolumeChange, VolumeTransfer, initial_revision,
};

/// Whether a volume was provisioned for this pod, and no other workload among `node_pods` uses it. A volume is moved
/// at most once, and a failed move is left to the owner.
pub(crate) fn is_movable_for_pod(object: &PersistentVolume, pod: &Pod, node_pods: &[Arc<Pod>]) -> bool {
    let Some(volume) = LocalVolume::parse(object) else { return false };
    let Some((_, claim)) = volume.claim.split_once('/') else { return false };
    let is_other_user = |other: &Arc<Pod>| {
        other.metadata.namespace == pod.metadata.namespace
            && controller_of(&other.metadata) != controller_of(&pod.metadata)
            && pod_claim_names(other).any(|name| name == claim)
    };
    // The claim of an ephemeral volume is deleted with its pod, and cannot be moved.
    let sources = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    sources
        .filter_map(|source| source.persistent_volume_claim.as_ref())
        .any(|source| source.claim_name == claim)
        && pod.metadata.creation_timestamp <= object.metadata.creation_timestamp
        && volume.placement.epoch == 0
        && volume.transfer.is_none()
        && volume.transfer_error.is_none()
        && !node_pods.iter().any(is_other_user)
}

/// Does the same as `kube-config volume move`: the leader adds the pod's other volumes, and deletes the pod.
pub(crate) async fn request_volume_move(
    client: ApiClient,
    object: &PersistentVolume,
    node: &str,
) -> Result<(), ApiError> {
    let volume = LocalVolume::from_name(&object.name_any());
    let transfer = VolumeTransfer::new_move(format!("{:016x}", rand::random::<u64>()), node);
    let mut annotations = VolumeChange::set_transfer(&volume, transfer).to_annotations();
    annotations[INITIAL_REVISION_ANNOTATION] = json!(initial_revision(object).to_string());
    let patch =
        json!({"metadata": {"resourceVersion": object.resource_version(), "annotations": annotations}});
    ResourceApi::<PersistentVolume>::all(client).patch(&volume.name, &Patch::Merge(&patch)).await.map(drop)
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;
    use volume_rules::{EPOCH_ANNOTATION, HOSTNAME_LABEL, PROVISIONED_BY_ANNOTATION};

    use super::*;

    fn new_pod(owner: &str, day: u32) -> Arc<Pod> {
        let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": owner, "uid": owner, "controller": true});
        let pod = json!({"metadata": {"ownerReferences": [owner], "creationTimestamp": format!("2026-01-0{day}T00:00:00Z")},
            "spec": {"containers": [], "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]}});
        Arc::new(from_value(pod).unwrap())
    }

    #[test]
    fn only_a_new_volume_of_one_workload_is_moved() {
        let term = json!({"matchExpressions": [{"key": HOSTNAME_LABEL, "operator": "In", "values": ["a"]}]});
        let volume = json!({"metadata": {"name": "pvc-1", "creationTimestamp": "2026-01-02T00:00:00Z",
                "annotations": {PROVISIONED_BY_ANNOTATION: "rancher.io/local-path"}},
            "spec": {"local": {"path": "/v"}, "claimRef": {"namespace": "default", "name": "data"},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}});
        let (volume, pod): (PersistentVolume, _) = (from_value(volume).unwrap(), new_pod("app", 2));
        assert!(is_movable_for_pod(&volume, &pod, &[new_pod("app", 2)]));
        assert!(!is_movable_for_pod(&volume, &pod, &[new_pod("other", 2)]));
        assert!(!is_movable_for_pod(&volume, &new_pod("app", 3), &[]));
        for annotation in [EPOCH_ANNOTATION, PROVISIONED_BY_ANNOTATION, "bramble.io/transfer-error"] {
            let mut volume = volume.clone();
            volume.annotations_mut().insert(annotation.to_owned(), "1".to_owned());
            assert!(!is_movable_for_pod(&volume, &pod, &[]), "{annotation}");
        }
    }
}
