//! Tests of rules that involve several fields of a pod spec.

use serde_json::{Value, json};

use crate::{KindDescriptor, find_builtin_by_kind, object_warnings};

fn pod_kind() -> &'static KindDescriptor {
    find_builtin_by_kind("v1", "Pod").unwrap()
}

fn pod_with(mut spec: Value) -> Value {
    if spec["containers"].is_null() {
        spec["containers"] = json!([{"name": "c", "image": "a"}]);
    }
    let mut pod = json!({"metadata": {"name": "web", "namespace": "default"}, "spec": spec});
    pod_kind().set_defaults(&mut pod);
    pod
}

fn assert_errors(spec: Value, expected_prefixes: &[&str]) {
    let causes = pod_kind().validate(&pod_with(spec), None);
    let errors: Vec<_> = causes.iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect();
    assert_eq!(errors.len(), expected_prefixes.len(), "{errors:?}");
    for (error, prefix) in errors.iter().zip(expected_prefixes) {
        assert!(error.starts_with(prefix), "{error}");
    }
}

#[test]
fn hostname_override_is_a_dns_name_of_a_pod_with_its_own_network() {
    assert_errors(json!({"hostnameOverride": "a.example.org", "hostname": "b", "subdomain": "c"}), &[]);
    assert_errors(json!({"hostnameOverride": "a".repeat(64), "setHostnameAsFQDN": false}), &[]);
    assert_errors(json!({"hostnameOverride": "a".repeat(65)}), &["spec.hostnameOverride: Too long"]);
    for name in ["Upper-Case", ""] {
        assert_errors(json!({"hostnameOverride": name}), &["spec.hostnameOverride: Invalid value"]);
    }
    for other in ["hostNetwork", "setHostnameAsFQDN"] {
        let error = format!("spec.hostnameOverride: Forbidden: may not be specified when {other} is true");
        assert_errors(json!({"hostnameOverride": "a", other: true}), &[&error]);
    }
}

#[test]
fn stored_pod_with_invalid_hostname_override_can_be_updated() {
    let old = pod_with(json!({"hostnameOverride": "Upper-Case"}));
    let mut new = old.clone();
    new["spec"]["containers"][0]["image"] = "b".into();
    assert_eq!(pod_kind().validate(&new, Some(&old)), []);
    assert_eq!(crate::validate_pod_resize(&old, &old), []);
    assert_eq!(crate::validate_ephemeral_containers_update(&old, &old), []);
}

#[test]
fn file_key_ref_names_a_file_in_an_empty_dir() {
    for list in ["containers", "initContainers"] {
        let spec = |volume: &str, path: &str, key: &str| {
            let source = json!({"fileKeyRef": {"volumeName": volume, "path": path, "key": key}});
            json!({list: [{"name": "reader", "image": "a", "env": [{"name": "A", "valueFrom": source}]}],
                "volumes": [{"name": "empty", "emptyDir": {}}, {"name": "host", "hostPath": {"path": "/tmp"}}]})
        };
        assert_errors(spec("empty", "dir/app.env", "KEY_1"), &[]);
        for (spec, error) in [
            (spec("other", "a", "K"), "volumeName: Not found"),
            (spec("host", "a", "K"), "volumeName: Invalid value"),
            (spec("empty", "../a", "K"), "path: Invalid value"),
            (spec("empty", "", "K"), "path: Required value"),
            (spec("empty", "a", "K=1"), "key: Invalid value"),
            (spec("empty", "a", ""), "key: Required value"),
        ] {
            assert_errors(spec, &[&format!("spec.{list}[0].env[0].valueFrom.fileKeyRef.{error}")]);
        }
    }
}

#[test]
fn negative_grace_period_becomes_one_in_pods_and_stays_in_templates() {
    let spec = json!({"terminationGracePeriodSeconds": -5, "containers": [{"name": "c", "image": "a"}]});
    let pod = pod_with(spec.clone());
    assert_eq!(pod["spec"]["terminationGracePeriodSeconds"], 1);
    assert_eq!(pod_kind().validate(&pod, None), []);

    let kind = find_builtin_by_kind("v1", "PodTemplate").unwrap();
    let mut template = json!({"metadata": pod["metadata"], "template": {"spec": spec}});
    kind.set_defaults(&mut template);
    assert_eq!(template["template"]["spec"]["terminationGracePeriodSeconds"], -5);
    assert_eq!(kind.validate(&template, None), []);
    assert!(object_warnings(kind, &template, None)[0].ends_with("will be treated as 1"));
}

