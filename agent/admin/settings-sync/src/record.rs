//! The Secret with the settings that the leader has accepted last. It outlives the object and its definition.

use std::collections::BTreeMap;

use api_client::{ApiClient, ApiError, ResourceApi};
use cluster_settings::{SECRET_NAMESPACE, SettingValues};
use kube_core::{ApiResource, DynamicObject, GroupVersionKind};
use serde::{Deserialize, Serialize};
use serde_json::json;

/// The name of the Secret, and of the Role and the RoleBinding with which nodes read it.
pub(crate) const RECORD_NAME: &str = "bramble-settings";
const RBAC_GROUP: &str = "rbac.authorization.k8s.io";

/// Agents of other versions read it, so fields are only added.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct SettingsRecord {
    pub spec: SettingValues,
    /// By the host of the registry.
    pub logins: BTreeMap<String, RegistryLogin>,
    /// What each section's working copy contained. A difference shows that a command has changed the working copy since.
    pub working_copies: BTreeMap<String, SettingValues>,
    /// The values that were taken from the nodes' files. Each is taken only once, so that the owner can change it.
    pub migrated: SettingValues,
    /// The changes of working copies that have lost against a change of the object. The next change of the spec clears them.
    pub overruled: SettingValues,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistryLogin {
    pub username: String,
    pub password: String,
}

/// A rule of the Node authorizer would not apply while an earlier agent leads, so the permission is a stored Role.
pub(crate) async fn allow_nodes_to_read(client: &ApiClient) -> Result<(), ApiError> {
    let rule = json!({"apiGroups": [""], "resources": ["secrets"], "resourceNames": [RECORD_NAME], "verbs": ["list", "watch"]});
    let binding = json!({
        "roleRef": {"apiGroup": RBAC_GROUP, "kind": "Role", "name": RECORD_NAME},
        "subjects": [{"apiGroup": RBAC_GROUP, "kind": "Group", "name": "system:nodes"}],
    });
    for (kind, content) in [("Role", json!({"rules": [rule]})), ("RoleBinding", binding)] {
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(RBAC_GROUP, "v1", kind));
        let api = ResourceApi::<DynamicObject>::namespaced_with(client.clone(), SECRET_NAMESPACE, &resource);
        let object = DynamicObject::new(RECORD_NAME, &resource).data(content);
        api.apply(RECORD_NAME, "bramble", &json!(object)).await?;
    }
    Ok(())
}
