//! Finds the ways in which the role `edit` in a namespace gives rights outside of it: an editor can run commands in the
//! namespace's pods, and can use its service accounts.

use api_client::{ApiClient, ResourceApi};
use k8s_openapi::api::core::v1::Namespace;
use resources::{array_at, str_at};
use serde_json::Value;

use crate::{UserAccessError, list_bindings, list_objects};

const ENFORCE_LABEL: &str = "pod-security.kubernetes.io/enforce";
/// The API path, the resource and the place of the pod's spec.
const POD_RESOURCES: [(&str, &str, &str); 8] = [
    ("/apis/apps/v1", "deployments", "/spec/template/spec"),
    ("/apis/apps/v1", "daemonsets", "/spec/template/spec"),
    ("/apis/apps/v1", "statefulsets", "/spec/template/spec"),
    ("/apis/batch/v1", "cronjobs", "/spec/jobTemplate/spec/template/spec"),
    ("/apis/batch/v1", "jobs", "/spec/template/spec"),
    ("/apis/apps/v1", "replicasets", "/spec/template/spec"),
    ("/api/v1", "replicationcontrollers", "/spec/template/spec"),
    ("/api/v1", "pods", "/spec"),
];
/// The capabilities that the pod security level `baseline` allows.
const BASELINE_CAPABILITIES: &str = "AUDIT_WRITE CHOWN DAC_OVERRIDE FOWNER FSETID KILL MKNOD NET_BIND_SERVICE SETFCAP SETGID SETPCAP SETUID SYS_CHROOT";

/// Returns one reason for each privilege. The namespace is a boundary if the list is empty.
pub async fn find_namespace_privileges(
    client: &ApiClient,
    namespace: &str,
) -> Result<Vec<String>, UserAccessError> {
    if namespace == "kube-system" {
        return Ok(vec!["it has the cluster's own service accounts and Secrets".to_owned()]);
    }
    let mut reasons = Vec::new();
    let labels = ResourceApi::<Namespace>::all(client.clone()).get(namespace).await?.metadata.labels;
    if labels.unwrap_or_default().get(ENFORCE_LABEL).is_some_and(|level| level == "privileged") {
        reasons.push(format!("it has the label {ENFORCE_LABEL}=privileged"));
    }
    let bindings = list_bindings(client, "").await?;
    reasons.extend(bindings.iter().filter_map(|binding| describe_outside_binding(binding, namespace)));
    for (api, resource, spec_path) in POD_RESOURCES {
        for object in list_objects(client, &format!("{api}/namespaces/{namespace}/{resource}")).await? {
            let privilege = object.pointer(spec_path).and_then(find_pod_privilege);
            let name = str_at(&object, "/metadata/name");
            reasons.extend(privilege.map(|privilege| format!("{resource}/{name} has {privilege}")));
        }
    }
    Ok(reasons)
}

/// Describes a binding that gives a service account of the namespace rights outside of it.
fn describe_outside_binding(binding: &Value, namespace: &str) -> Option<String> {
    let is_account = |subject: &Value| match (str_at(subject, "/kind"), str_at(subject, "/name")) {
        ("ServiceAccount", _) => str_at(subject, "/namespace") == namespace,
        ("Group", group) => group.strip_prefix("system:serviceaccounts:") == Some(namespace),
        (_, user) => user.starts_with(&format!("system:serviceaccount:{namespace}:")),
    };
    let account = str_at(array_at(binding, "/subjects").iter().find(|subject| is_account(subject))?, "/name");
    let scope = match str_at(binding, "/metadata/namespace") {
        "" => "in the whole cluster".to_owned(),
        other if other != namespace => format!("in the namespace {other}"),
        _ => return None,
    };
    Some(format!(
        "its service account {account:?} has the role {:?} {scope}",
        str_at(binding, "/roleRef/name")
    ))
}

/// Returns the first setting of a pod that reaches the node or other machines.
fn find_pod_privilege(spec: &Value) -> Option<&'static str> {
    let lists = ["/initContainers", "/containers", "/ephemeralContainers"];
    let containers = || lists.into_iter().flat_map(|list| array_at(spec, list));
    let contexts = || containers().chain([spec]).map(|owner| &owner["securityContext"]);
    let has_volume = |kind: &str| array_at(spec, "/volumes").iter().any(|volume| volume[kind].is_object());
    let is_baseline =
        |capability: &Value| BASELINE_CAPABILITIES.split(' ').any(|allowed| capability == allowed);
    let is_unconfined = |context: &Value| {
        ["/seccompProfile/type", "/appArmorProfile/type"]
            .iter()
            .any(|path| str_at(context, path) == "Unconfined")
            || context["procMount"] == "Unmasked"
    };
    let mut ports = containers().flat_map(|container| array_at(container, "/ports"));
    let privileges = [
        ("a privileged container", contexts().any(|context| context["privileged"] == true)),
        (
            "a namespace of the host",
            ["hostNetwork", "hostPID", "hostIPC"].iter().any(|field| spec[field] == true),
        ),
        ("a hostPath volume", has_volume("hostPath")),
        ("an nfs volume", has_volume("nfs")),
        (
            "added capabilities",
            !contexts().flat_map(|context| array_at(context, "/capabilities/add")).all(is_baseline),
        ),
        ("a host port", ports.any(|port| port["hostPort"].as_u64().is_some_and(|number| number != 0))),
        ("an unconfined container", contexts().any(is_unconfined)),
    ];
    privileges.into_iter().find_map(|(privilege, is_present)| is_present.then_some(privilege))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pods_beyond_baseline_are_privileged() {
        let with_context = |context: Value| json!({"initContainers": [{"securityContext": context}]});
        for (spec, expected) in [
            (
                json!({"containers": [{"ports": [{"containerPort": 80}]}], "volumes": [{"emptyDir": {}}]}),
                None,
            ),
            (with_context(json!({"privileged": false, "capabilities": {"add": ["NET_BIND_SERVICE"]}})), None),
            (with_context(json!({"privileged": true})), Some("a privileged container")),
            (
                with_context(json!({"capabilities": {"add": ["CHOWN", "NET_ADMIN"]}})),
                Some("added capabilities"),
            ),
            (json!({"hostPID": true}), Some("a namespace of the host")),
            (json!({"volumes": [{"hostPath": {"path": "/"}}]}), Some("a hostPath volume")),
            (json!({"containers": [{"ports": [{"hostPort": 53}]}]}), Some("a host port")),
            (
                json!({"securityContext": {"seccompProfile": {"type": "Unconfined"}}}),
                Some("an unconfined container"),
            ),
        ] {
            assert_eq!(find_pod_privilege(&spec), expected, "{spec}");
        }
    }

    #[test]
    fn only_rights_outside_of_the_namespace_count() {
        let account =
            |namespace: &str| json!({"kind": "ServiceAccount", "namespace": namespace, "name": "app"});
        for (binding_namespace, subject, is_powerful) in [
            ("", account("shop"), true),
            ("blog", account("shop"), true),
            ("shop", account("shop"), false),
            ("", account("shop2"), false),
            ("", json!({"kind": "Group", "name": "system:serviceaccounts:shop"}), true),
            ("", json!({"kind": "Group", "name": "system:serviceaccounts"}), false),
            ("", json!({"kind": "User", "name": "system:serviceaccount:shop:app"}), true),
        ] {
            let binding = json!({"metadata": {"namespace": binding_namespace}, "subjects": [subject]});
            assert_eq!(describe_outside_binding(&binding, "shop").is_some(), is_powerful, "{binding}");
        }
    }
}