#[test]
fn misspelt_security_policies_are_refused() {
    let spec = |groups: &str, proc_mount: &str| {
        json!({"securityContext": {"supplementalGroupsPolicy": groups},
            "containers": [{"name": "c", "image": "a", "securityContext": {"procMount": proc_mount}}]})
    };
    assert_errors(spec("Strict", "Default"), &[]);
    assert_errors(
        spec("strict", "Masked"),
        &[
            "spec.containers[0].securityContext.procMount: Unsupported value",
            "spec.securityContext.supplementalGroupsPolicy: Unsupported value",
        ],
    );
}

#[test]
fn pod_level_resources_and_init_containers_can_be_resized() {
    let limit = |memory: &str| json!({"limits": {"memory": memory}});
    let pod = |pod_resources: Value, init_memory: &str, policy: &str| {
        let init_container = json!({"name": "i", "image": "a", "resources": limit(init_memory),
            "resizePolicy": [{"resourceName": "memory", "restartPolicy": policy}]});
        let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "namespace": "n"},
            "spec": {"resources": pod_resources, "initContainers": [init_container],
                "containers": [{"name": "c", "image": "a"}]}});
        pod_kind().set_defaults(&mut pod);
        pod
    };
    let invalid_fields = |old: &Value, sent: &Value| {
        let new = crate::apply_resize(old, sent);
        assert_eq!(new["spec"], sent["spec"]);
        crate::validate_pod_resize(&new, old).into_iter().map(|cause| cause.field).collect::<Vec<_>>()
    };
    let old = pod(limit("64Mi"), "32Mi", "NotRequired");
    assert_eq!(invalid_fields(&old, &pod(limit("96Mi"), "48Mi", "NotRequired")), [""; 0]);
    let without_limit = pod(json!({"requests": {"memory": "32Mi"}}), "32Mi", "NotRequired");
    assert!(invalid_fields(&old, &without_limit).contains(&"spec.resources.limits".to_owned()));
    let restarting = |memory| pod(limit("64Mi"), memory, "RestartContainer");
    assert_eq!(invalid_fields(&restarting("32Mi"), &restarting("48Mi")), ["spec.initContainers[0]"]);
}

#[test]
fn names_that_upstream_does_not_check_are_accepted() {
    let preference = json!({"matchExpressions": [{"key": "a", "operator": "Gt", "values": ["-1"]}]});
    let preferences =
        json!({"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1, "preference": preference}]});
    for spec in [
        json!({"schedulerName": "My scheduler"}),
        json!({"topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "a b", "whenUnsatisfiable": "DoNotSchedule"}]}),
        json!({"affinity": {"nodeAffinity": preferences}}),
    ] {
        assert_errors(spec, &[]);
    }
}

#[test]
fn node_affinity_of_a_gated_pod_can_only_get_narrower() {
    let gated_pod = |terms: &[&[&str]]| {
        let term = |keys: &&[&str]| json!({"matchExpressions": Value::from_iter(keys.iter().map(|key| json!({"key": key, "operator": "Exists"})))});
        let mut affinity = json!({"podAffinity": {}});
        if !terms.is_empty() {
            affinity["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"] =
                terms.iter().map(term).collect();
        }
        pod_with(json!({"schedulingGates": [{"name": "a"}], "affinity": affinity}))
    };
    for (old, new, is_allowed) in [
        (gated_pod(&[]), gated_pod(&[&["a"], &["b"]]), true),
        (gated_pod(&[&["a"]]), gated_pod(&[&["a", "b"]]), true),
        (gated_pod(&[&["a"]]), gated_pod(&[&["b", "a"]]), false),
        (gated_pod(&[&["a"]]), gated_pod(&[&["a"], &["b"]]), false),
        (gated_pod(&[&["a"]]), gated_pod(&[]), false),
        (gated_pod(&[]), pod_with(json!({"schedulingGates": [{"name": "a"}]})), false),
    ] {
        assert_eq!(pod_kind().validate(&new, Some(&old)).is_empty(), is_allowed, "{new}");
    }
}

#[test]
fn status_of_a_pod_is_validated() {
    for (status, field) in [
        (json!({"podIP": "localhost"}), "status.podIPs[0].ip"),
        (json!({"hostIPs": [{"ip": ""}]}), "status.hostIPs[0].ip"),
        (json!({"conditions": [{"type": "a b", "status": "True"}]}), "status.conditions[0].type"),
        (json!({"nominatedNodeName": "A"}), "status.nominatedNodeName"),
    ] {
        let (old, mut new) = (pod_with(json!({})), pod_with(json!({})));
        new["status"] = status;
        pod_kind().set_defaults(&mut new);
        assert_eq!(pod_kind().validate(&new, Some(&old))[0].field, field);
    }
}
