//! Tests of the defaults of pods, and of the rules for their updates.

use super::*;

fn minimal_pod() -> Value {
    let mut pod = json!({"metadata": {"name": "web", "namespace": "default"},
        "spec": {"containers": [{"name": "web", "image": "nginx"}]}});
    set_pod_defaults(&mut pod);
    pod
}

#[test]
fn pod_ip_equals_first_of_pod_ips() {
    let pod_ips = |status: Value| {
        let mut pod = json!({"metadata": {"name": "a"}, "spec": {"containers": []}, "status": status});
        set_pod_defaults(&mut pod);
        json!([pod["status"]["podIP"], pod["status"]["podIPs"]])
    };
    let (one, two) = ("10.1.0.2", "10.1.0.3");
    assert_eq!(pod_ips(json!({"podIP": one})), json!([one, [{"ip": one}]]));
    assert_eq!(pod_ips(json!({"podIPs": [{"ip": one}]})), json!([one, [{"ip": one}]]));
    assert_eq!(pod_ips(json!({"podIP": two, "podIPs": [{"ip": one}]})), json!([two, [{"ip": two}]]));
    assert_eq!(pod_ips(json!({})), json!([null, null]));
}

#[test]
fn minimal_pod_is_valid_and_pending() {
    let pod = minimal_pod();
    assert_eq!(POD.validate(&pod, None), []);
    assert_eq!(pod["status"], json!({"phase": "Pending", "qosClass": "BestEffort"}));
    assert_eq!(pod["spec"]["containers"][0]["imagePullPolicy"], "Always");
    assert_eq!(pod["spec"]["enableServiceLinks"], true);
}

#[test]
fn invalid_pod_fields_are_reported() {
    let mut pod = json!({"metadata": {"name": "web"}, "spec": {"containers": [
        {"name": "a", "image": "x", "volumeMounts": [{"name": "v", "mountPath": "/v"}]},
        {"name": "a"}], "restartPolicy": "Sometimes"}});
    set_pod_defaults(&mut pod);
    let causes = POD.validate(&pod, None);
    let errors: Vec<String> = causes.iter().map(|c| format!("{}: {}", c.field, c.message)).collect();
    assert_eq!(
        errors,
        [
            "spec.containers[0].volumeMounts[0].name: Not found: \"v\"",
            "spec.containers[1].image: Required value",
            "spec.containers[1].name: Duplicate value: \"a\"",
            "spec.restartPolicy: Unsupported value: \"Sometimes\": supported values: \"Always\", \
             \"OnFailure\", \"Never\"",
        ]
    );
}

#[test]
fn mirror_pod_annotation_cannot_change() {
    let pod_with_annotations = |annotations: Value| {
        let mut pod = minimal_pod();
        pod["spec"]["nodeName"] = "pi".into();
        pod["metadata"]["annotations"] = annotations;
        pod
    };
    let mirror_pod = pod_with_annotations(json!({MIRROR_POD_ANNOTATION: "x"}));
    let pod = pod_with_annotations(json!({"other": "x"}));
    let errors = |new: &Value, old: &Value| error_messages(&POD.validate(new, Some(old)));
    assert_eq!(errors(&mirror_pod, &mirror_pod), [""; 0]);
    assert_eq!(errors(&pod, &pod_with_annotations(json!({}))), [""; 0]);
    let field = "metadata.annotations[kubernetes.io/config.mirror]: Forbidden: may not";
    assert_eq!(errors(&mirror_pod, &pod), [format!("{field} add mirror pod annotation")]);
    assert_eq!(errors(&pod, &mirror_pod), [format!("{field} remove or update mirror pod annotation")]);
    for causes in [
        validate_ephemeral_containers_update(&mirror_pod, &mirror_pod),
        validate_pod_resize(&mirror_pod, &mirror_pod),
    ] {
        assert!(error_messages(&causes)[0].starts_with(": Forbidden: static pods"));
    }
}

