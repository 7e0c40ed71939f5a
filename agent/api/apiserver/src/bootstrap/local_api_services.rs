//! Creates an APIService for each group version of the built-in APIs, as upstream does: tools list them to
//! find out which APIs exist. A controller creates those of custom resources.
//!
//! The metrics API gets no APIService. Helm would refuse to install metrics-server if its APIService existed already.

use resources::KindDescriptor;
use serde_json::{Value, json};
use store::{CommitError, KvWrite, Precondition, Txn};

use super::{ApiBootstrapError, with_new_metadata};
use crate::http::discovery;
use crate::object::timestamp_after;
use crate::status::{Result, Status};
use crate::storage::{
    APISERVICE_GROUP, APISERVICE_PLURAL, ObjectStorage, decode_record, encode_object, storage_key,
};

/// Upstream's label for APIServices that the API server creates when it starts.
const AUTOMANAGED_LABEL: &str = "kube-aggregator.kubernetes.io/automanaged";
const METRICS_API_SERVICE: &str = "v1beta1.metrics.k8s.io";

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
    let mut writes = Vec::from_iter(delete_local_metrics_api_service(storage, kind));
    for (group, version) in discovery::group_versions(resources::builtin_kinds()) {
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
        // A conflict means that a client has just written one of the APIServices. The next call writes the others.
        Ok(_) | Err(CommitError::Conflict { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Returns the deletion of the APIService that earlier versions create for the metrics API, unless a user has pointed it
/// to a server.
fn delete_local_metrics_api_service(storage: &ObjectStorage, kind: &KindDescriptor) -> Option<KvWrite> {
    let key = storage_key(kind, None, METRICS_API_SERVICE);
    let record = storage.durable().get(&key)?;
    let api_service = decode_record(kind, &record).ok()?;
    let is_local = api_service["metadata"]["labels"][AUTOMANAGED_LABEL] == "onstart"
        && api_service["spec"]["service"].is_null();
    is_local.then_some(KvWrite {
        key,
        precondition: Precondition::ModRevision(record.mod_revision),
        value: None,
    })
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
