//! Reduces the objects that a node reads, and that are not its own, to the fields that its components need.
//!
//! Upstream's nodes cannot read these objects at all. Their other fields can contain passwords, such as environment
//! variables, arguments, mount options and annotations. The stored JSON is reduced before it is encoded, so that lists,
//! watches, Tables, metadata and protobuf all have the same fields.

use resources::encoding::field_mask::FieldMask;
use serde_json::Value;
use store::KvRecord;

use crate::authorization::{AuthorizationData, RequestAttributes, User, is_allowed_without_node_authorizer};
use crate::object::str_at;
use crate::processing_budget::ProcessingBudget;
use crate::request::{QueryParams, ResourceTarget};
use crate::status::{Result, Status};
use crate::verbs::SelectionPredicate;

/// The fields of all kinds. In each list of fields, a name after a list stands for that field of each item.
const IDENTITY_FIELDS: &[&str] = &[
    "/apiVersion",
    "/kind",
    "/metadata/namespace",
    "/metadata/name",
    "/metadata/uid",
    "/metadata/creationTimestamp",
    "/metadata/deletionTimestamp",
];

/// For network policies and status pages.
const POD_FIELDS: &[&str] = &[
    "/metadata/labels",
    "/metadata/finalizers",
    "/metadata/ownerReferences",
    "/spec/nodeName",
    "/spec/nodeSelector",
    "/spec/affinity/nodeAffinity",
    "/spec/volumes/persistentVolumeClaim/claimName",
    "/spec/hostNetwork",
    "/spec/overhead",
    "/spec/resources",
    "/spec/containers/name",
    "/spec/containers/image",
    "/spec/containers/ports",
    "/spec/containers/resources",
    "/spec/containers/livenessProbe/initialDelaySeconds",
    "/spec/containers/readinessProbe/initialDelaySeconds",
    "/spec/containers/startupProbe/initialDelaySeconds",
    "/spec/initContainers/name",
    "/spec/initContainers/image",
    "/spec/initContainers/ports",
    "/spec/initContainers/resources",
    "/spec/initContainers/restartPolicy",
    "/status/phase",
    "/status/reason",
    "/status/message",
    "/status/conditions",
    "/status/podIP",
    "/status/podIPs",
    "/status/containerStatuses",
    "/status/initContainerStatuses",
];

/// For status pages.
const WORKLOAD_FIELDS: &[&str] = &[
    "/metadata/ownerReferences",
    "/spec/paused",
    "/spec/progressDeadlineSeconds",
    "/spec/updateStrategy",
    "/spec/replicas",
    "/spec/completions",
    "/spec/suspend",
    "/spec/template/metadata/labels",
    "/status",
];

/// For status pages.
const CRON_JOB_FIELDS: &[&str] =
    &["/metadata/annotations", "/spec/schedule", "/spec/timeZone", "/spec/suspend", "/status"];

/// For status pages.
const CLAIM_FIELDS: &[&str] =
    &["/spec/resources/requests", "/spec/storageClassName", "/spec/volumeName", "/status"];

/// For local volumes, their copies, and status pages.
const VOLUME_FIELDS: &[&str] = &[
    "/metadata/annotations",
    "/spec/accessModes",
    "/spec/capacity",
    "/spec/claimRef",
    "/spec/hostPath",
    "/spec/local",
    "/spec/nodeAffinity",
    "/spec/persistentVolumeReclaimPolicy",
    "/spec/storageClassName",
    "/status",
];

/// For the pod network, floating addresses and status pages.
const NODE_FIELDS: &[&str] = &["/metadata/labels", "/metadata/annotations", "/spec", "/status"];

/// For network policies, Gateways and the settings of floating addresses.
const NAMESPACE_FIELDS: &[&str] = &["/metadata/labels", "/metadata/annotations", "/status/phase"];

/// Where a kind's fields include annotations, only those with these prefixes are kept.
const ANNOTATION_PREFIXES: [&str; 2] = ["bramble.io/", "pv.kubernetes.io/"];

/// With these reasons, the message of a terminated container is from the kubelet. Any other can be the end of its log.
const KUBELET_TERMINATION_REASONS: [&str; 3] = ["StartError", "ContainerCannotRun", "ContainerStatusUnknown"];

/// The fields that one request of a node may read.
pub(in crate::http) struct NodeProjection {
    mask: FieldMask,
    node: String,
    /// The field that has the node's name in its own objects, which it reads completely.
    owner_pointer: Option<&'static str>,
}

