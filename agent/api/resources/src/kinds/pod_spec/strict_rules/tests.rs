//! Each case is a merge patch for a valid pod, and the field that it makes invalid.

use serde_json::{Value, json};

use super::super::placement::REQUIRED_DURING_SCHEDULING;
use crate::find_builtin_by_kind;

const APPARMOR: &str = "container.apparmor.security.beta.kubernetes.io/c";
const SECCOMP: &str = "seccomp.security.alpha.kubernetes.io/pod";
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

fn invalid_fields(version: &str, kind: &str, mut object: Value, old: Option<&Value>) -> Vec<String> {
    let kind = find_builtin_by_kind(version, kind).expect("kind");
    kind.set_defaults(&mut object);
    let strict_causes = if old.is_none() { kind.validate_strictly(&object) } else { Vec::new() };
    kind.validate(&object, old).into_iter().chain(strict_causes).map(|cause| cause.field).collect()
}

fn pod_with(mut spec: Value, mut container: Value) -> Value {
    container["name"] = "c".into();
    container["image"] = "a".into();
    spec["containers"] = json!([container]);
    json!({"metadata": {"name": "web", "labels": {"app": "web"}}, "spec": spec})
}

/// Checks the pod as a user writes it, as a template, and as a controller or a kubelet creates it.
/// `field` is empty if the pod is valid.
#[track_caller]
fn assert_invalid_field(pod: &Value, field: &str) {
    let expected = |prefix: &str| Vec::from_iter((!field.is_empty()).then(|| format!("{prefix}{field}")));
    assert_eq!(invalid_fields("v1", "Pod", pod.clone(), None), expected(""), "{pod}");
    let set = json!({"metadata": {"name": "web"},
        "spec": {"selector": {"matchLabels": {"app": "web"}}, "template": pod}});
    assert_eq!(
        invalid_fields("apps/v1", "ReplicaSet", set.clone(), None),
        expected("spec.template."),
        "{pod}"
    );
    assert_eq!(invalid_fields("apps/v1", "ReplicaSet", set.clone(), Some(&with_defaults(&set))), [""; 0]);

    let (kind, mut pod) = (find_builtin_by_kind("v1", "Pod").expect("kind"), pod.clone());
    kind.set_defaults(&mut pod);
    assert_eq!(kind.validate(&pod, None), [], "{pod}");
}

fn with_defaults(set: &Value) -> Value {
    let mut set = set.clone();
    find_builtin_by_kind("apps/v1", "ReplicaSet").expect("kind").set_defaults(&mut set);
    set
}