#[test]
fn bidirectional_mounts_need_a_privileged_container() {
    let check = |privileged: bool, mount: Value| {
        let mut pod = minimal_pod();
        let container = &mut pod["spec"]["containers"][0];
        container["securityContext"] = json!({"privileged": privileged});
        container["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
        let mount_fields = mount.as_object().unwrap().clone();
        container["volumeMounts"][0].as_object_mut().unwrap().extend(mount_fields);
        pod["spec"]["volumes"] = json!([{"name": "v", "emptyDir": {}}]);
        POD.validate(&pod, None).iter().map(|c| format!("{}: {}", c.field, c.message)).collect::<Vec<_>>()
    };
    let bidirectional = json!({"mountPropagation": "Bidirectional"});
    assert_eq!(check(true, bidirectional.clone()), [""; 0]);
    let expected_error = "spec.containers[0].volumeMounts.mountPropagation: Forbidden: Bidirectional mount \
                  propagation is available only to privileged containers";
    assert_eq!(check(false, bidirectional), [expected_error]);
    assert_eq!(check(false, json!({"mountPropagation": "HostToContainer"})), [""; 0]);
    assert_eq!(check(false, json!({"mountPropagation": "Both"})).len(), 1);
    assert_eq!(check(false, json!({"recursiveReadOnly": "Enabled", "readOnly": true})), [""; 0]);
    assert_eq!(check(false, json!({"recursiveReadOnly": "Enabled"})).len(), 1);
}

#[test]
fn pod_update_may_change_only_a_few_fields() {
    let old = minimal_pod();
    let mut new = old.clone();
    new["spec"]["containers"][0]["image"] = "nginx:2".into();
    new["spec"]["tolerations"] = json!([{"key": "a", "operator": "Exists"}]);
    new["spec"]["activeDeadlineSeconds"] = 10.into();
    assert_eq!(POD.validate(&new, Some(&old)), []);
    new["spec"]["nodeName"] = "pi".into();
    let causes = POD.validate(&new, Some(&old));
    assert_eq!(causes.len(), 1);
    assert!(causes[0].message.starts_with("Forbidden: pod updates may not change fields other than"));
    assert!(causes[0].message.ends_with("changed: spec.nodeName"));
}

#[test]
fn gates_can_be_removed_and_tolerations_extended() {
    let mut old = minimal_pod();
    old["spec"]["schedulingGates"] = json!([{"name": "a.b/c"}, {"name": "d"}]);
    old["spec"]["tolerations"] =
        json!([{"key": "a", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 1}]);
    old["spec"]["activeDeadlineSeconds"] = 10.into();
    let mut new = old.clone();
    new["spec"]["schedulingGates"] = json!([{"name": "d"}]);
    new["spec"]["tolerations"][0]["tolerationSeconds"] = 5.into();
    new["spec"]["nodeSelector"] = json!({"disk": "ssd"});
    assert_eq!(POD.validate(&new, Some(&old)), []);
    new["spec"]["schedulingGates"] = json!([{"name": "new"}]);
    new["spec"]["tolerations"] = json!([]);
    assert_eq!(
        error_messages(&POD.validate(&new, Some(&old))),
        [
            "spec.tolerations: Forbidden: existing toleration can not be modified except its tolerationSeconds",
            "spec.schedulingGates[0].name: Forbidden: only deletion is allowed, but found new scheduling gate 'new'",
        ]
    );
    new["spec"]["activeDeadlineSeconds"] = 11.into();
    let message = "Invalid value: 11: must be less than or equal to previous value";
    assert_eq!(
        error_messages(&POD.validate(&new, Some(&old))),
        [format!("spec.activeDeadlineSeconds: {message}")]
    );
}

fn error_messages(causes: &[crate::StatusCause]) -> Vec<String> {
    causes.iter().map(|c| format!("{}: {}", c.field, c.message.trim_end())).collect()
}

fn pod_with_ephemeral_container(container: Value) -> Value {
    let mut pod = minimal_pod();
    pod["spec"]["ephemeralContainers"] = json!([container]);
    set_pod_defaults(&mut pod);
    pod
}

#[test]
fn ephemeral_containers_are_only_added_through_their_subresource() {
    let old = minimal_pod();
    let new = pod_with_ephemeral_container(
        json!({"name": "debug", "image": "busybox", "targetContainerName": "web"}),
    );
    assert_eq!(validate_ephemeral_containers_update(&new, &old), []);
    assert_eq!(
        error_messages(&POD.validate(&new, None)),
        ["spec.ephemeralContainers: Forbidden: cannot be set on create"]
    );
    let errors = error_messages(&POD.validate(&new, Some(&old)));
    assert!(errors[0].ends_with("changed: spec.ephemeralContainers"), "{errors:?}");
    // Other fields of a pod with ephemeral containers can still change.
    let mut labelled_pod = new.clone();
    labelled_pod["metadata"]["labels"] = json!({"a": "b"});
    assert_eq!(POD.validate(&labelled_pod, Some(&new)), []);
}

#[test]
fn ephemeral_containers_cannot_change_or_be_removed() {
    let old = pod_with_ephemeral_container(json!({"name": "debug", "image": "busybox"}));
    let other = pod_with_ephemeral_container(json!({"name": "other", "image": "busybox"}));
    let changed = pod_with_ephemeral_container(json!({"name": "debug", "image": "busybox:2"}));
    let field = "spec.ephemeralContainers: Forbidden: existing ephemeral containers";
    assert_eq!(
        error_messages(&validate_ephemeral_containers_update(&other, &old)),
        [format!("{field} \"debug\" may not be removed")]
    );
    assert_eq!(
        error_messages(&validate_ephemeral_containers_update(&changed, &old)),
        [format!("{field} \"debug\" may not be changed")]
    );
}

#[test]
fn ephemeral_containers_cannot_have_ports_or_resources() {
    let new = pod_with_ephemeral_container(
        json!({"name": "web", "image": "busybox", "targetContainerName": "nobody",
        "ports": [{"containerPort": 80}], "resources": {"limits": {"cpu": "1"}}, "env": []}),
    );
    let field_path = "spec.ephemeralContainers[0]";
    assert_eq!(
        error_messages(&validate_ephemeral_containers_update(&new, &minimal_pod())),
        [
            format!("{field_path}.name: Duplicate value: \"web\""),
            format!("{field_path}.targetContainerName: Not found: \"nobody\""),
            format!("{field_path}.ports: Forbidden: cannot be set for an Ephemeral Container"),
            format!("{field_path}.resources: Forbidden: cannot be set for an Ephemeral Container"),
        ]
    );
}

#[test]
fn resize_changes_only_cpu_and_memory_within_the_qos_class() {
    let pod_with_resources = |requests: Value, limits: Value| {
        let mut pod = minimal_pod();
        pod["spec"]["containers"][0]["resources"] = json!({"requests": requests, "limits": limits});
        pod["status"]["qosClass"] = Value::Null;
        set_pod_defaults(&mut pod);
        pod
    };
    let old = pod_with_resources(json!({"cpu": "100m", "memory": "64Mi"}), json!({"memory": "128Mi"}));
    let check = |new: &Value| error_messages(&validate_pod_resize(new, &old));
    let good =
        pod_with_resources(json!({"cpu": "200m", "memory": "64Mi"}), json!({"cpu": "1", "memory": "256Mi"}));
    assert_eq!(check(&good), [""; 0]);
    assert!(error_messages(&POD.validate(&good, Some(&old)))[0].ends_with("changed: spec.containers"));
    let guaranteed_pod =
        pod_with_resources(json!({"cpu": "1", "memory": "1Gi"}), json!({"cpu": "1", "memory": "1Gi"}));
    let expected_error =
        "spec: Invalid value: \"Guaranteed\": Pod QOS Class may not change as a result of resizing";
    assert_eq!(check(&guaranteed_pod), [expected_error]);
    let pod_without_limits = pod_with_resources(json!({"cpu": "100m", "memory": "64Mi"}), json!({}));
    assert_eq!(
        check(&pod_without_limits),
        ["spec.containers[0].resources.limits: Forbidden: resource limits cannot be removed"]
    );
    let disk_requests = json!({"cpu": "100m", "memory": "64Mi", "ephemeral-storage": "1Gi"});
    let pod_with_disk = pod_with_resources(disk_requests, json!({"memory": "128Mi"}));
    assert_eq!(check(&pod_with_disk), ["spec: Forbidden: only cpu and memory resources are mutable"]);
    let pod_over_limit =
        pod_with_resources(json!({"cpu": "100m", "memory": "1Gi"}), json!({"memory": "128Mi"}));
    assert!(
        check(&pod_over_limit)[0].contains("must be less than or equal to memory limit"),
        "{:?}",
        check(&pod_over_limit)
    );
}

#[test]
fn resize_ignores_other_fields() {
    let old = minimal_pod();
    let mut sent_pod = old.clone();
    sent_pod["spec"]["containers"][0]["resources"] = json!({"limits": {"cpu": "1"}});
    sent_pod["spec"]["containers"][0]["image"] = "other".into();
    sent_pod["spec"]["nodeName"] = "pi".into();
    let mut expected = old.clone();
    expected["spec"]["containers"][0]["resources"] = json!({"limits": {"cpu": "1"}});
    assert_eq!(resize::apply_resize(&old, &sent_pod), expected);
    sent_pod["spec"]["containers"][0]["name"] = "other".into();
    let resized_pod = resize::apply_resize(&old, &sent_pod);
    assert!(!validate_pod_resize(&resized_pod, &old).is_empty());
}

#[test]
fn only_pods_on_a_node_get_a_grace_period() {
    let mut pod = minimal_pod();
    assert_eq!(pod_grace_period(&pod), None);
    pod["spec"]["nodeName"] = "pi".into();
    assert_eq!(pod_grace_period(&pod), Some(30));
    pod["spec"]["terminationGracePeriodSeconds"] = 5.into();
    assert_eq!(pod_grace_period(&pod), Some(5));
    pod["spec"]["terminationGracePeriodSeconds"] = 0.into();
    assert_eq!(pod_grace_period(&pod), None);
}
