//! Grows the file system of a mounted volume after the driver's resizer has grown the volume, and reports that in the claim.

use api_client::ResourceApi;
use grpc::Code;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube_core::ResourceExt;
use resources::rules::storage::{is_multi_node_volume, storage_bytes};

use super::mount::ResolvedVolume;
use crate::error::{CsiError, api_error};
use crate::manager::CsiManager;
use crate::messages::{CapacityRange, NodeCapability, NodeExpandVolumeRequest};

const STORAGE: &str = "storage";
const RESIZE_PENDING_CONDITION: &str = "FileSystemResizePending";
const RESIZE_ERROR_CONDITION: &str = "NodeResizeError";
const RESIZE_CONDITIONS: [&str; 4] =
    ["Resizing", "ControllerResizeError", RESIZE_PENDING_CONDITION, RESIZE_ERROR_CONDITION];
const NODE_EXPANSION_NOT_REQUIRED_ANNOTATION: &str = "volume.kubernetes.io/node-expansion-not-required";

pub(super) fn claim_bytes(claim: &PersistentVolumeClaim) -> i64 {
    storage_bytes(claim.status.as_ref().and_then(|status| status.capacity.as_ref()))
}

pub(super) fn volume_bytes(volume: &PersistentVolume) -> i64 {
    storage_bytes(volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref()))
}

/// Whether the resizer has passed the claim on to the nodes.
fn is_waiting_for_node(claim: &PersistentVolumeClaim) -> bool {
    let Some(status) = &claim.status else { return false };
    match status.allocated_resource_statuses.as_ref().and_then(|statuses| statuses.get(STORAGE)) {
        Some(progress) => progress.starts_with("NodeResize"),
        None => {
            status.conditions.iter().flatten().any(|condition| condition.type_ == RESIZE_PENDING_CONDITION)
        }
    }
}

/// Whether this node has to expand a volume that had `known_bytes` when it was last looked at.
pub(super) fn needs_expansion(
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
    known_bytes: i64,
) -> bool {
    // Each node expands a shared volume, but the first one completes the claim.
    let has_other_node_expanded = is_multi_node_volume(volume)
        && claim_bytes(claim) > known_bytes
        && !claim.annotations().contains_key(NODE_EXPANSION_NOT_REQUIRED_ANNOTATION);
    has_other_node_expanded || (is_waiting_for_node(claim) && volume_bytes(volume) > claim_bytes(claim))
}

/// Returns the claim with the result of an expansion in its status.
fn with_expansion_result(
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
    error: Option<&CsiError>,
) -> PersistentVolumeClaim {
    let mut claim = claim.clone();
    let status = claim.status.get_or_insert_default();
    let (mut conditions, mut statuses) = (
        status.conditions.take().unwrap_or_default(),
        status.allocated_resource_statuses.take().unwrap_or_default(),
    );
    if let Some(error) = error {
        let index = conditions.iter().position(|condition| condition.type_ == RESIZE_ERROR_CONDITION);
        let old_time = index.and_then(|index| conditions.remove(index).last_transition_time);
        conditions.push(PersistentVolumeClaimCondition {
            type_: RESIZE_ERROR_CONDITION.to_owned(),
            status: "True".to_owned(),
            message: Some(sys::format_error_chain(error)),
            last_transition_time: old_time.or_else(|| Some(Time(jiff::Timestamp::now()))),
            ..PersistentVolumeClaimCondition::default()
        });
        if matches!(error.status_code(), Some(Code::InvalidArgument | Code::OutOfRange | Code::NotFound)) {
            statuses.insert(STORAGE.to_owned(), "NodeResizeInfeasible".to_owned());
        }
    } else {
        conditions.retain(|condition| !RESIZE_CONDITIONS.contains(&condition.type_.as_str()));
        statuses.remove(STORAGE);
        status.capacity = volume.spec.as_ref().and_then(|spec| spec.capacity.clone());
    }
    status.conditions = Some(conditions).filter(|conditions| !conditions.is_empty());
    status.allocated_resource_statuses = Some(statuses).filter(|statuses| !statuses.is_empty());
    claim
}

