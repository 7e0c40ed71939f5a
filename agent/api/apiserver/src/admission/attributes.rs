//! What policies and webhooks see of a request, and whether their rules match it.

use std::sync::Arc;

use resources::KindDescriptor;
use resources::rules::pod_encryption::ENCRYPTION_ANNOTATIONS;
use resources::selectors::label_selector::Selector;
use serde_json::{Value, json};

use crate::authorization::resource_with_subresource;
use crate::object::{array_at, object_name, str_at};
use crate::request::RequestContext;
use crate::status::{Result, Status};
use crate::storage::ObjectStorage;

/// The API group of policies and webhook configurations.
pub(super) const ADMISSION_GROUP: &str = "admissionregistration.k8s.io";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AdmissionOperation {
    Create,
    Update,
    Delete,
    /// A connection to a pod, service or node.
    Connect,
}

impl AdmissionOperation {
    fn name(self) -> &'static str {
        match self {
            Self::Create => "CREATE",
            Self::Update => "UPDATE",
            Self::Delete => "DELETE",
            Self::Connect => "CONNECT",
        }
    }

    /// Returns the kind of the request's options.
    fn options_kind(self) -> Option<&'static str> {
        match self {
            Self::Create => Some("CreateOptions"),
            Self::Update => Some("UpdateOptions"),
            Self::Delete => Some("DeleteOptions"),
            Self::Connect => None,
        }
    }
}

/// A request as admission control sees it: upstream's `admission.Attributes`.
#[derive(Clone, Copy)]
pub(crate) struct AdmissionAttributes<'a> {
    pub context: &'a RequestContext,
    pub operation: AdmissionOperation,
    /// The kind of the request's target, or another version of it.
    pub kind: &'a KindDescriptor,
    pub object: Option<&'a Value>,
    pub old_object: Option<&'a Value>,
    /// Group, version and kind of `object` if they differ from `kind`: it may be a Scale or a Binding.
    pub object_gvk: Option<[&'static str; 3]>,
}

impl<'a> AdmissionAttributes<'a> {
    /// Returns the name of the object. A client can leave it to the server or to the new object.
    pub fn name(&self) -> &'a str {
        match &self.context.target.name {
            Some(name) => name,
            None => self.object.map(object_name).unwrap_or_default(),
        }
    }

    pub fn namespace(&self) -> Option<&'a str> {
        self.context.target.namespace.as_deref()
    }

    /// Returns `status` or another subresource; empty for the object itself.
    pub fn subresource(&self) -> &'a str {
        self.context.target.subresource()
    }

    /// Reports whether the request does `operation` on objects of this built-in kind, and not on a
    /// subresource.
    pub fn concerns(&self, operation: AdmissionOperation, group: &str, plural: &str) -> bool {
        self.operation == operation
            && self.subresource().is_empty()
            && self.kind.group == group
            && self.kind.plural == plural
    }

    /// Returns the error for a rejected request.
    pub fn forbidden(&self, message: &(impl std::fmt::Display + ?Sized)) -> Status {
        let name = self.object.or(self.old_object).map_or_else(|| self.name(), object_name);
        Status::forbidden(&self.kind.group, &self.kind.plural, name, &message.to_string())
    }

    /// Whether policies and webhooks are skipped: for writes by the server itself, for the configuration of
    /// admission control, and for the deletion of objects whose CustomResourceDefinition is being deleted. The
    /// webhooks of such a kind are often gone already.
    pub(super) fn is_exempt(&self) -> bool {
        let has_terminating_kind =
            || self.kind.custom_version().is_some_and(|version| version.is_terminating);
        self.context.is_internal
            || self.kind.group == ADMISSION_GROUP
            || self.publishes_node_key()
            || (self.operation == AdmissionOperation::Delete && has_terminating_kind())
    }

    /// Whether a node changes only its annotations for encryption. Its key is new after each boot, and no webhook on another
    /// node can be reached before the other nodes know that key.
    fn publishes_node_key(&self) -> bool {
        let other_fields = |node: Option<&Value>| {
            let mut node = node?.clone();
            let metadata = node["metadata"].as_object_mut()?;
            metadata.remove("managedFields");
            let mut annotations = metadata.remove("annotations").unwrap_or(json!({}));
            annotations.as_object_mut()?.retain(|name, _| !ENCRYPTION_ANNOTATIONS.contains(&name.as_str()));
            Some((node, annotations))
        };
        self.concerns(AdmissionOperation::Update, "", "nodes")
            && self.context.user.node_name() == Some(self.name())
            && other_fields(self.object).is_some_and(|new| Some(new) == other_fields(self.old_object))
    }

    fn resource_with_subresource(&self) -> String {
        resource_with_subresource(&self.kind.plural, self.subresource())
    }

    /// Builds the `AdmissionRequest` for webhooks and policies. `requested_kind` is the kind in the client's
    /// request. Its version can be different from that of `self.kind`.
    pub(super) fn build_admission_request(&self, requested_kind: &KindDescriptor) -> Value {
        let kind = |kind: &KindDescriptor| match self.object_gvk {
            Some([group, version, kind]) => json!({"group": group, "version": version, "kind": kind}),
            None => json!({"group": kind.group, "version": kind.version, "kind": kind.kind}),
        };
        let resource = |kind: &KindDescriptor| json!({"group": kind.group, "version": kind.version, "resource": kind.plural});
        let (user, subresource) = (&self.context.user, self.subresource());
        json!({
            "kind": kind(self.kind), "resource": resource(self.kind), "subResource": subresource,
            "requestKind": kind(requested_kind), "requestResource": resource(requested_kind),
            "requestSubResource": subresource, "name": self.name(),
            "namespace": self.namespace().unwrap_or_default(), "operation": self.operation.name(),
            "userInfo": {"username": user.name, "uid": user.uid.as_deref().unwrap_or_default(),
                "groups": user.groups, "extra": user.extra},
            "dryRun": self.context.dry_run, "options": self.operation_options(),
        })
    }

    fn operation_options(&self) -> Value {
        let Some(kind) = self.operation.options_kind() else { return Value::Null };
        let mut options = json!({"kind": kind, "apiVersion": "meta.k8s.io/v1"});
        if self.context.dry_run {
            options["dryRun"] = json!(["All"]);
        }
        if !self.context.field_manager.is_empty() {
            options["fieldManager"] = self.context.field_manager.as_str().into();
        }
        options
    }

    pub(super) fn matches_rules(&self, rules: &[Value]) -> bool {
        let resource = self.resource_with_subresource();
        rules.iter().any(|rule| {
            let list_matches = |field: &str, value: &str| {
                array_at(rule, field)
                    .iter()
                    .filter_map(Value::as_str)
                    .any(|item| item == "*" || item == value)
            };
            let names = array_at(rule, "/resourceNames");
            list_matches("/operations", self.operation.name())
                && list_matches("/apiGroups", &self.kind.group)
                && list_matches("/apiVersions", &self.kind.version)
                && array_at(rule, "/resources")
                    .iter()
                    .filter_map(Value::as_str)
                    .any(|entry| rule_matches_resource(entry, &resource))
                && (names.is_empty() || names.iter().any(|name| name == self.name()))
                && match str_at(rule, "/scope") {
                    "Cluster" => !self.kind.namespaced,
                    "Namespaced" => self.kind.namespaced,
                    _ => true,
                }
        })
    }

    /// Whether the namespace selector and the object selector match the request.
    pub(super) fn matches_selectors(&self, matcher: &Value, namespace: Option<&Value>) -> bool {
        let selector_matches = |object: Option<&Value>, field: &str| {
            let selector = &matcher[field];
            if selector.as_object().is_none_or(serde_json::Map::is_empty) {
                return true;
            }
            let labels = object.and_then(|object| object.pointer("/metadata/labels"));
            Selector::from_label_selector(selector).is_ok_and(|selector| selector.matches(labels))
        };
        let object = self.object.or(self.old_object);
        let request_namespace = if self.kind.plural == "namespaces" { object } else { namespace };
        (request_namespace.is_none() || selector_matches(request_namespace, "namespaceSelector"))
            && (selector_matches(self.object, "objectSelector") && self.object.is_some()
                || selector_matches(self.old_object, "objectSelector") && self.old_object.is_some())
    }

    /// Returns the Namespace object of the request's target.
    pub(super) fn namespace_object(&self, storage: &ObjectStorage) -> Option<Value> {
        self.namespace().and_then(|name| storage.get_object("", "namespaces", "", name))
    }

    /// Returns a different version of the request's kind that the rules match.
    pub(super) fn find_matching_version(
        &self,
        storage: &ObjectStorage,
        rules: &[Value],
    ) -> Option<Arc<KindDescriptor>> {
        let other_versions = storage.equivalent_kinds(self.kind);
        other_versions.into_iter().find(|kind| AdmissionAttributes { kind, ..*self }.matches_rules(rules))
    }
}

