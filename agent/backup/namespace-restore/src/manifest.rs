//! Separates what the owner has written into an object from what the cluster has added.

use resources::{array_at, str_at};
use serde_json::{Map, Value, json};

use crate::object::{CLAIMS, JOBS, PODS, RESTORED_ANNOTATION, SERVICES, StateObject, VOLUMES};

/// Controllers record the state of one object in the annotations with these prefixes.
const CONTROLLER_ANNOTATIONS: [&str; 9] = [
    RESTORED_ANNOTATION,
    "bramble.io/deletion",
    "deployment.kubernetes.io/",
    "deprecated.daemonset.template.generation",
    "kubernetes.io/service-account.uid",
    "pv.kubernetes.io/bind-completed",
    "pv.kubernetes.io/bound-by-controller",
    "volume.beta.kubernetes.io/storage-provisioner",
    "volume.kubernetes.io/",
];
const JOB_UID_LABELS: [&str; 2] = ["controller-uid", "batch.kubernetes.io/controller-uid"];
const CLUSTER_IP_FIELDS: [&str; 2] = ["clusterIP", "clusterIPs"];

fn is_controller_annotation(name: &str) -> bool {
    CONTROLLER_ANNOTATIONS.iter().any(|prefix| name.starts_with(prefix))
}

fn retain_fields(value: &mut Value, pointer: &str, keep: impl Fn(&str, &Value) -> bool) {
    if let Some(fields) = value.pointer_mut(pointer).and_then(Value::as_object_mut) {
        fields.retain(|name, value| keep(name, value));
    }
}

pub(crate) fn remove_fields(value: &mut Value, pointer: &str, names: &[&str]) {
    retain_fields(value, pointer, |name, _| !names.contains(&name));
}

fn copy_fields(target: &mut Value, source: &Value, names: &[&str]) {
    for name in names {
        if let Some(value) = source.get(name) {
            target[name] = value.clone();
        }
    }
}

impl StateObject {
    /// Returns the body of a request that creates the object again.
    pub(crate) fn to_manifest(&self) -> Value {
        let mut manifest = self.value.clone();
        let value = &mut manifest;
        remove_fields(value, "", &["status"]);
        match self.key.resource() {
            JOBS if value["spec"]["manualSelector"] != true => {
                remove_fields(value, "/spec", &["selector"]);
                remove_fields(value, "/metadata/labels", &JOB_UID_LABELS);
                remove_fields(value, "/spec/template/metadata/labels", &JOB_UID_LABELS);
            }
            PODS if self.is_placed_by_owner() => remove_fields(value, "/spec", &["ephemeralContainers"]),
            PODS => remove_fields(value, "/spec", &["ephemeralContainers", "nodeName"]),
            // Provisioners give these names to their volumes, which end with the claim.
            CLAIMS if self.text("/spec/volumeName").starts_with("pvc-") => {
                remove_fields(value, "/spec", &["volumeName"])
            }
            VOLUMES => remove_fields(value, "/spec/claimRef", &["uid", "resourceVersion"]),
            // A token is valid only for the UIDs of its Secret and its account. The API adds a new token.
            _ if self.is_account_token() => remove_fields(value, "", &["data"]),
            _ => {}
        }
        retain_fields(value, "/metadata/annotations", |name, _| !is_controller_annotation(name));
        retain_fields(value, "/metadata", |name, value| {
            matches!(name, "name" | "namespace" | "labels" | "annotations")
                && !value.as_object().is_some_and(Map::is_empty)
        });
        manifest
    }

    fn is_placed_by_owner(&self) -> bool {
        array_at(&self.value, "/metadata/managedFields").iter().any(|entry| {
            let spec = &entry["fieldsV1"]["f:spec"];
            spec["f:nodeName"].is_object() && spec["f:containers"].is_object()
        })
    }

    /// Returns the present object with the content of `manifest`.
    pub(crate) fn with_manifest(&self, manifest: &Value) -> Self {
        let (mut value, present) = (manifest.clone(), &self.value);
        let identity = ["uid", "resourceVersion", "finalizers", "ownerReferences"];
        copy_fields(&mut value["metadata"], &present["metadata"], &identity);
        copy_fields(&mut value, present, &["status"]);
        for (name, text) in present["metadata"]["annotations"].as_object().into_iter().flatten() {
            if is_controller_annotation(name) {
                value["metadata"]["annotations"][name] = text.clone();
            }
        }
        let has_address = |service: &Value| !matches!(str_at(service, "/spec/clusterIP"), "" | "None");
        match self.key.resource() {
            // A claim can neither shrink nor change its volume.
            CLAIMS => copy_fields(&mut value, present, &["spec"]),
            // Pods of other namespaces are using the present address.
            SERVICES if has_address(present) && has_address(&value) => {
                copy_fields(&mut value["spec"], &present["spec"], &CLUSTER_IP_FIELDS);
                copy_fields(&mut value["spec"], &present["spec"], &["ipFamilies", "ipFamilyPolicy"]);
            }
            _ if self.is_account_token() && value["type"] == present["type"] => {
                copy_fields(&mut value, present, &["data"])
            }
            _ => {}
        }
        Self { key: self.key.clone(), value }
    }

    pub(crate) fn matches_manifest(&self, manifest: &Value) -> bool {
        self.with_manifest(manifest).to_manifest() == self.to_manifest()
    }

    /// Whether this ReplicaSet would start pods that differ from the template of its Deployment.
    pub(crate) fn is_outdated_replica_set(&self, deployments: &[Self]) -> bool {
        let Some(owner) = self.owners().iter().find(|owner| owner["kind"] == "Deployment") else {
            return false;
        };
        let mut template = self.value["spec"]["template"].clone();
        remove_fields(&mut template, "/metadata/labels", &["pod-template-hash"]);
        let deployment = deployments.iter().find(|deployment| owner["uid"] == deployment.uid());
        // A paused Deployment would not create another ReplicaSet.
        self.value["spec"]["replicas"] != json!(0)
            && deployment
                .map(|deployment| &deployment.value["spec"])
                .is_none_or(|spec| spec["paused"] != true && spec["template"] != template)
    }
}

/// Lets the API choose the address or the node port in `field`, which the API has refused. Returns what was removed.
pub(crate) fn release_service_field(service: &mut Value, field: &str) -> Option<String> {
    if field == "spec.clusterIPs" {
        let address = service["spec"]["clusterIP"].as_str().filter(|address| *address != "None")?.to_owned();
        remove_fields(service, "/spec", &CLUSTER_IP_FIELDS);
        return Some(format!("cluster IP {address}"));
    }
    let pointer = format!("/{}", field.replace(['.', '['], "/").replace(']', ""));
    let (parent, name) =
        pointer.rsplit_once('/').filter(|(_, name)| matches!(*name, "nodePort" | "healthCheckNodePort"))?;
    Some(format!("node port {}", service.pointer_mut(parent)?.as_object_mut()?.remove(name)?))
}
