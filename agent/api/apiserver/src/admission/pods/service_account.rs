//! The ServiceAccount admission plugin: sets a pod's service account and mounts a token for it. Also adds
//! tokens to the Secrets of service accounts.

use std::sync::Arc;

use resources::rules::failure_texts::SERVICE_ACCOUNT_MISSING;
use serde_json::{Value, json};
use store::{KvWrite, Precondition};

use crate::admission::{AdmissionOperation, AdmissionPlugin, MutationRequest};
use crate::object::{array_at, ensure_map, generate_name, map_field_mut, new_uid, str_at, timestamp_after};
use crate::service_account_tokens::{
    POD_TOKEN_SECONDS, ServiceAccountTokens, is_pending_token_secret, is_token_secret,
};
use crate::status::{Result, Status};
use crate::storage::{ObjectStorage, encode_object, storage_key};

/// Client libraries expect the token in this directory.
const TOKEN_MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

pub(in crate::admission) struct ServiceAccountAdmission;

impl AdmissionPlugin for ServiceAccountAdmission {
    /// Sets a pod's service account. If the account `default` does not exist yet, it is created in the same
    /// transaction as the pod, so that clients need not wait for a controller.
    fn mutate(&self, storage: &ObjectStorage, request: &mut MutationRequest<'_>) -> Result<()> {
        let Some(pod) = request.created_object("", "pods") else { return Ok(()) };
        // Mirror pods represent a node's static pods, which have no service account.
        if !str_at(pod, "/metadata/annotations/kubernetes.io~1config.mirror").is_empty() {
            return Ok(());
        }
        let name = set_service_account_name(pod);
        let namespace = str_at(pod, "/metadata/namespace").to_owned();
        let account = match storage.get_object("", "serviceaccounts", &namespace, &name) {
            Some(account) => account,
            None if name == "default" => {
                let (account, write) = new_default_service_account(&namespace)?;
                request.writes.push(write);
                account
            }
            None => {
                return Err(request.attributes().forbidden(&format!(
                    "{SERVICE_ACCOUNT_MISSING} {namespace}/{name}: serviceaccount {name:?} not found"
                )));
            }
        };
        if let Some(pod) = &mut request.object {
            apply_service_account(&account, pod, &generate_name(""));
        }
        Ok(())
    }
}

/// Adds a token to Secrets of type `kubernetes.io/service-account-token`: to new ones, and to those without a
/// token when they are updated. A controller updates them once their service account exists.
pub(in crate::admission) struct TokenSecretAdmission(pub Arc<ServiceAccountTokens>);

impl AdmissionPlugin for TokenSecretAdmission {
    fn mutate(&self, _: &ObjectStorage, request: &mut MutationRequest<'_>) -> Result<()> {
        let is = |operation| request.attributes().concerns(operation, "", "secrets");
        let (is_new, is_update) = (is(AdmissionOperation::Create), is(AdmissionOperation::Update));
        let Some(secret) = &mut request.object else { return Ok(()) };
        // An immutable Secret cannot get its token later.
        let can_get_token = |secret: &Value| is_pending_token_secret(secret) && secret["immutable"] != true;
        if (is_new && is_token_secret(secret)) || (is_update && can_get_token(secret)) {
            self.0.fill_token_secret(secret)?;
        }
        Ok(())
    }
}

fn new_default_service_account(namespace: &str) -> Result<(Value, KvWrite)> {
    let kind = resources::find_builtin_by_resource("", "v1", "serviceaccounts")
        .ok_or_else(Status::unknown_resource)?;
    let mut account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default",
        "namespace": namespace, "uid": new_uid(), "creationTimestamp": timestamp_after(0)}});
    let write = KvWrite {
        key: storage_key(kind, Some(namespace), "default"),
        precondition: Precondition::Absent,
        value: Some(encode_object(kind, &mut account)?),
    };
    Ok((account, write))
}

/// Sets the name of the pod's service account if it is missing, and returns it.
fn set_service_account_name(pod: &mut Value) -> String {
    let spec = map_field_mut(ensure_map(pod), "spec");
    let non_empty = |key: &str| spec.get(key).and_then(Value::as_str).filter(|name| !name.is_empty());
    let name =
        non_empty("serviceAccountName").or(non_empty("serviceAccount")).unwrap_or("default").to_owned();
    spec.insert("serviceAccountName".into(), name.as_str().into());
    spec.insert("serviceAccount".into(), name.as_str().into());
    name
}

