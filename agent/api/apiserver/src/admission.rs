//! The admission layer: plugins that change or reject requests before their objects are stored.
//!
//! All plugins are in one list, in upstream's order. A request first passes the mutating part of each plugin.
//! Then its object is validated, and after that it passes the validating part of each plugin.

mod attributes;
mod certificates;
mod default_classes;
mod dynamic;
mod mutation;
mod namespace_boundary;
mod namespace_lifecycle;
mod node_restriction;
mod pods;
mod resource_quota;
mod returning_nodes;
mod settings_object;
mod storage_protection;

pub(crate) use attributes::{AdmissionAttributes, AdmissionOperation};
pub(crate) use default_classes::unserved_ingress_warning;
pub(crate) use mutation::MutationRequest;
pub(crate) use pods::default_tolerations::preserve_default_tolerations;
pub use returning_nodes::{replaced_node_writes, revoked_node_write};

use crate::request::RequestContext;
use crate::service_account_tokens::ServiceAccountTokens;
use crate::status::Result;
use crate::storage::ObjectStorage;
use crate::webhook_client::WebhookClient;
use futures::future::BoxFuture;
use serde_json::Value;
use std::collections::BTreeSet;
use std::sync::Arc;
use store::KvWrite;

/// Names of upstream's admission plugins, which `--disable-admission` accepts. Some have no counterpart here:
/// disabling them has no effect, so that command lines written for upstream work.
pub const ADMISSION_PLUGINS: &[&str] = &[
    "CertificateApproval",
    "CertificateSigning",
    "CertificateSubjectRestriction",
    "DefaultIngressClass",
    "DefaultStorageClass",
    "DefaultTolerationSeconds",
    "LimitRanger",
    "MutatingAdmissionPolicy",
    "MutatingAdmissionWebhook",
    "NamespaceLifecycle",
    "NodeRestriction",
    "PersistentVolumeClaimResize",
    "PodResizeValidator",
    "PodSecurity",
    "PodTopologyLabels",
    "Priority",
    "ResourceQuota",
    "RuntimeClass",
    "ServiceAccount",
    "StorageObjectInUseProtection",
    "TaintNodesByCondition",
    "ValidatingAdmissionPolicy",
    "ValidatingAdmissionWebhook",
];

/// The name of plugins that cannot be disabled.
const ALWAYS: &str = "";

/// Returns all plugins in upstream's order, each with the name by which it can be disabled.
fn ordered_plugins(
    tokens: Arc<ServiceAccountTokens>,
    webhook_client: &Arc<WebhookClient>,
) -> Vec<(&'static str, Box<dyn AdmissionPlugin>)> {
    vec![
        // Its condition is part of each transaction, so that no object outlives its namespace.
        (ALWAYS, Box::new(namespace_lifecycle::NamespaceLifecycle)),
        ("LimitRanger", Box::new(pods::limit_ranger::LimitRanger)),
        ("ServiceAccount", Box::new(pods::service_account::ServiceAccountAdmission)),
        (ALWAYS, Box::new(pods::service_account::TokenSecretAdmission(tokens))),
        ("NodeRestriction", Box::new(node_restriction::NodeRestriction)),
        (ALWAYS, Box::new(returning_nodes::ReturningNodes)),
        ("PodSecurity", Box::new(pods::pod_security::PodSecurity)),
        (ALWAYS, Box::new(namespace_boundary::NamespaceBoundary)),
        ("Priority", Box::new(pods::priority::PodPriority)),
        ("DefaultTolerationSeconds", Box::new(pods::default_tolerations::DefaultTolerationSeconds)),
        (ALWAYS, Box::new(default_classes::LegacyStorageClass)),
        ("DefaultStorageClass", Box::new(default_classes::DefaultStorageClass)),
        ("PersistentVolumeClaimResize", Box::new(default_classes::PersistentVolumeClaimResize)),
        ("StorageObjectInUseProtection", Box::new(storage_protection::StorageObjectInUseProtection)),
        ("RuntimeClass", Box::new(pods::runtime_class::RuntimeClassAdmission)),
        ("CertificateApproval", Box::new(certificates::SignerPermission::TO_APPROVE)),
        ("CertificateSigning", Box::new(certificates::SignerPermission::TO_SIGN)),
        ("CertificateSubjectRestriction", Box::new(certificates::CertificateSubjectRestriction)),
        ("DefaultIngressClass", Box::new(default_classes::DefaultIngressClass)),
        ("PodResizeValidator", Box::new(pods::pod_resize::PodResizeValidator)),
        (ALWAYS, Box::new(settings_object::SettingsValidation)),
        ("MutatingAdmissionPolicy", Box::new(dynamic::policies::MutatingPolicies::default())),
        (
            "MutatingAdmissionWebhook",
            Box::new(dynamic::webhooks::MutatingWebhooks(Arc::clone(webhook_client))),
        ),
        ("ValidatingAdmissionPolicy", Box::new(dynamic::policies::ValidatingPolicies::default())),
        (
            "ValidatingAdmissionWebhook",
            Box::new(dynamic::webhooks::ValidatingWebhooks(Arc::clone(webhook_client))),
        ),
        ("ResourceQuota", Box::new(resource_quota::ResourceQuotaAdmission)),
    ]
}

