//! The service account of the sessions that `kube-config sign-in` starts.

use api_client::{ApiClient, ResourceApi};
use k8s_openapi::api::core::v1::ServiceAccount;
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding};
use serde_json::{Value, json};

use crate::{FIELD_MANAGER, UserAccessError};

const ACCOUNT_NAMESPACE: &str = "kube-system";
/// The name of the service account, its role and its binding.
const ACCOUNT_NAME: &str = "bramble-status-page";
const TOKEN_LIFETIME_SECONDS: u32 = 7 * 24 * 3600;

/// Returns a token that can only read. It must stay in the agent's memory, because it may also list Secrets.
pub async fn create_sign_in_token(client: &ApiClient) -> Result<String, UserAccessError> {
    let (metadata, rbac) = (json!({"name": ACCOUNT_NAME}), "rbac.authorization.k8s.io/v1");
    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata});
    // The pages show the messages of an object only to users who may list its resource.
    let role = json!({"apiVersion": rbac, "kind": "ClusterRole", "metadata": metadata, "rules": [
        {"verbs": ["list"], "apiGroups": ["*"], "resources": ["*"]},
        {"verbs": ["get"], "apiGroups": [""], "resources": ["pods/log", "nodes/log"]},
        {"verbs": ["get"], "nonResourceURLs": ["/metrics"]},
    ]});
    let binding = json!({
        "apiVersion": rbac, "kind": "ClusterRoleBinding", "metadata": metadata,
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": ACCOUNT_NAME},
        "subjects": [{"kind": "ServiceAccount", "namespace": ACCOUNT_NAMESPACE, "name": ACCOUNT_NAME}],
    });
    let accounts = ResourceApi::<ServiceAccount>::namespaced(client.clone(), ACCOUNT_NAMESPACE);
    accounts.apply(ACCOUNT_NAME, FIELD_MANAGER, &account).await?;
    ResourceApi::<ClusterRole>::all(client.clone()).apply(ACCOUNT_NAME, FIELD_MANAGER, &role).await?;
    ResourceApi::<ClusterRoleBinding>::all(client.clone())
        .apply(ACCOUNT_NAME, FIELD_MANAGER, &binding)
        .await?;
    let request = json!({
        "apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
        "spec": {"expirationSeconds": TOKEN_LIFETIME_SECONDS},
    });
    let response: Value = accounts.create_subresource("token", ACCOUNT_NAME, &request).await?;
    response["status"]["token"].as_str().map(str::to_owned).ok_or(UserAccessError::MissingToken)
}