/// Whether an entry in a rule's `resources` matches: `pods`, `*`, `pods/*`, `*/scale`, `*/*`.
fn rule_matches_resource(rule: &str, resource: &str) -> bool {
    let (rule_plural, rule_subresource) = rule.split_once('/').unwrap_or((rule, ""));
    let (plural, subresource) = resource.split_once('/').unwrap_or((resource, ""));
    (rule_plural == "*" || rule_plural == plural)
        && (rule_subresource == subresource || rule_subresource == "*")
}

/// A request converted to the version that the rules of a policy or webhook name. If `kind` is `None`,
/// nothing was converted.
pub(super) struct VersionedAttributes {
    pub kind: Option<Arc<KindDescriptor>>,
    object: Option<Value>,
    old_object: Option<Value>,
}

impl VersionedAttributes {
    pub async fn convert(
        storage: &ObjectStorage,
        request: &AdmissionAttributes<'_>,
        kind: Option<Arc<KindDescriptor>>,
    ) -> Result<Self> {
        let mut result = Self { kind, object: None, old_object: None };
        if let Some(kind) = result.kind.as_ref().filter(|_| request.object_gvk.is_none()) {
            if let Some(object) = request.object {
                result.object = Some(storage.convert(request.kind, kind, object).await?);
            }
            if let Some(old) = request.old_object {
                result.old_object = Some(storage.convert(request.kind, kind, old).await?);
            }
        }
        Ok(result)
    }

    pub fn attributes<'v>(&'v self, request: &AdmissionAttributes<'v>) -> AdmissionAttributes<'v> {
        AdmissionAttributes {
            kind: self.kind.as_deref().unwrap_or(request.kind),
            object: self.object.as_ref().or(request.object),
            old_object: self.old_object.as_ref().or(request.old_object),
            ..*request
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_match_subresources_only_if_named() {
        for (rule, resource, expected) in [
            ("pods", "pods", true),
            ("pods", "pods/status", false),
            ("pods/*", "pods/status", true),
            ("*", "pods", true),
            ("*", "pods/status", false),
            ("*/*", "pods/status", true),
            ("*/*", "pods", true),
            ("*/scale", "deployments/scale", true),
            ("*/scale", "deployments", false),
        ] {
            assert_eq!(rule_matches_resource(rule, resource), expected, "{rule} {resource}");
        }
    }
}
