//! The NodeRestriction admission plugin: limits what nodes can write. Without it, an attacker on one node
//! could label that node so that it gets the pods of other nodes, with their Secrets.

use std::collections::BTreeSet;

use resources::find_object_reference;
use serde_json::Value;

use super::{AdmissionDenial, AdmissionOperation, AdmissionPlugin, MutationRequest};
use crate::authorization::User;
use crate::object::{array_at, object_name, str_at};
use crate::status::Result;
use crate::storage::ObjectStorage;

pub(super) struct NodeRestriction;

impl AdmissionPlugin for NodeRestriction {
    fn mutate(&self, storage: &ObjectStorage, request: &mut MutationRequest<'_>) -> Result<()> {
        let attributes = request.attributes();
        let (user, plural) = (&attributes.context.user, &attributes.kind.plural);
        let result = match (attributes.operation, attributes.object, attributes.old_object) {
            // Policies and webhooks may add to a new object what the node itself may not.
            (AdmissionOperation::Create, Some(new), _)
                if attributes.subresource().is_empty() && !request.rounds.is_reinvocation() =>
            {
                validate_node_create(user, plural, new).and_then(|()| {
                    let Some(node) = user.node_name().filter(|_| plural == "pods") else { return Ok(()) };
                    let node_object = storage.get_object("", "nodes", "", node).unwrap_or_default();
                    validate_mirror_pod_owner(node, str_at(&node_object, "/metadata/uid"), new)
                })
            }
            (AdmissionOperation::Update, Some(new), Some(old)) => {
                validate_node_update(user, plural, old, new)
                    .and_then(|()| validate_claim_update(user, plural, old, new))
            }
            _ => Ok(()),
        };
        result.map_err(|denial| attributes.forbidden(&denial))
    }
}

/// Rejects the new objects of a node, except for its own Node, Lease and CSINode, and the mirror pods of its static
/// pods.
fn validate_node_create(
    user: &User,
    plural: &str,
    object: &Value,
) -> std::result::Result<(), AdmissionDenial> {
    let Some(node) = user.node_name() else { return Ok(()) };
    let deny = |message: String| Err(AdmissionDenial(message));
    match plural {
        "nodes" | "leases" | "csinodes" if object_name(object) != node => {
            deny(format!("node {node:?} is not allowed to create {plural} {:?}", object_name(object)))
        }
        // A node may set its role label when it joins, because it authenticated with a join token.
        "nodes" => validate_new_node_labels(node, object),
        "pods" => {
            let is_mirror_pod =
                !str_at(object, "/metadata/annotations/kubernetes.io~1config.mirror").is_empty();
            if !is_mirror_pod {
                deny(format!(
                    "pod does not have \"kubernetes.io/config.mirror\" annotation, node {node:?} can only create mirror pods"
                ))
            } else if str_at(object, "/spec/nodeName") != node {
                deny(format!("node {node:?} can only create pods with spec.nodeName set to itself"))
            } else if ["serviceAccountName", "serviceAccount"]
                .iter()
                .any(|f| !str_at(&object["spec"], &format!("/{f}")).is_empty())
            {
                // Otherwise the node could request tokens of that account.
                deny(format!("node {node:?} can not create pods that reference a service account"))
            } else if let Some(reference) = find_object_reference(&object["spec"]) {
                // Otherwise the node could read any object by referring to it in such a pod.
                deny(format!("node {node:?} can not create pods that reference {}", reference.plural))
            } else {
                Ok(())
            }
        }
        _ => Ok(()),
    }
}