impl CsiManager {
    /// The caller holds the lock of the volume.
    pub(super) async fn expand_volume(
        &self,
        resolved: &ResolvedVolume<'_>,
        claim: &PersistentVolumeClaim,
        volume: &PersistentVolume,
    ) -> Result<(), CsiError> {
        let result = self.call_expand(resolved, volume_bytes(volume)).await;
        let new_claim = with_expansion_result(claim, volume, result.as_ref().err());
        if is_waiting_for_node(claim) && new_claim != *claim {
            let api = ResourceApi::namespaced(self.client.clone(), &claim.namespace().unwrap_or_default());
            match api.replace_status(&claim.name_any(), &new_claim).await {
                // After a conflict, the watch delivers the newer claim, and the expansion is repeated if that claim needs it.
                Err(error) if error.status_code() == Some(409) => {}
                update => drop(update.map_err(api_error("update the status of the claim"))?),
            }
        }
        result
    }

    async fn call_expand(&self, resolved: &ResolvedVolume<'_>, required_bytes: i64) -> Result<(), CsiError> {
        let ResolvedVolume { volume, driver, record, .. } = resolved;
        if !driver.has_capability(NodeCapability::ExpandVolume) {
            return Ok(());
        }
        let request = NodeExpandVolumeRequest {
            volume_id: record.volume_handle.clone(),
            volume_path: self.target_path(record),
            capacity_range: Some(CapacityRange { required_bytes }),
            staging_target_path: self.staging_path(&volume.id()),
            volume_capability: Some(volume.capability(driver)),
            secrets: self.read_secrets(volume.source.node_expand_secret_ref.as_ref()).await?,
        };
        driver.call("/csi.v1.Node/NodeExpandVolume", &request).await
    }
}

#[cfg(test)]
mod tests {
    use grpc::GrpcError;
    use serde_json::{Value, from_value, json};

    use super::*;

    fn claim(size: &str, progress: Value) -> PersistentVolumeClaim {
        let status = json!({"capacity": {"storage": size}, "allocatedResourceStatuses": progress});
        from_value(json!({"metadata": {}, "status": status})).unwrap()
    }

    fn volume(access_mode: &str) -> PersistentVolume {
        from_value(
            json!({"metadata": {}, "spec": {"capacity": {"storage": "2"}, "accessModes": [access_mode]}}),
        )
        .unwrap()
    }

    #[test]
    fn node_expands_after_the_resizer_and_after_other_nodes() {
        let (own_volume, shared_volume) = (volume("ReadWriteOnce"), volume("ReadWriteMany"));
        assert!(!needs_expansion(
            &claim("1", json!({"storage": "ControllerResizeInProgress"})),
            &own_volume,
            1
        ));
        assert!(needs_expansion(&claim("1", json!({"storage": "NodeResizePending"})), &own_volume, 1));
        assert!(!needs_expansion(&claim("2", Value::Null), &own_volume, 1));
        assert!(needs_expansion(&claim("2", Value::Null), &shared_volume, 1));
        assert!(!needs_expansion(&claim("2", Value::Null), &shared_volume, 2));
    }

    #[test]
    fn error_is_reported_once_and_cleared_by_a_success() {
        let (volume, pending_claim) =
            (volume("ReadWriteOnce"), claim("1", json!({"storage": "NodeResizePending"})));
        let source = GrpcError::Status { code: Code::OutOfRange, message: "too large".to_owned() };
        let error = CsiError::Call { driver: "d".to_owned(), method: "NodeExpandVolume", source };
        let failed_claim = with_expansion_result(&pending_claim, &volume, Some(&error));
        let status = json!(failed_claim.status);
        assert_eq!(status["allocatedResourceStatuses"]["storage"], "NodeResizeInfeasible");
        assert!(status["conditions"][0]["message"].as_str().unwrap().ends_with("too large"));
        assert_eq!(with_expansion_result(&failed_claim, &volume, Some(&error)), failed_claim);
        assert_eq!(with_expansion_result(&failed_claim, &volume, None), claim("2", Value::Null));
    }
}
