//! The objects in manifests.

use std::fmt;

use resources::encoding::yaml::UnquotedString;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The namespace of objects whose manifest names none.
pub(crate) const DEFAULT_NAMESPACE: &str = "default";

/// Identifies an object as its manifest does.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ObjectId {
    pub api_version: String,
    pub kind: String,
    /// Empty if the manifest names no namespace.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    pub name: String,
}

/// An object of a manifest.
#[derive(Clone, Debug, PartialEq)]
pub struct ManifestObject {
    pub id: ObjectId,
    /// The position of its document in the file, from 1.
    pub document: usize,
    pub content: Value,
    pub unquoted_strings: Vec<UnquotedString>,
}

impl ObjectId {
    pub fn group(&self) -> &str {
        self.api_version.split_once('/').map_or("", |(group, _)| group)
    }

    /// Whether both ids mean the same object. They may name different versions of its API.
    pub(crate) fn is_same_object(&self, other: &Self, is_namespaced: bool) -> bool {
        self.group() == other.group()
            && self.kind == other.kind
            && self.name == other.name
            && (!is_namespaced || self.namespace_or_default() == other.namespace_or_default())
    }

    pub fn namespace_or_default(&self) -> &str {
        if self.namespace.is_empty() { DEFAULT_NAMESPACE } else { &self.namespace }
    }

    /// Objects with a lower number are applied first, and deleted last. Webhooks come last, as they would reject
    /// objects until their server runs.
    pub fn apply_order(&self) -> u8 {
        match (self.group(), self.kind.as_str()) {
            ("", "Namespace") => 0,
            ("apiextensions.k8s.io", "CustomResourceDefinition") => 1,
            (
                "",
                "ConfigMap" | "LimitRange" | "PersistentVolume" | "ResourceQuota" | "Secret"
                | "ServiceAccount",
            )
            | ("rbac.authorization.k8s.io" | "scheduling.k8s.io" | "storage.k8s.io", _) => 2,
            ("admissionregistration.k8s.io" | "apiregistration.k8s.io", _) => 4,
            _ => 3,
        }
    }
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, namespace, name, .. } = self;
        if namespace.is_empty() { write!(f, "{kind} {name}") } else { write!(f, "{kind} {namespace}/{name}") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(api_version: &str, kind: &str, namespace: &str) -> ObjectId {
        let [api_version, kind, namespace] = [api_version, kind, namespace].map(str::to_owned);
        ObjectId { api_version, kind, namespace, name: "a".to_owned() }
    }

    #[test]
    fn ids_are_compared_without_version_and_with_default_namespace() {
        let job = id("batch/v1", "CronJob", "");
        assert!(job.is_same_object(&id("batch/v1beta1", "CronJob", "default"), true));
        assert!(!job.is_same_object(&id("batch/v1", "CronJob", "other"), true));
        assert!(!job.is_same_object(&id("v1", "CronJob", ""), true));
        assert!(id("v1", "Node", "x").is_same_object(&id("v1", "Node", ""), false));
    }

    #[test]
    fn namespaces_and_definitions_are_applied_first() {
        let mut ids = [
            id("admissionregistration.k8s.io/v1", "ValidatingWebhookConfiguration", ""),
            id("apps/v1", "Deployment", ""),
            id("v1", "ServiceAccount", ""),
            id("apiextensions.k8s.io/v1", "CustomResourceDefinition", ""),
            id("v1", "Namespace", ""),
        ];
        ids.sort_by_key(ObjectId::apply_order);
        let kinds = ids.each_ref().map(|id| id.kind.as_str());
        assert_eq!(
            kinds,
            [
                "Namespace",
                "CustomResourceDefinition",
                "ServiceAccount",
                "Deployment",
                "ValidatingWebhookConfiguration"
            ]
        );
    }
}