#[test]
fn fields_of_pod_specs_are_validated() {
    let sysctl =
        |host: &str, name: &str| json!({host: true, "securityContext": {"sysctls": [{"name": name}]}});
    let claim = json!({"name": "a", "resourceClaimName": "a"});
    let spread = |name: &str, value: Value| {
        json!({"topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "a", "whenUnsatisfiable": "DoNotSchedule",
            "labelSelector": {"matchLabels": {"a": "b"}, "matchExpressions": [{"key": "a", "operator": "Exists"}]},
            name: value}]})
    };
    let node_names = json!([{"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["A"]}]}]);
    let node_name_field = format!(
        "affinity.nodeAffinity.{REQUIRED_DURING_SCHEDULING}.nodeSelectorTerms[0].matchFields[0].values[0]"
    );
    for (spec, field) in [
        (json!({"priorityClassName": "A"}), "priorityClassName"),
        (json!({"runtimeClassName": ""}), "runtimeClassName"),
        (json!({"preemptionPolicy": "Always"}), "preemptionPolicy"),
        (json!({"os": {"name": "Linux"}}), "os.name"),
        (json!({"overhead": {"cpu": "-1"}}), "overhead[cpu]"),
        (json!({"readinessGates": [{"conditionType": "a b"}]}), "readinessGates[0].conditionType"),
        (json!({"dnsConfig": {"options": [{"value": "1"}]}}), "dnsConfig.options[0].name"),
        (json!({"dnsConfig": {"searches": [".", "a.", "_a.b_c", "a_"]}}), "dnsConfig.searches[3]"),
        (json!({"dnsConfig": {"searches": vec!["a".repeat(200); 11]}}), "dnsConfig.searches"),
        (json!({"resourceClaims": [{"name": "a"}]}), "resourceClaims[0]"),
        (json!({"resourceClaims": [claim, claim]}), "resourceClaims[1].name"),
        (json!({"securityContext": {"fsGroupChangePolicy": ""}}), "securityContext.fsGroupChangePolicy"),
        (json!({"securityContext": {"seLinuxChangePolicy": "x"}}), "securityContext.seLinuxChangePolicy"),
        (sysctl("hostNetwork", "net/core/somaxconn"), "securityContext.sysctls[0].name"),
        (sysctl("hostIPC", "kernel.sem"), "securityContext.sysctls[0].name"),
        (spread("nodeTaintsPolicy", json!("honor")), "topologySpreadConstraints[0].nodeTaintsPolicy"),
        (spread("matchLabelKeys", json!(["b", "a"])), "topologySpreadConstraints[0].matchLabelKeys[1]"),
        (
            json!({"affinity": {"nodeAffinity": {(REQUIRED_DURING_SCHEDULING): {"nodeSelectorTerms": node_names}}}}),
            &node_name_field,
        ),
    ] {
        assert_invalid_field(&pod_with(spec, json!({})), &format!("spec.{field}"));
    }
    assert_invalid_field(&pod_with(sysctl("hostIPC", "net.core.somaxconn"), json!({})), "");
}

#[test]
fn fields_of_containers_are_validated() {
    let spec = json!({"resourceClaims": [{"name": "gpu", "resourceClaimName": "a"}],
        "volumes": [{"name": "empty"}, {"name": "disk", "persistentVolumeClaim": {"claimName": "a"}}]});
    let variable = |source: Value| json!({"env": [{"name": "A", "valueFrom": source}]});
    let divided =
        |resource: &str| variable(json!({"resourceFieldRef": {"resource": resource, "divisor": "1Mi"}}));
    let device = |name: &str, path: &str| json!({"volumeDevices": [{"name": name, "devicePath": path}], "volumeMounts": [{"name": "empty", "mountPath": "/m"}]});
    let claim = |name: &str| json!({"resources": {"claims": [{"name": name}]}});
    let huge_pages = |amount: &str| json!({"resources": {"limits": {"cpu": "1", "hugepages-2Mi": amount}}});
    for container in [divided("limits.memory"), device("disk", "/d"), claim("gpu"), huge_pages("4Mi")] {
        assert_invalid_field(&pod_with(spec.clone(), container), "");
    }
    for (container, field) in [
        (divided("limits.cpu"), "env[0].valueFrom.resourceFieldRef.divisor"),
        (
            variable(json!({"fieldRef": {"apiVersion": "v2", "fieldPath": "metadata.name"}})),
            "env[0].valueFrom.fieldRef.apiVersion",
        ),
        (device("other", "/d"), "volumeDevices[0].name"),
        (device("empty", "/d"), "volumeDevices[0].name"),
        (device("disk", "/m"), "volumeDevices[0]"),
        (device("disk", "/../d"), "volumeDevices[0].devicePath"),
        (claim("other"), "resources.claims[0]"),
        (
            json!({"readinessProbe": {"httpGet": {"port": 80, "httpHeaders": [{"name": "Host:"}]}}}),
            "readinessProbe.httpGet.httpHeaders[0].name",
        ),
        (json!({"securityContext": {"procMount": ""}}), "securityContext.procMount"),
    ] {
        assert_invalid_field(&pod_with(spec.clone(), container), &format!("spec.containers[0].{field}"));
    }
    let fields = invalid_fields("v1", "Pod", pod_with(spec, huge_pages("3Mi")), None);
    assert_eq!(fields[0], "spec.containers[0].resources.limits[hugepages-2Mi]");
}

#[test]
fn fields_of_volumes_are_validated() {
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let ephemeral =
        |metadata: Value, spec: &Value| json!({"volumeClaimTemplate": {"metadata": metadata, "spec": spec}});
    let files = json!({"name": "a", "items": [{"key": "a", "path": "a"}]});
    for (kind, source, field) in [
        ("emptyDir", json!({"sizeLimit": "-1"}), ".sizeLimit"),
        ("csi", json!({"driver": "a b"}), ".driver"),
        ("csi", json!({"driver": "A.b", "nodePublishSecretRef": {}}), ".nodePublishSecretRef.name"),
        ("projected", json!({"sources": [{"secret": files}, {"configMap": files}]}), ""),
        ("ephemeral", json!({}), ".volumeClaimTemplate"),
        (
            "ephemeral",
            ephemeral(json!({"name": "a", "labels": {"a": "b"}}), &claim),
            ".volumeClaimTemplate.metadata.name",
        ),
        (
            "ephemeral",
            ephemeral(json!({}), &json!({"resources": claim["resources"]})),
            ".volumeClaimTemplate.spec.accessModes",
        ),
    ] {
        let pod = pod_with(json!({"volumes": [{"name": "v", kind: source}]}), json!({}));
        assert_invalid_field(&pod, &format!("spec.volumes[0].{kind}{field}"));
    }
    let volumes = json!([{"name": "a", "persistentVolumeClaim": {"claimName": "web-b"}},
        {"name": "b", "ephemeral": ephemeral(json!({}), &claim)}]);
    assert_invalid_field(
        &pod_with(json!({"volumes": volumes}), json!({})),
        "spec.volumes[0].persistentVolumeClaim.claimName",
    );
}

#[test]
fn annotations_of_pods_are_validated() {
    for (key, value, is_valid) in [
        (APPARMOR, "localhost/a", true),
        (APPARMOR, "localhost/b", false),
        (APPARMOR, "default", false),
        (&format!("{APPARMOR}2"), "unconfined", false),
        (SECCOMP, "docker/default", true),
        (SECCOMP, "localhost/../a", false),
        (SECCOMP, "", false),
        (DELETION_COST, "-5", true),
        (DELETION_COST, "05", false),
        (DELETION_COST, "high", false),
        ("kubernetes.io/config.mirror", "a", false),
    ] {
        let profile = json!({"type": "Localhost", "localhostProfile": "a"});
        let mut pod = pod_with(json!({}), json!({"securityContext": {"appArmorProfile": profile}}));
        pod["metadata"]["annotations"] = json!({key: value});
        assert_invalid_field(
            &pod,
            &if is_valid { String::new() } else { format!("metadata.annotations[{key}]") },
        );
    }
}

#[test]
fn update_of_a_pod_cannot_change_its_apparmor_annotations() {
    let mut pod = pod_with(json!({}), json!({}));
    find_builtin_by_kind("v1", "Pod").unwrap().set_defaults(&mut pod);
    let mut confined_pod = pod.clone();
    confined_pod["metadata"]["annotations"] = json!({APPARMOR: "runtime/default"});
    for (new, old, error_count) in
        [(&confined_pod, &pod, 1), (&pod, &confined_pod, 1), (&confined_pod, &confined_pod, 0)]
    {
        assert_eq!(invalid_fields("v1", "Pod", new.clone(), Some(old)).len(), error_count);
    }
}

#[test]
fn stored_pod_that_violates_a_rule_can_be_annotated() {
    let mut old = pod_with(json!({"dnsConfig": {"searches": ["Home"]}}), json!({}));
    find_builtin_by_kind("v1", "Pod").unwrap().set_defaults(&mut old);
    for (cost, error_count) in [("1", 0), ("high", 1)] {
        let mut new = old.clone();
        new["metadata"]["annotations"] = json!({DELETION_COST: cost});
        assert_eq!(invalid_fields("v1", "Pod", new, Some(&old)).len(), error_count);
    }
}