/// Rejects a mirror pod that belongs to anything but its node. Otherwise a node could add a pod to a controller,
/// which would then delete another one.
fn validate_mirror_pod_owner(
    node: &str,
    node_uid: &str,
    pod: &Value,
) -> std::result::Result<(), AdmissionDenial> {
    let owners = array_at(pod, "/metadata/ownerReferences");
    let Some(owner) = owners.first() else { return Ok(()) };
    let can_only_create =
        |pods: &str| Err(AdmissionDenial(format!("node {node:?} can only create pods with {pods}")));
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
fn validate_new_node_labels(node: &str, object: &Value) -> std::result::Result<(), AdmissionDenial> {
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
fn validate_node_update(
    user: &User,
    plural: &str,
    old: &Value,
    new: &Value,
) -> std::result::Result<(), AdmissionDenial> {
    let Some(node) = user.node_name().filter(|_| plural == "nodes") else { return Ok(()) };
    if array_at(old, "/spec/taints") != array_at(new, "/spec/taints") {
        return Err(AdmissionDenial(format!("node {node:?} is not allowed to modify taints")));
    }
    // Garbage collection deletes an object whose owner does not exist. The node could then join again with
    // different labels and taints.
    if array_at(old, "/metadata/ownerReferences") != array_at(new, "/metadata/ownerReferences") {
        return Err(AdmissionDenial(format!("node {node:?} is not allowed to modify ownerReferences")));
    }
    let domains = ["kubernetes.io", "k8s.io"];
    let labels = changed_restricted_labels(old, new, |domain| {
        domains.iter().any(|parent| is_same_or_subdomain(domain, parent))
    });
    if labels.is_empty() {
        Ok(())
    } else {
        Err(AdmissionDenial(format!("is not allowed to modify labels: {labels}")))
    }
}

/// Rejects changes that a node makes to a claim, except for those that report the expansion of its volume.
fn validate_claim_update(
    user: &User,
    plural: &str,
    old: &Value,
    new: &Value,
) -> std::result::Result<(), AdmissionDenial> {
    const EXPANSION_FIELDS: [&str; 3] = ["capacity", "conditions", "allocatedResourceStatuses"];
    let Some(node) = user.node_name().filter(|_| plural == "persistentvolumeclaims") else { return Ok(()) };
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

/// Labels in this domain are for administrators only, who use them to keep pods away from nodes they do not
/// trust.
const NODE_RESTRICTION_DOMAIN: &str = "node-restriction.kubernetes.io";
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

fn is_same_or_subdomain(domain: &str, parent: &str) -> bool {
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

    fn node_user() -> User {
        User { name: "system:node:n1".into(), groups: vec!["system:nodes".into()], ..User::default() }
    }

    #[test]
    fn mirror_pods_cannot_reference_secrets() {
        let pod = |volumes: Value| {
            let mut pod = json!({"metadata": {"annotations": {"kubernetes.io/config.mirror": "x"}},
                "spec": {"nodeName": "n1", "containers": [{"name": "c", "image": "i"}]}});
            pod["spec"]["volumes"] = volumes;
            validate_node_create(&node_user(), "pods", &pod)
        };
        assert_eq!(pod(json!([{"name": "v", "emptyDir": {}}])), Ok(()));
        let with_service_account = json!({"metadata": {"annotations": {"kubernetes.io/config.mirror": "x"}},
            "spec": {"nodeName": "n1", "serviceAccountName": "default"}});
        assert!(validate_node_create(&node_user(), "pods", &with_service_account).is_err());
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
        assert!(is_allowed(json!([])) && is_allowed(json!([owner])));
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
    fn nodes_create_only_their_own_objects() {
        assert!(validate_node_create(&node_user(), "nodes", &json!({"metadata": {"name": "n1"}})).is_ok());
        assert!(validate_node_create(&node_user(), "nodes", &json!({"metadata": {"name": "n2"}})).is_err());
        let mirror = json!({"metadata": {"annotations": {"kubernetes.io/config.mirror": "x"}}, "spec": {"nodeName": "n1"}});
        assert!(validate_node_create(&node_user(), "pods", &mirror).is_ok());
        assert!(validate_node_create(&node_user(), "pods", &json!({"spec": {"nodeName": "n1"}})).is_err());
    }

    #[test]
    fn nodes_only_report_the_expansion_of_claims() {
        let old = json!({"status": {"phase": "Bound", "capacity": {"storage": "1Gi"}, "conditions": [{}]}});
        let is_allowed =
            |new: Value| validate_claim_update(&node_user(), "persistentvolumeclaims", &old, &new).is_ok();
        assert!(is_allowed(json!({"status": {"phase": "Bound", "capacity": {"storage": "2Gi"}}})));
        assert!(!is_allowed(json!({"status": {"phase": "Lost"}})));
        assert!(!is_allowed(json!({"metadata": {"ownerReferences": [{}]}, "status": {"phase": "Bound"}})));
        assert!(
            validate_node_create(&node_user(), "csinodes", &json!({"metadata": {"name": "n2"}})).is_err()
        );
    }

    #[test]
    fn nodes_cannot_change_labels_that_attract_pods() {
        let node_object = |labels: Value, taints: Value| json!({"metadata": {"name": "n1", "labels": labels}, "spec": {"taints": taints}});
        let node =
            User { name: "system:node:n1".into(), groups: vec!["system:nodes".into()], ..User::default() };
        let old = node_object(json!({"a": "b", "node-role.kubernetes.io/worker": ""}), json!([]));
        let is_allowed = |new: &Value| validate_node_update(&node, "nodes", &old, new).is_ok();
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
        assert_eq!(validate_node_update(&User::admin(), "nodes", &old, &labels("k8s.io/a")), Ok(()));
        let can_join_with_label =
            |key: &str| validate_new_node_labels("n1", &node_object(json!({key: ""}), json!([]))).is_ok();
        assert!(
            can_join_with_label("node-role.kubernetes.io/control-plane")
                && !can_join_with_label("node-restriction.kubernetes.io/a")
        );
    }
}