/// A plugin that can change or reject requests. A plugin implements the methods that it needs.
pub(crate) trait AdmissionPlugin: Send + Sync {
    /// Rejects an update because of its user and the stored object, whatever the new object is.
    fn authorize_update(
        &self,
        _storage: &ObjectStorage,
        _context: &RequestContext,
        _old_object: &Value,
    ) -> Result<()> {
        Ok(())
    }

    /// Changes the object or rejects the request, before the object is validated. Called again if a policy or
    /// webhook has changed the object.
    fn mutate(&self, _storage: &ObjectStorage, _request: &mut MutationRequest<'_>) -> Result<()> {
        Ok(())
    }

    /// Like `mutate`, for plugins that call other servers. Returns `None` if there is nothing to call.
    fn mutate_async<'r>(
        &'r self,
        _storage: &'r ObjectStorage,
        _request: &'r mut MutationRequest<'_>,
    ) -> Option<BoxFuture<'r, Result<()>>> {
        None
    }

    /// Accepts or rejects a request whose object is valid.
    fn validate(&self, _storage: &ObjectStorage, _request: &mut ValidationRequest<'_>) -> Result<()> {
        Ok(())
    }

    /// Like `validate`, for plugins that call other servers. Returns `None` if there is nothing to call.
    fn validate_async<'r>(
        &'r self,
        _storage: &'r ObjectStorage,
        _request: &'r AdmissionAttributes<'_>,
    ) -> Option<BoxFuture<'r, Result<()>>> {
        None
    }
}

/// A request whose object is valid and no longer changes.
pub(crate) struct ValidationRequest<'a> {
    pub attributes: AdmissionAttributes<'a>,
    /// Writes to commit in the same transaction as the object.
    pub writes: Vec<KvWrite>,
}

/// Why a plugin rejects an object. Clients see this text in the error `Forbidden`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct AdmissionDenial(pub String);

/// The enabled plugins.
pub(crate) struct AdmissionChain {
    storage: Arc<ObjectStorage>,
    plugins: Vec<Box<dyn AdmissionPlugin>>,
}

impl AdmissionChain {
    /// `disabled_plugins` contains names from [`ADMISSION_PLUGINS`].
    pub fn new(
        storage: Arc<ObjectStorage>,
        tokens: Arc<ServiceAccountTokens>,
        webhook_client: &Arc<WebhookClient>,
        disabled_plugins: &BTreeSet<String>,
    ) -> Self {
        let plugins = ordered_plugins(tokens, webhook_client).into_iter();
        let enabled_plugins =
            plugins.filter(|(name, _)| *name == ALWAYS || !disabled_plugins.contains(*name));
        Self { storage, plugins: enabled_plugins.map(|(_, plugin)| plugin).collect() }
    }

    /// Checks whether the user of a request may update this object.
    pub fn authorize_update(&self, context: &RequestContext, old_object: &Value) -> Result<()> {
        self.plugins.iter().try_for_each(|plugin| plugin.authorize_update(&self.storage, context, old_object))
    }

    /// Runs the mutating part of all plugins. If a policy or webhook changes the object, `restore` gets the
    /// object before and after the change, and restores the fields that belong to the server. Then all
    /// plugins run again. Returns the object, and writes to commit in the same transaction.
    pub async fn mutate(
        &self,
        mut request: MutationRequest<'_>,
        restore: impl Fn(&Value, Value) -> Result<Value> + Send + Sync,
    ) -> Result<(Value, Vec<KvWrite>)> {
        loop {
            for plugin in &self.plugins {
                plugin.mutate(&self.storage, &mut request)?;
                if let Some(future) = plugin.mutate_async(&self.storage, &mut request) {
                    future.await?;
                }
            }
            let Some((old_object, new_object)) = request.finish_round() else {
                return Ok((request.object.unwrap_or_default(), request.writes));
            };
            request.object = Some(restore(&old_object, new_object)?);
            request.writes.clear();
        }
    }

    /// Runs the validating part of all plugins. Returns writes to commit in the same transaction as the
    /// object.
    pub async fn validate(&self, attributes: AdmissionAttributes<'_>) -> Result<Vec<KvWrite>> {
        let mut request = ValidationRequest { attributes, writes: Vec::new() };
        for plugin in &self.plugins {
            plugin.validate(&self.storage, &mut request)?;
            if let Some(future) = plugin.validate_async(&self.storage, &request.attributes) {
                future.await?;
            }
        }
        Ok(request.writes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disabled_plugins_are_named_as_upstream() {
        let webhook_client = Arc::new(WebhookClient::new(0));
        let kv = || Arc::new(store::InMemoryKv::default());
        let storage = Arc::new(ObjectStorage::new(kv(), kv(), Arc::clone(&webhook_client)));
        let tokens =
            ServiceAccountTokens::new(storage, String::new(), tokio::sync::watch::channel(String::new()).1);
        for (name, _) in ordered_plugins(Arc::new(tokens), &webhook_client) {
            assert!(name == ALWAYS || ADMISSION_PLUGINS.contains(&name), "{name}");
        }
    }
}
