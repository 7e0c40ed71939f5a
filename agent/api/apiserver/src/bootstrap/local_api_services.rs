//! Creates an APIService for each group version of the built-in APIs, as upstream does: tools list them to
//! find out which APIs exist. A controller creates those of custom resources.

use resources::KindDescriptor;
use serde_json::{Value, json};
use store::{CommitError, KvWrite, Precondition, Txn};

use super::{ApiBootstrapError, with_new_metadata};
use crate::http::discovery;
use crate::object::timestamp_after;
use crate::status::{Result, Status};
use crate::storage::{APISERVICE_GROUP, APISERVICE_PLURAL, ObjectStorage, encode_object, storage_key};

/// Upstream's label for APIServices that the API server creates when it starts.
const AUTOMANAGED_LABEL: &str = "kube-aggregator.kubernetes.io/automanaged";

/// Creates the missing APIServices of built-in APIs in one transaction.
pub(super) async fn ensure_local_api_services(
    storage: &ObjectStorage,
) -> std::result::Result<(), ApiBootstrapError> {
    let result = create_missing_api_services(storage).await;
    result.map_err(|status| ApiBootstrapError::from_status(APISERVICE_PLURAL, status))
}

async fn create_missing_api_services(storage: &ObjectStorage) -> Result<()> {
    let kind = resources::find_builtin_by_resource(APISERVICE_GROUP, "v1", APISERVICE_PLURAL)
        .ok_or_else(Status::unknown_resource)?;
    let kinds = [resources::builtin_kinds(), resources::computed_kinds()].concat();
    let mut writes = Vec::new();
    for (group, version) in discovery::group_versions(&kinds) {
        let key = storage_key(kind, None, &format!("{version}.{group}"));
        if storage.durable().get(&key).is_none() {
            let value = Some(encode_object(kind, &mut new_api_service(kind, group, version))?);
            writes.push(KvWrite { key, precondition: Precondition::Absent, value });
        }
    }
    if writes.is_empty() {
        return Ok(());
    }
    match storage.durable().commit(Txn { writes }).await {
        // A client has just created one of them. The next call creates the others.
        Ok(_) | Err(CommitError::Conflict { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

fn new_api_service(kind: &KindDescriptor, group: &str, version: &str) -> Value {
    // Where groups are sorted, the core group comes first.
    let priority = if group.is_empty() { 18_000 } else { 17_000 };
    // The controller would set the same status, with one write for each of these objects.
    let available_condition = json!({"type": "Available", "status": "True", "reason": "Local",
        "message": "Local APIServices are always available", "lastTransitionTime": timestamp_after(0)});
    let api_service = json!({
        "metadata": {"name": format!("{version}.{group}"), "labels": {AUTOMANAGED_LABEL: "onstart"}},
        "spec": {"group": group, "version": version, "groupPriorityMinimum": priority, "versionPriority": 100},
        "status": {"conditions": [available_condition]},
    });
    with_new_metadata(kind, api_service)
}
