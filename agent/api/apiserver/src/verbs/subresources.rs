//! The subresources `scale`, `binding`, `token` and `finalize`.

use resources::KindDescriptor;
use resources::selectors::label_selector::Selector;
use serde_json::{Value, json};
use store::{CommitError, KvWrite, Precondition};

use super::ResourceVerbs;
use super::apply::merge_configuration;
use super::server_fields::ObjectPart;
use crate::admission::{AdmissionAttributes, AdmissionOperation, MutationRequest};
use crate::object::{self, str_at};
use crate::request::{FieldOwnership, RequestContext, ResourceTarget};
use crate::status::{Result, Status};
use crate::storage::{WriteKind, decode_record, encode_object};

/// How often the assignment of a pod to a node is retried if the pod changes in the meantime.
const MAX_BIND_ATTEMPTS: usize = 64;

/// Group, version and kind of the object that admission control sees for a write to `scale`.
pub(super) const SCALE_GVK: [&str; 3] = ["autoscaling", "v1", "Scale"];
const BINDING_GVK: [&str; 3] = ["", "v1", "Binding"];
const TOKEN_REQUEST_GVK: [&str; 3] = ["authentication.k8s.io", "v1", "TokenRequest"];

impl ResourceVerbs {
    /// Runs admission control for an object that a client sends to a subresource or to open a connection.
    /// Returns the object, which policies and webhooks can change.
    pub async fn admit_subresource_object(
        &self,
        context: &RequestContext,
        operation: AdmissionOperation,
        object_gvk: [&'static str; 3],
        object: Value,
    ) -> Result<Value> {
        let request =
            MutationRequest::new(context, operation, Some(object), None).with_object_gvk(object_gvk);
        let (object, _) = self.admission.mutate(request, |_, new_object| Ok(new_object)).await?;
        let attributes = AdmissionAttributes {
            context,
            operation,
            kind: &context.target.kind,
            object: Some(&object),
            old_object: None,
            object_gvk: Some(object_gvk),
        };
        self.admission.validate(attributes).await?;
        Ok(object)
    }

    /// Returns the autoscaling/v1 Scale of an object.
    pub async fn get_scale(&self, target: &ResourceTarget) -> Result<Value> {
        Ok(to_scale(&target.kind, &decode_record(&target.kind, &self.get_record(target).await?)?))
    }

    /// Sets an object's replicas to those in its changed Scale.
    pub async fn update_scale(
        &self,
        context: &RequestContext,
        mut change: impl FnMut(&Value) -> Result<Value> + Send,
    ) -> Result<Value> {
        let kind = &context.target.kind;
        let make = |old: &Value| {
            let scale = change(&to_scale(kind, old))?;
            let replicas = scale["spec"]["replicas"].clone();
            let replicas = if replicas.is_null() { json!(0) } else { replicas };
            if !replicas.is_i64() && !replicas.is_u64() {
                let status =
                    if context.verb == "patch" { Status::unprocessable } else { Status::bad_request };
                return Err(status("spec.replicas is not a number"));
            }
            let pointer = kind.scale_paths().spec_replicas;
            let mut new = if context.field_ownership == FieldOwnership::Update {
                let mut new = old.clone();
                set_at_pointer(&mut new, &pointer, replicas);
                new
            } else {
                let mut configuration = json!({"apiVersion": old["apiVersion"], "kind": old["kind"]});
                set_at_pointer(&mut configuration, &pointer, replicas);
                merge_configuration(context, Some(old), &configuration)?
            };
            let resource_version = str_at(&scale, "/metadata/resourceVersion").to_owned();
            if !resource_version.is_empty() {
                object::metadata_mut(&mut new).insert("resourceVersion".into(), resource_version.into());
            }
            Ok(new)
        };
        Ok(to_scale(kind, &self.guaranteed_update(context, ObjectPart::AllButStatus, make).await?))
    }

    /// Assigns a pod to a node. The Binding names the node.
    pub async fn bind_pod(&self, context: &RequestContext, binding: Value) -> Result<()> {
        let binding =
            self.admit_subresource_object(context, AdmissionOperation::Create, BINDING_GVK, binding).await?;
        let (target, kind, name) = (&context.target, &context.target.kind, context.target.name());
        let node = str_at(&binding, "/target/name");
        if node.is_empty() {
            return Err(Status::bad_request("Binding: target.name: Required value"));
        }
        let target_kind = str_at(&binding, "/target/kind");
        if !["", "Node"].contains(&target_kind) {
            let message = format!(
                "Binding: target.kind: Unsupported value: {target_kind:?}: supported values: \"Node\""
            );
            return Err(Status::bad_request(message));
        }
        for _ in 0..MAX_BIND_ATTEMPTS {
            let record = self.storage.get_record(kind, target.namespace.as_deref(), name)?;
            let mut pod = decode_record(kind, &record)?;
            let expected_uid = str_at(&binding, "/metadata/uid");
            if !expected_uid.is_empty() && expected_uid != str_at(&pod, "/metadata/uid") {
                return Err(Status::conflict(
                    kind,
                    name,
                    "the pod was deleted, and another one has its name",
                ));
            }
            if object::is_deleting(&pod) {
                return Err(Status::conflict(
                    kind,
                    name,
                    &format!("pod {name} is being deleted, cannot be assigned to a host"),
                ));
            }
            let current_node = str_at(&pod, "/spec/nodeName");
            if !current_node.is_empty() {
                return Err(Status::conflict(
                    kind,
                    name,
                    &format!("pod {name} is already assigned to node {current_node:?}"),
                ));
            }
            if !object::array_at(&pod, "/spec/schedulingGates").is_empty() {
                return Err(Status::conflict(
                    kind,
                    name,
                    &format!("pod {name} has non-empty .spec.schedulingGates"),
                ));
            }
            add_binding_annotations(kind, &mut pod, &binding)?;
            if context.dry_run {
                return Ok(());
            }
            pod["spec"]["nodeName"] = node.into();
            set_pod_scheduled(&mut pod);
            let value = Some(encode_object(kind, &mut pod)?);
            let write = KvWrite {
                key: record.key.to_string(),
                precondition: Precondition::ModRevision(record.mod_revision),
                value,
            };
            match self.storage.commit(context, WriteKind::Update, vec![write]).await {
                Ok(_) => return Ok(()),
                Err(CommitError::Conflict { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(Status::object_modified(kind, name))
    }

    /// Creates a token for a service account, and returns the TokenRequest with it.
    pub async fn create_token(&self, context: &RequestContext, token_request: Value) -> Result<Value> {
        let operation = AdmissionOperation::Create;
        let token_request =
            self.admit_subresource_object(context, operation, TOKEN_REQUEST_GVK, token_request).await?;
        self.tokens.create_token(&context.user, &self.get(&context.target)?, token_request)
    }

    /// Sets the finalizers of a namespace. A terminating namespace without finalizers is removed.
    pub async fn finalize_namespace(&self, context: &RequestContext, namespace: &Value) -> Result<Value> {
        let finalizers = namespace["spec"]["finalizers"].clone();
        let make = |old: &Value| {
            let mut new = old.clone();
            new["spec"]["finalizers"] = if finalizers.is_array() { finalizers.clone() } else { json!([]) };
            Ok(new)
        };
        self.guaranteed_update(context, ObjectPart::Everything, make).await
    }
}

/// Copies the annotations of a Binding to its pod. They must be valid as an update of the pod.
fn add_binding_annotations(kind: &KindDescriptor, pod: &mut Value, binding: &Value) -> Result<()> {
    let Some(annotations) = binding["metadata"]["annotations"].as_object().filter(|map| !map.is_empty())
    else {
        return Ok(());
    };
    let old = pod.clone();
    object::map_field_mut(object::metadata_mut(pod), "annotations").extend(annotations.clone());
    let causes = kind.validate(pod, Some(&old));
    if causes.is_empty() { Ok(()) } else { Err(Status::invalid(kind, object::object_name(pod), &causes)) }
}

/// Sets a pod's condition `PodScheduled`.
fn set_pod_scheduled(pod: &mut Value) {
    let status = object::map_field_mut(object::ensure_map(pod), "status");
    let conditions = status.entry("conditions").or_insert_with(|| json!([]));
    if let Some(conditions) = conditions.as_array_mut() {
        conditions.retain(|c| c["type"] != "PodScheduled");
        let now = object::timestamp_after(0);
        conditions.push(json!({"type": "PodScheduled", "status": "True", "lastProbeTime": null, "lastTransitionTime": now}));
    }
}

/// Sets the value at a JSON pointer, and creates missing parents.
pub(super) fn set_at_pointer(object: &mut Value, pointer: &str, value: Value) {
    let mut field = object;
    for name in pointer.split('/').skip(1) {
        let name = name.replace("~1", "/").replace("~0", "~");
        field = object::ensure_map(field).entry(name).or_insert(Value::Null);
    }
    *field = value;
}

/// Converts an object to its autoscaling/v1 Scale.
pub(super) fn to_scale(kind: &KindDescriptor, object: &Value) -> Value {
    let meta = &object["metadata"];
    let paths = kind.scale_paths();
    let number = |pointer: &str| object.pointer(pointer).and_then(Value::as_i64).unwrap_or(0);
    let selector = &object["spec"]["selector"];
    // The selector of a ReplicationController is a map of labels.
    let is_label_map = selector.as_object().is_some_and(|map| map.values().all(Value::is_string));
    let selector = match (kind.custom_version(), &paths.label_selector) {
        (_, Some(pointer)) => str_at(object, pointer).to_owned(),
        (Some(_), None) => String::new(),
        (None, _) if is_label_map => Selector::from_labels(selector).to_string(),
        (None, _) => Selector::from_label_selector(selector).map(|s| s.to_string()).unwrap_or_default(),
    };
    let mut scale = json!({
        "kind": "Scale", "apiVersion": "autoscaling/v1",
        "metadata": {"name": meta["name"], "namespace": meta["namespace"], "uid": meta["uid"],
            "resourceVersion": meta["resourceVersion"], "creationTimestamp": meta["creationTimestamp"]},
        "spec": {"replicas": number(&paths.spec_replicas)},
        "status": {"replicas": number(&paths.status_replicas)},
    });
    if !selector.is_empty() {
        scale["status"]["selector"] = selector.into();
    }
    scale
}
