//! The NodeRestriction admission plugin: limits what nodes can write. Without it, an attacker on one node
//! could label that node so that it gets the pods of other nodes, with their Secrets.
//!
//! The rules also apply if a role gives a node further permissions. Tokens are checked where they are signed.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use resources::find_object_reference;
use serde_json::Value;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::prelude::FromDer;

use super::{AdmissionAttributes, AdmissionDenial, AdmissionOperation, AdmissionPlugin, MutationRequest};
use crate::authorization::NODE_LEASE_NAMESPACE;
use crate::object::{array_at, str_at};
use crate::status::Result;
use crate::storage::ObjectStorage;

pub(super) struct NodeRestriction;

type Verdict = std::result::Result<(), AdmissionDenial>;

impl AdmissionPlugin for NodeRestriction {
    fn mutate(&self, storage: &ObjectStorage, request: &mut MutationRequest<'_>) -> Result<()> {
        let attributes = request.attributes();
        let Some(node) = attributes.context.user.node_name() else { return Ok(()) };
        // Policies and webhooks may add to an object what the node itself may not.
        if request.rounds.is_reinvocation() || attributes.operation == AdmissionOperation::Connect {
            return Ok(());
        }
        validate_node_request(storage, node, &attributes).map_err(|denial| attributes.forbidden(&denial))
    }
}

fn validate_node_request(storage: &ObjectStorage, node: &str, request: &AdmissionAttributes<'_>) -> Verdict {
    use AdmissionOperation::{Create, Delete, Update};
    let (old, new) = (request.old_object.unwrap_or(&Value::Null), request.object.unwrap_or(&Value::Null));
    let (namespace, name) = (request.namespace().unwrap_or_default(), request.name());
    let require = |is_allowed: bool, message: &str| match is_allowed {
        true => Ok(()),
        false => Err(AdmissionDenial(format!("node {node:?} {message}"))),
    };
    let require_own = |object: &Value, action: &str| {
        let message = format!("can only {action} with spec.nodeName set to itself");
        require(str_at(object, "/spec/nodeName") == node, &message)
    };
    match (&*request.kind.group, &*request.kind.plural, request.subresource(), request.operation) {
        ("", "pods", "", Create) => {
            validate_mirror_pod(node, new)?;
            let node_object = storage.get_object("", "nodes", "", node).unwrap_or_default();
            validate_mirror_pod_owner(node, str_at(&node_object, "/metadata/uid"), new)
        }
        ("", "pods", "", Delete) => require_own(old, "delete pods"),
        ("", "pods", "status", Update) => {
            require_own(old, "update pod status for pods")?;
            validate_pod_status_update(node, old, new)
        }
        ("", "pods", "eviction", Create) => storage
            .get_object("", "pods", namespace, name)
            .map_or(Ok(()), |pod| require_own(&pod, "evict pods")),
        ("", "pods", ..) => {
            require(false, "can only create mirror pods, and update the status of, evict or delete its pods")
        }
        ("", "nodes", _, operation) => {
            require(name == node, &format!("is not allowed to modify node {name:?}"))?;
            let source = &new["spec"]["configSource"];
            require(
                source.is_null() || *source == old["spec"]["configSource"],
                "is not allowed to set configSource",
            )?;
            match operation {
                Create => validate_new_node_labels(node, new),
                Update => validate_node_update(node, old, new),
                _ => Ok(()),
            }
        }
        ("", "persistentvolumeclaims", "status", Update) => validate_claim_update(node, old, new),
        ("", "persistentvolumeclaims", ..) => require(false, "may only update the status of claims"),
        ("coordination.k8s.io", "leases", ..) => require(
            name == node && namespace == NODE_LEASE_NAMESPACE,
            "can only access node lease with the same name as the requesting node",
        ),
        ("storage.k8s.io", "csinodes", ..) => {
            require(name == node, "can only access CSINode with the same name as the requesting node")
        }
        ("resource.k8s.io", "resourceslices", _, operation) => {
            require_own(if operation == Create { new } else { old }, "write ResourceSlices")
        }
        ("registry.bramble.io", "imagerepositories", ..) => {
            require(is_registry_enabled(storage), "can only change images while the registry is enabled")
        }
        ("certificates.k8s.io", "certificatesigningrequests", "", Create) => require(
            !KUBELET_SIGNERS.contains(&str_at(new, "/spec/signerName"))
                || has_only_common_name(new, &request.context.user.name),
            "can only request certificates of kubelets for its own name",
        ),
        _ => Ok(()),
    }
}