/// Adds the account's image pull secrets to a pod, and mounts a token unless the pod or the account disables
/// that.
fn apply_service_account(account: &Value, pod: &mut Value, suffix: &str) {
    if array_at(pod, "/spec/imagePullSecrets").is_empty()
        && !array_at(account, "/imagePullSecrets").is_empty()
    {
        pod["spec"]["imagePullSecrets"] = account["imagePullSecrets"].clone();
    }
    let automount = pod["spec"]["automountServiceAccountToken"].as_bool();
    if automount.or(account["automountServiceAccountToken"].as_bool()).unwrap_or(true) {
        mount_token(pod, suffix);
    }
}

fn mount_token(pod: &mut Value, suffix: &str) {
    let volumes = array_at(pod, "/spec/volumes");
    let existing_name =
        volumes.iter().map(|v| str_at(v, "/name")).find(|name| name.starts_with("kube-api-access-"));
    let name = existing_name.map_or_else(|| format!("kube-api-access-{suffix}"), str::to_owned);
    let exists = existing_name.is_some();
    let mut is_used = false;
    for containers in ["initContainers", "containers"] {
        let containers = pod["spec"].get_mut(containers).and_then(Value::as_array_mut).into_iter().flatten();
        for container in containers.filter(|c| c.is_object()) {
            if array_at(container, "/volumeMounts")
                .iter()
                .any(|mount| str_at(mount, "/mountPath") == TOKEN_MOUNT_PATH)
            {
                continue;
            }
            is_used = true;
            let mounts = ensure_map(container).entry("volumeMounts").or_insert_with(|| json!([]));
            if let Some(mounts) = mounts.as_array_mut() {
                mounts.push(json!({"name": name, "readOnly": true, "mountPath": TOKEN_MOUNT_PATH}));
            }
        }
    }
    if is_used && !exists {
        let volumes = map_field_mut(ensure_map(pod), "spec").entry("volumes").or_insert_with(|| json!([]));
        if let Some(volumes) = volumes.as_array_mut() {
            volumes.push(token_volume(&name));
        }
    }
}

fn token_volume(name: &str) -> Value {
    json!({"name": name, "projected": {"defaultMode": 0o644, "sources": [
        {"serviceAccountToken": {"expirationSeconds": POD_TOKEN_SECONDS, "path": "token"}},
        {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
        {"downwardAPI": {"items": [{"path": "namespace", "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"}}]}},
    ]}})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_mounted_unless_container_mounts_its_own() {
        let volume_mounts = json!([{"name": "mine", "mountPath": TOKEN_MOUNT_PATH}]);
        let mut pod = json!({"spec": {"containers": [{"name": "a"}, {"name": "b", "volumeMounts": volume_mounts}],
            "initContainers": [{"name": "i"}]}});
        assert_eq!(set_service_account_name(&mut pod), "default");
        apply_service_account(&json!({"imagePullSecrets": [{"name": "pull"}]}), &mut pod, "abcde");
        let spec = &pod["spec"];
        assert_eq!(spec["volumes"][0]["name"], "kube-api-access-abcde");
        assert_eq!(spec["containers"][0]["volumeMounts"][0]["mountPath"], TOKEN_MOUNT_PATH);
        assert_eq!(spec["containers"][1]["volumeMounts"].as_array().unwrap().len(), 1);
        assert_eq!(spec["initContainers"][0]["volumeMounts"][0]["name"], "kube-api-access-abcde");
        assert_eq!(spec["imagePullSecrets"][0]["name"], "pull");
        // A second call changes nothing.
        let pod_before = pod.clone();
        apply_service_account(&json!({}), &mut pod, "other");
        assert_eq!(pod, pod_before);
    }

    #[test]
    fn pod_or_account_can_disable_token_mount() {
        let pod_without_volumes = json!({"spec": {"containers": [{"name": "a"}]}});
        let mut pod = pod_without_volumes.clone();
        apply_service_account(&json!({"automountServiceAccountToken": false}), &mut pod, "x");
        assert_eq!(pod, pod_without_volumes);
        pod["spec"]["automountServiceAccountToken"] = true.into();
        apply_service_account(&json!({"automountServiceAccountToken": false}), &mut pod, "x");
        assert_eq!(pod["spec"]["volumes"][0]["name"], "kube-api-access-x");
    }
}