impl NodeProjection {
    /// Returns `None` if an authorized request may read complete objects. Refuses selectors for other fields, because
    /// the result would reveal their values.
    pub fn for_request(
        user: &User,
        target: &ResourceTarget,
        query: &QueryParams,
        attributes: &RequestAttributes<'_>,
        facts: &dyn AuthorizationData,
    ) -> Result<Option<Self>> {
        let is_read =
            ["get", "list", "watch"].contains(&attributes.verb) && attributes.subresource.is_empty();
        let Some(node) = user.node_name().filter(|_| is_read) else { return Ok(None) };
        let RequestAttributes { group, plural, name, .. } = *attributes;
        let (fields, owner_pointer) = match (group, plural) {
            ("", "pods") => (POD_FIELDS, Some("/spec/nodeName")),
            ("", "nodes") => (NODE_FIELDS, Some("/metadata/name")),
            ("", "namespaces") => (NAMESPACE_FIELDS, None),
            // Only the claims of the node's own pods are authorized by name.
            ("", "persistentvolumeclaims") if name.is_empty() => (CLAIM_FIELDS, None),
            ("", "persistentvolumes") if !facts.node_references_object(node, "", plural, name) => {
                (VOLUME_FIELDS, None)
            }
            ("apps", "deployments" | "statefulsets" | "daemonsets") | ("batch", "jobs") => {
                (WORKLOAD_FIELDS, None)
            }
            ("batch", "cronjobs") => (CRON_JOB_FIELDS, None),
            _ => return Ok(None),
        };
        // This has to be the selection of the verb: a name in the path replaces the field selector.
        let selection = match &target.name {
            None => SelectionPredicate::from_query(&target.kind, query)?,
            Some(_) if attributes.verb == "get" => SelectionPredicate::default(),
            Some(name) => {
                SelectionPredicate::from_query(&target.kind, query)?.with_name(&target.kind, name)?
            }
        };
        // Most watches of a node select its own objects, and their events need not be parsed.
        let selects_own_objects = owner_pointer
            .is_some_and(|pointer| selection.required_value(&to_field_name(pointer)) == Some(node));
        if selects_own_objects || is_allowed_without_node_authorizer(user, attributes, facts) {
            return Ok(None);
        }
        let pointers = || IDENTITY_FIELDS.iter().chain(fields).copied();
        let is_visible = |compared: &str| {
            let mut rests = pointers().filter_map(|pointer| compared.strip_prefix(pointer));
            rests.any(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        if let Some(pointer) = selection.compared_pointers().find(|pointer| !is_visible(pointer)) {
            let message = format!("node {node:?} cannot select objects by {}", to_field_name(pointer));
            return Err(Status::forbidden(group, plural, name, &message));
        }
        let mask = FieldMask::from_pointers(pointers())
            .ok_or_else(|| Status::internal_error("the fields for nodes are not valid"))?;
        Ok(Some(Self { mask, node: node.to_owned(), owner_pointer }))
    }

    /// Removes the fields that the node may not read from a stored object.
    pub fn reduce_record(&self, record: &mut KvRecord) -> Result<()> {
        let undecodable = || Status::internal_error(format!("cannot decode stored object {}", record.key));
        let mut object = self.parse_fields(&record.value).ok_or_else(undecodable)?;
        if self.owner_pointer.is_some_and(|pointer| str_at(&object, pointer) == self.node) {
            return Ok(());
        }
        if let Some(Value::Object(annotations)) = object.pointer_mut("/metadata/annotations") {
            annotations.retain(|key, _| ANNOTATION_PREFIXES.iter().any(|prefix| key.starts_with(prefix)));
        }
        remove_termination_messages(&mut object);
        record.value = serde_json::to_vec(&object).map_err(Status::internal_error)?.into();
        Ok(())
    }

    pub async fn reduce_records(&self, records: &mut [KvRecord]) -> Result<()> {
        let mut budget = ProcessingBudget::default();
        for record in records {
            budget.consume(record.value.len()).await;
            self.reduce_record(record)?;
        }
        Ok(())
    }

    fn parse_fields(&self, json: &[u8]) -> Option<Value> {
        self.mask.parse(json).or_else(|| {
            // An object of an earlier version can have a null where the mask expects fields.
            let mut object = serde_json::from_slice(json).ok()?;
            resources::encoding::yaml::remove_null_fields(&mut object);
            self.mask.parse(&serde_json::to_vec(&object).ok()?)
        })
    }
}

/// Converts `/spec/nodeName` to `spec.nodeName`.
fn to_field_name(pointer: &str) -> String {
    pointer.trim_start_matches('/').replace('/', ".")
}

fn remove_termination_messages(object: &mut Value) {
    for list in ["/status/containerStatuses", "/status/initContainerStatuses"] {
        for status in object.pointer_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            for state in ["/state/terminated", "/lastState/terminated"] {
                let Some(Value::Object(termination)) = status.pointer_mut(state) else { continue };
                let reason = termination.get("reason").and_then(Value::as_str).unwrap_or_default();
                if !KUBELET_TERMINATION_REASONS.contains(&reason) {
                    termination.remove("message");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unexpected_values_never_reveal_an_object() {
        let mask = FieldMask::from_pointers(WORKLOAD_FIELDS.iter().copied()).unwrap();
        let projection = NodeProjection { mask, node: "n1".into(), owner_pointer: None };
        let reduce = |json: &'static str| {
            let mut record =
                KvRecord { key: "key".into(), value: json.into(), create_revision: 1, mod_revision: 1 };
            projection.reduce_record(&mut record).ok().map(|()| record.value)
        };
        let with_null = r#"{"spec":{"template":{"metadata":null,"spec":"hunter2"}}}"#;
        assert_eq!(reduce(with_null).unwrap(), r#"{"spec":{"template":{}}}"#);
        assert_eq!(reduce(r#"{"spec":{"template":"hunter2"}}"#), None);
    }
}