/// While the registry is enabled, each node accepts pushes to all repositories, and records them with its own certificate.
fn is_registry_enabled(storage: &ObjectStorage) -> bool {
    let settings = storage.get_object("", "configmaps", "kube-system", "bramble-registry");
    settings.is_some_and(|settings| str_at(&settings, "/data/enabled").trim() == "true")
}

/// Rejects a new pod unless it represents a static pod of this node.
fn validate_mirror_pod(node: &str, pod: &Value) -> Verdict {
    let deny = |message: String| Err(AdmissionDenial(message));
    if str_at(pod, "/metadata/annotations/kubernetes.io~1config.mirror").is_empty() {
        deny(format!(
            "pod does not have \"kubernetes.io/config.mirror\" annotation, node {node:?} can only create mirror pods"
        ))
    } else if str_at(pod, "/spec/nodeName") != node {
        deny(format!("node {node:?} can only create pods with spec.nodeName set to itself"))
    } else if let Some(reference) = find_object_reference(&pod["spec"]) {
        // Otherwise the node could read any object, or request any account's tokens, by referring to it in such a pod.
        deny(format!("node {node:?} can not create pods that reference {}", reference.plural))
    } else {
        Ok(())
    }
}

/// Rejects changes of a pod's labels, which would add the pod to Services and network policies, and of its resource
/// claims. Writes to `pods/status` never change owner references.
fn validate_pod_status_update(node: &str, old: &Value, new: &Value) -> Verdict {
    const PROTECTED_FIELDS: [(&str, &str); 4] = [
        ("/metadata/labels", "labels"),
        ("/status/resourceClaimStatuses", "resource claim statuses"),
        ("/status/extendedResourceClaimStatus", "extended resource claim status"),
        ("/status/nodeAllocatableResourceClaimStatuses", "node allocatable resource claim statuses"),
    ];
    let is_set = |value: &&Value| match value {
        Value::Object(fields) => !fields.is_empty(),
        Value::Array(items) => !items.is_empty(),
        other => !other.is_null(),
    };
    let is_changed = |pointer| old.pointer(pointer).filter(is_set) != new.pointer(pointer).filter(is_set);
    match PROTECTED_FIELDS.into_iter().find(|(pointer, _)| is_changed(*pointer)) {
        Some((_, name)) => {
            Err(AdmissionDenial(format!("node {node:?} cannot update {name} through pod status")))
        }
        None => Ok(()),
    }
}

/// Whether the subject of a CertificateSigningRequest has this common name and no other.
fn has_only_common_name(request: &Value, name: &str) -> bool {
    let pem = STANDARD.decode(str_at(request, "/spec/request")).unwrap_or_default();
    let Ok((_, pem)) = x509_parser::pem::parse_x509_pem(&pem) else { return false };
    let Ok((_, csr)) = X509CertificationRequest::from_der(&pem.contents) else { return false };
    let names = csr.certification_request_info.subject.iter_common_name();
    names.map(|name| name.as_str().ok()).eq([Some(name)])
}

/// Rejects a mirror pod that belongs to anything but its node. Otherwise a node could add a pod to a controller,
/// which would then delete another one.
fn validate_mirror_pod_owner(node: &str, node_uid: &str, pod: &Value) -> Verdict {
    let owners = array_at(pod, "/metadata/ownerReferences");
    let can_only_create =
        |pods: &str| Err(AdmissionDenial(format!("node {node:?} can only create pods with {pods}")));
    let Some(owner) = owners.first() else { return can_only_create("an owner reference set to itself") };
    let owner_uid = str_at(owner, "/uid");
    if owners.len() > 1 {
        can_only_create("a single owner reference set to itself")
    } else if owner["apiVersion"] != "v1" || owner["kind"] != "Node" || owner["name"] != node {
        can_only_create("an owner reference set to itself")
    } else if owner["controller"] != true {
        can_only_create("a controller owner reference set to itself")
    } else if owner["blockOwnerDeletion"] == true {
        let message = format!("node {node:?} must not set blockOwnerDeletion on an owner reference");
        Err(AdmissionDenial(message))
    } else if owner_uid != node_uid {
        let message = format!("node {node} UID mismatch: expected {owner_uid} got {node_uid}");
        Err(AdmissionDenial(message))
    } else {
        Ok(())
    }
}

