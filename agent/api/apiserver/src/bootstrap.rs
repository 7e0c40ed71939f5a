//! Creates the objects that every cluster needs.

mod default_roles;
mod dns_service;
mod local_api_services;
mod storage_class;
mod stored_roles;

use crate::config::ApiServerConfig;
use crate::http::{ApiServiceProxy, HealthChecks};
use crate::object::{self, object_name};
use crate::request::{RequestContext, ResourceTarget};
use crate::status::{Status, describe_error};
use crate::verbs::{ObjectPart, ResourceVerbs, nth_address};
use resources::KindDescriptor;
use serde_json::{Value, json};

/// An object that every cluster needs could not be created.
#[derive(Debug, thiserror::Error)]
#[error("cannot create {object}: {reason}")]
pub struct ApiBootstrapError {
    pub object: String,
    pub reason: String,
}

impl ApiBootstrapError {
    fn new(object: impl Into<String>, error: &dyn std::error::Error) -> Self {
        Self { object: object.into(), reason: describe_error(error) }
    }

    fn from_status(object: impl Into<String>, status: Status) -> Self {
        Self { object: object.into(), reason: status.message }
    }
}

/// Creates the objects that users may delete by mistake, if they are missing.
pub(crate) async fn ensure_system_objects(
    verbs: &ResourceVerbs,
    config: &ApiServerConfig,
) -> Result<(), ApiBootstrapError> {
    ensure_required_objects(verbs, config).await?;
    let Some(address) = config.dns_address else { return Ok(()) };
    dns_service::ensure_dns_service(verbs, address).await
}

/// Creates four namespaces, the Service `kubernetes`, its ServiceCIDR, the default StorageClass, and the APIServices of
/// built-in APIs.
async fn ensure_required_objects(
    verbs: &ResourceVerbs,
    config: &ApiServerConfig,
) -> Result<(), ApiBootstrapError> {
    for name in ["default", "kube-system", "kube-public", "kube-node-lease"] {
        ensure_object(verbs, "", "namespaces", None, json!({"metadata": {"name": name}})).await?;
    }
    ensure_service_cidr(verbs, &config.service_cidrs).await?;
    let Some(range) = config.service_cidrs.first() else {
        let reason = "there is no range of cluster IPs".to_owned();
        return Err(ApiBootstrapError { object: "services/kubernetes".to_owned(), reason });
    };
    let ip = nth_address(range, 1);
    let service = json!({
        "metadata": {"name": "kubernetes", "namespace": "default", "labels": {"component": "apiserver", "provider": "kubernetes"}},
        "spec": {"type": "ClusterIP", "clusterIP": ip, "clusterIPs": [ip],
            "ports": [{"name": "https", "protocol": "TCP", "port": 443, "targetPort": config.port}]},
    });
    ensure_object(verbs, "", "services", Some("default"), service).await?;
    storage_class::ensure_storage_class(verbs).await?;
    local_api_services::ensure_local_api_services(verbs.storage()).await
}

/// Creates the ServiceCIDR of the cluster. Adds the second range if the cluster has become dual-stack.
async fn ensure_service_cidr(
    verbs: &ResourceVerbs,
    ranges: &[ipnet::IpNet],
) -> Result<(), ApiBootstrapError> {
    const GROUP: &str = "networking.k8s.io";
    const NAME: &str = "kubernetes";
    let ranges: Vec<ipnet::IpNet> = ranges.iter().map(ipnet::IpNet::trunc).collect();
    let object = json!({"metadata": {"name": NAME}, "spec": {"cidrs": ranges}});
    ensure_object(verbs, GROUP, "servicecidrs", None, object).await?;
    let existing = verbs.storage().get_object(GROUP, "servicecidrs", "", NAME).unwrap_or_default();
    if object::array_at(&existing, "/spec/cidrs").len() >= ranges.len() {
        return Ok(());
    }
    let add_range = |old: &Value| {
        let mut new = old.clone();
        new["spec"]["cidrs"] = json!(ranges);
        Ok(new)
    };
    let update = update_object(verbs, GROUP, "servicecidrs", None, NAME, add_range);
    update.await.map_err(|status| ApiBootstrapError::from_status(format!("servicecidrs/{NAME}"), status))
}

