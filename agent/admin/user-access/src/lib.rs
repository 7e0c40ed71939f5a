//! Gives users access to the cluster: named kubeconfigs, and tokens for sessions of the status pages.
//!
//! All functions use the API as an administrator. The only record of a kubeconfig is its role bindings, so older versions
//! of Bramble obey a revocation too. After a power loss, bindings can exist for a kubeconfig that was never printed.

mod kubeconfigs;
mod namespace_privileges;
mod sign_in;

use api_client::{ApiClient, ApiError};
use serde_json::Value;

pub use kubeconfigs::{KubeconfigRole, NamedKubeconfig, list_kubeconfigs};
pub use namespace_privileges::find_namespace_privileges;
pub use sign_in::create_sign_in_token;

const RBAC_PATH: &str = "/apis/rbac.authorization.k8s.io/v1";
const FIELD_MANAGER: &str = "kube-config";

#[derive(Debug, thiserror::Error)]
pub enum UserAccessError {
    #[error("the name {0:?} is invalid: use at most 40 lowercase letters, digits and hyphens")]
    InvalidName(String),
    #[error("the role must be administrator, edit or view")]
    UnknownRole,
    #[error("the roles edit and view apply to namespaces: add --namespace")]
    MissingNamespace,
    #[error(
        "an administrator has rights in all namespaces: add --role edit or --role view, or remove --namespace"
    )]
    AdministratorInNamespace,
    #[error("the namespace {0:?} does not exist: create it first")]
    UnknownNamespace(String),
    #[error("the API has returned no token for the status page")]
    MissingToken,
    #[error("the request to the API has failed: {}", .0.user_message())]
    Api(ApiError),
}

/// The error is no source, because its message would appear twice.
impl From<ApiError> for UserAccessError {
    fn from(error: ApiError) -> Self {
        Self::Api(error)
    }
}

/// Lists the objects at a path, which may have a query.
async fn list_objects(client: &ApiClient, path: &str) -> Result<Vec<Value>, ApiError> {
    let request = http::Request::get(path).body(Vec::new());
    let request = request.map_err(kube_core::request::Error::BuildRequest)?;
    let mut list: Value = client.request(request).await?;
    Ok(list["items"].as_array_mut().map(std::mem::take).unwrap_or_default())
}

/// Lists the ClusterRoleBindings and the RoleBindings of all namespaces.
async fn list_bindings(client: &ApiClient, query: &str) -> Result<Vec<Value>, ApiError> {
    let mut bindings = list_objects(client, &format!("{RBAC_PATH}/clusterrolebindings{query}")).await?;
    bindings.extend(list_objects(client, &format!("{RBAC_PATH}/rolebindings{query}")).await?);
    Ok(bindings)
}