/// Validates the labels of a node that joins the cluster. It may set its role label, because it authenticated
/// with a join token.
fn validate_new_node_labels(node: &str, object: &Value) -> Verdict {
    let labels = changed_restricted_labels(&Value::Null, object, |domain| {
        is_same_or_subdomain(domain, NODE_RESTRICTION_DOMAIN)
    });
    if labels.is_empty() {
        return Ok(());
    }
    Err(AdmissionDenial(format!("node {node:?} is not allowed to set the following labels: {labels}")))
}

/// Rejects changes that a node makes to its own taints, owner references, and the labels that decide which
/// pods it gets.
fn validate_node_update(node: &str, old: &Value, new: &Value) -> Verdict {
    if array_at(old, "/spec/taints") != array_at(new, "/spec/taints") {
        return Err(AdmissionDenial(format!("node {node:?} is not allowed to modify taints")));
    }
    // Garbage collection deletes an object whose owner does not exist. The node could then join again with
    // different labels and taints.
    if array_at(old, "/metadata/ownerReferences") != array_at(new, "/metadata/ownerReferences") {
        return Err(AdmissionDenial(format!("node {node:?} is not allowed to modify ownerReferences")));
    }
    let labels = changed_restricted_labels(old, new, is_kubernetes_domain);
    if labels.is_empty() {
        Ok(())
    } else {
        Err(AdmissionDenial(format!("is not allowed to modify labels: {labels}")))
    }
}

/// Rejects changes that a node makes to a claim, except for those that report the expansion of its volume.
fn validate_claim_update(node: &str, old: &Value, new: &Value) -> Verdict {
    const EXPANSION_FIELDS: [&str; 3] = ["capacity", "conditions", "allocatedResourceStatuses"];
    let protected_fields = |claim: &Value| {
        let mut status = claim["status"].as_object().cloned().unwrap_or_default();
        status.retain(|field, _| !EXPANSION_FIELDS.contains(&field.as_str()));
        let metadata = ["labels", "annotations", "finalizers", "ownerReferences"];
        (status, metadata.map(|field| claim["metadata"][field].clone()))
    };
    if protected_fields(old) == protected_fields(new) {
        return Ok(());
    }
    let fields = EXPANSION_FIELDS.join(", ");
    Err(AdmissionDenial(format!("node {node:?} may only update these fields of a claim's status: {fields}")))
}

const KUBELET_SIGNERS: [&str; 2] =
    ["kubernetes.io/kube-apiserver-client-kubelet", "kubernetes.io/kubelet-serving"];
/// Labels in this domain are for administrators only, who use them to keep pods away from nodes they do not
/// trust.
pub(super) const NODE_RESTRICTION_DOMAIN: &str = "node-restriction.kubernetes.io";
/// Labels in Kubernetes' own domains that a node may set, because they describe the machine.
const ALLOWED_NODE_LABELS: [&str; 10] = [
    "kubernetes.io/hostname",
    "kubernetes.io/os",
    "kubernetes.io/arch",
    "beta.kubernetes.io/os",
    "beta.kubernetes.io/arch",
    "beta.kubernetes.io/instance-type",
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region",
];
const ALLOWED_NODE_LABEL_DOMAINS: [&str; 2] = ["kubelet.kubernetes.io", "node.kubernetes.io"];

fn is_kubernetes_domain(domain: &str) -> bool {
    ["kubernetes.io", "k8s.io"].iter().any(|parent| is_same_or_subdomain(domain, parent))
}