/// Prepares the store for requests: creates the system's objects, PriorityClasses and RBAC roles, and the
/// keys of this server.
pub(crate) async fn bootstrap(
    verbs: &ResourceVerbs,
    config: &ApiServerConfig,
    api_services: &ApiServiceProxy,
    health: &HealthChecks,
) -> Result<(), ApiBootstrapError> {
    // In an existing cluster, a webhook or a quota may refuse the Service `kube-dns`, and the API has to start anyway.
    // The leader's next call of `ensure_system_objects` creates the Service there.
    if verbs.storage().get_object("", "namespaces", "", "kube-system").is_some() {
        ensure_required_objects(verbs, config).await?;
    } else {
        ensure_system_objects(verbs, config).await?;
    }
    for (name, value) in
        [("system-cluster-critical", 2_000_000_000), ("system-node-critical", 2_000_001_000_i64)]
    {
        let class = json!({"metadata": {"name": name}, "value": value});
        ensure_object(verbs, "scheduling.k8s.io", "priorityclasses", None, class).await?;
    }
    let roles = default_roles::ensure_default_roles(verbs.storage()).await;
    roles.map_err(|status| ApiBootstrapError::from_status("roles", status))?;
    publish_client_ca(verbs, config, api_services).await?;
    let key = verbs.tokens().ensure_signing_key().await;
    key.map_err(|error| ApiBootstrapError::new("the service accounts' signing key", &error))?;
    health.set_bootstrapped();
    Ok(())
}

/// Publishes the CAs with which aggregated API servers verify clients and this server.
async fn publish_client_ca(
    verbs: &ResourceVerbs,
    config: &ApiServerConfig,
    api_services: &ApiServiceProxy,
) -> Result<(), ApiBootstrapError> {
    const CONFIG_MAP_NAME: &str = "extension-apiserver-authentication";
    let object = || format!("configmaps/{CONFIG_MAP_NAME}");
    let data = api_services.ensure_front_proxy_certificate().await;
    let mut data = data.map_err(|error| ApiBootstrapError::new(object(), &error))?;
    let ca_certificates = config.ca_certificates.borrow().clone();
    if !ca_certificates.is_empty() {
        data["client-ca-file"] = ca_certificates.into();
    }
    let config_map = json!({"metadata": {"name": CONFIG_MAP_NAME, "namespace": "kube-system"}, "data": data});
    ensure_object(verbs, "", "configmaps", Some("kube-system"), config_map).await?;
    // A ConfigMap from an earlier version may lack fields.
    let add_fields = |old: &Value| {
        let mut new = old.clone();
        resources::patch::apply_merge_patch(&mut new, &json!({"data": data}))
            .map_err(|error| Status::internal_error(error.to_string()))?;
        Ok(new)
    };
    let update = update_object(verbs, "", "configmaps", Some("kube-system"), CONFIG_MAP_NAME, add_fields);
    update.await.map_err(|status| ApiBootstrapError::from_status(object(), status))
}

/// Creates an object unless one with this name exists.
async fn ensure_object(
    verbs: &ResourceVerbs,
    group: &str,
    plural: &str,
    namespace: Option<&str>,
    object: Value,
) -> Result<(), ApiBootstrapError> {
    let name = object_name(&object).to_owned();
    if verbs.storage().get_object(group, plural, namespace.unwrap_or_default(), &name).is_some() {
        return Ok(());
    }
    let result = match ResourceTarget::builtin_collection(group, plural, namespace) {
        Ok(target) => verbs.create(&RequestContext::internal(target), object).await,
        Err(status) => Err(status),
    };
    match result {
        Err(status) if status.reason != "AlreadyExists" => {
            Err(ApiBootstrapError::from_status(format!("{plural}/{name}"), status))
        }
        _ => Ok(()),
    }
}

/// Changes an existing object.
async fn update_object(
    verbs: &ResourceVerbs,
    group: &str,
    plural: &str,
    namespace: Option<&str>,
    name: &str,
    change: impl FnMut(&Value) -> crate::status::Result<Value> + Send,
) -> crate::status::Result<()> {
    let target = ResourceTarget::builtin_collection(group, plural, namespace)?.with_name(name);
    let context = RequestContext::internal(target);
    verbs.guaranteed_update(&context, ObjectPart::AllButStatus, change).await.map(drop)
}

/// Returns a new object with the metadata that the server sets, for objects that are written directly to the
/// store.
fn with_new_metadata(kind: &KindDescriptor, mut object: Value) -> Value {
    object["apiVersion"] = kind.api_version().into();
    object["kind"] = kind.kind.as_ref().into();
    object["metadata"]["uid"] = object::new_uid().into();
    object["metadata"]["creationTimestamp"] = object::timestamp_after(0).into();
    object
}