pub(super) fn is_same_or_subdomain(domain: &str, parent: &str) -> bool {
    domain.strip_suffix(parent).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

/// Returns the changed labels in restricted domains, except those that describe the machine.
fn changed_restricted_labels(old: &Value, new: &Value, is_restricted: impl Fn(&str) -> bool) -> String {
    let labels = |object: &Value| object.pointer("/metadata/labels").and_then(Value::as_object).cloned();
    let (old, new) = (labels(old).unwrap_or_default(), labels(new).unwrap_or_default());
    let changed_keys: BTreeSet<&str> = old
        .keys()
        .chain(new.keys())
        .filter(|key| old.get(*key) != new.get(*key))
        .map(String::as_str)
        .collect();
    let restricted = changed_keys.into_iter().filter(|key| {
        let domain = key.split_once('/').map_or("", |(domain, _)| domain);
        let describes_machine = ALLOWED_NODE_LABELS.contains(key)
            || ALLOWED_NODE_LABEL_DOMAINS.iter().any(|parent| is_same_or_subdomain(domain, parent));
        is_restricted(domain) && !describes_machine
    });
    restricted.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn mirror_pods_cannot_reference_secrets() {
        let pod = |volumes: Value| {
            let mut pod = json!({"metadata": {"annotations": {"kubernetes.io/config.mirror": "x"}},
                "spec": {"nodeName": "n1", "containers": [{"name": "c", "image": "i"}]}});
            pod["spec"]["volumes"] = volumes;
            validate_mirror_pod("n1", &pod)
        };
        assert_eq!(pod(json!([{"name": "v", "emptyDir": {}}])), Ok(()));
        let with_service_account = json!({"metadata": {"annotations": {"kubernetes.io/config.mirror": "x"}},
            "spec": {"nodeName": "n1", "serviceAccountName": "default"}});
        assert!(validate_mirror_pod("n1", &with_service_account).is_err());
        for volume in [
            json!({"secret": {"secretName": "s"}}),
            json!({"projected": {"sources": [{"configMap": {"name": "s"}}]}}),
            json!({"persistentVolumeClaim": {"claimName": "s"}}),
        ] {
            assert!(pod(json!([volume])).is_err(), "{volume}");
        }
    }

    #[test]
    fn mirror_pods_belong_to_their_node() {
        let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "n1", "uid": "u", "controller": true});
        let is_allowed = |owners: Value| {
            let pod = json!({"metadata": {"ownerReferences": owners}});
            validate_mirror_pod_owner("n1", "u", &pod).is_ok()
        };
        assert!(is_allowed(json!([owner])) && !is_allowed(json!([])));
        assert!(!is_allowed(json!([owner, owner])));
        for (field, value) in [
            ("kind", json!("ReplicaSet")),
            ("name", json!("n2")),
            ("uid", json!("other")),
            ("controller", json!(false)),
            ("blockOwnerDeletion", json!(true)),
        ] {
            let mut changed_owner = owner.clone();
            changed_owner[field] = value;
            assert!(!is_allowed(json!([changed_owner])), "{field}");
        }
    }

    #[test]
    fn nodes_only_report_the_expansion_of_claims() {
        let old = json!({"status": {"phase": "Bound", "capacity": {"storage": "1Gi"}, "conditions": [{}]}});
        let is_allowed = |new: Value| validate_claim_update("n1", &old, &new).is_ok();
        assert!(is_allowed(json!({"status": {"phase": "Bound", "capacity": {"storage": "2Gi"}}})));
        assert!(!is_allowed(json!({"status": {"phase": "Lost"}})));
        assert!(!is_allowed(json!({"metadata": {"ownerReferences": [{}]}, "status": {"phase": "Bound"}})));
    }

    #[test]
    fn nodes_cannot_change_labels_that_attract_pods() {
        let node_object = |labels: Value, taints: Value| json!({"metadata": {"name": "n1", "labels": labels}, "spec": {"taints": taints}});
        let old = node_object(json!({"a": "b", "node-role.kubernetes.io/worker": ""}), json!([]));
        let is_allowed = |new: &Value| validate_node_update("n1", &old, new).is_ok();
        let labels = |key: &str| {
            node_object(json!({"a": "b", "node-role.kubernetes.io/worker": "", key: "x"}), json!([]))
        };
        assert!(is_allowed(&old) && is_allowed(&labels("c")) && is_allowed(&labels("kubernetes.io/arch")));
        assert!(
            is_allowed(&labels("node.kubernetes.io/some"))
                && is_allowed(&labels("example.org/kubernetes.io"))
        );
        for key in
            ["node-role.kubernetes.io/gpu", "node-restriction.kubernetes.io/a", "k8s.io/a", "x.k8s.io/a"]
        {
            assert!(!is_allowed(&labels(key)), "{key}");
        }
        assert!(!is_allowed(&node_object(json!({"a": "b"}), json!([]))));
        assert!(!is_allowed(&node_object(
            old["metadata"]["labels"].clone(),
            json!([{"key": "a", "effect": "NoSchedule"}])
        )));
        let mut node_with_owner = old.clone();
        node_with_owner["metadata"]["ownerReferences"] =
            json!([{"apiVersion": "v1", "kind": "Node", "name": "x", "uid": "y"}]);
        assert!(!is_allowed(&node_with_owner));
        let can_join_with_label =
            |key: &str| validate_new_node_labels("n1", &node_object(json!({key: ""}), json!([]))).is_ok();
        assert!(
            can_join_with_label("node-role.kubernetes.io/control-plane")
                && !can_join_with_label("node-restriction.kubernetes.io/a")
        );
    }
}
