use serde_json::{Value, json};

use crate::patch::{PatchError, apply_strategic_merge_patch};

fn apply_patch(plural: &str, mut doc: Value, patch: Value) -> Value {
    let kind = crate::builtin_kinds().iter().find(|d| d.plural == plural).expect("kind");
    apply_strategic_merge_patch(kind, &mut doc, &patch).expect("patch");
    doc
}

fn pod_with_containers(containers: Value) -> Value {
    json!({"spec": {"containers": containers}})
}

#[test]
fn containers_merge_by_name() {
    let old =
        pod_with_containers(json!([{"name": "a", "image": "a:1", "env": [{"name": "X", "value": "1"}]}]));
    let patch = pod_with_containers(
        json!([{"name": "b", "image": "b"}, {"name": "a", "image": "a:2", "env": [{"name": "Y"}]}]),
    );
    let new = pod_with_containers(json!([
        {"name": "b", "image": "b"},
        {"name": "a", "image": "a:2", "env": [{"name": "Y"}, {"name": "X", "value": "1"}]},
    ]));
    let pod = apply_patch("pods", old, patch.clone());
    assert_eq!(pod, new);
    assert_eq!(apply_patch("pods", pod, patch), new);
}

#[test]
fn patch_directive_deletes_items_and_replaces_lists() {
    let old = pod_with_containers(json!([{"name": "a"}, {"name": "b"}]));
    let pod =
        apply_patch("pods", old.clone(), pod_with_containers(json!([{"name": "a", "$patch": "delete"}])));
    assert_eq!(pod, pod_with_containers(json!([{"name": "b"}])));
    let pod = apply_patch(
        "pods",
        old.clone(),
        pod_with_containers(json!([{"name": "c", "image": "c"}, {"$patch": "replace"}])),
    );
    assert_eq!(pod, pod_with_containers(json!([{"name": "c", "image": "c"}])));
    let pod = apply_patch("pods", old, json!({"spec": {"$patch": "replace", "nodeName": "pi"}}));
    assert_eq!(pod, json!({"spec": {"nodeName": "pi"}}));
}

#[test]
fn long_lists_are_replaced_and_merged() {
    let args = |word: &str| pod_with_containers(json!([{"name": "a", "args": vec![word; 2000]}]));
    assert_eq!(apply_patch("pods", args("old"), args("new")), args("new"));
    let finalizers = |start: u32| json!({"metadata": {"finalizers": (start..start + 2000).map(|n| format!("a.b/{n}")).collect::<Vec<_>>()}});
    let merged = apply_patch("pods", finalizers(0), finalizers(1000));
    assert_eq!(merged["metadata"]["finalizers"].as_array().map(Vec::len), Some(3000));
}

#[test]
fn patch_directive_or_null_deletes_objects() {
    let old = json!({"spec": {"securityContext": {"runAsUser": 1}, "nodeName": "pi"}});
    let pod = apply_patch("pods", old.clone(), json!({"spec": {"securityContext": {"$patch": "delete"}}}));
    assert_eq!(pod, json!({"spec": {"securityContext": {}, "nodeName": "pi"}}));
    let pod_without_context = apply_patch("pods", old, json!({"spec": {"securityContext": null}}));
    assert_eq!(pod_without_context, json!({"spec": {"nodeName": "pi"}}));
    let pod = apply_patch(
        "pods",
        pod_without_context.clone(),
        json!({"spec": {"securityContext": {"$patch": "delete"}}}),
    );
    assert_eq!(pod, pod_without_context);
}

#[test]
fn retain_keys_removes_other_fields() {
    let old = json!({"spec": {"strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1}}}});
    let patch = json!({"spec": {"strategy": {"$retainKeys": ["type"], "type": "Recreate"}}});
    let new = json!({"spec": {"strategy": {"type": "Recreate"}}});
    assert_eq!(apply_patch("deployments", old, patch), new);
}

#[test]
fn set_element_order_reorders_the_list() {
    let old = pod_with_containers(json!([{"name": "a"}, {"name": "own"}, {"name": "b"}]));
    let patch = json!({"spec": {"$setElementOrder/containers": [{"name": "c"}, {"name": "b"}, {"name": "a"}],
        "containers": [{"name": "c", "image": "c"}]}});
    let names: Vec<String> = apply_patch("pods", old, patch)["spec"]["containers"]
        .as_array()
        .expect("list")
        .iter()
        .map(|c| c["name"].as_str().expect("name").to_owned())
        .collect();
    assert_eq!(names, ["c", "own", "b", "a"]);
}

#[test]
fn primitive_lists_are_merged_and_pruned() {
    let old = json!({"metadata": {"finalizers": ["a/a", "b/b"]}});
    let patch = json!({"metadata": {"finalizers": ["c/c"], "$deleteFromPrimitiveList/finalizers": ["a/a"]}});
    let new = json!({"metadata": {"finalizers": ["c/c", "b/b"]}});
    assert_eq!(apply_patch("pods", old, patch), new);
}

#[test]
fn atomic_lists_are_replaced() {
    let old = json!({"spec": {"tolerations": [{"key": "a"}], "taints": [{"key": "x"}]}});
    let patch = json!({"spec": {"tolerations": [{"key": "b"}]}});
    assert_eq!(apply_patch("pods", old.clone(), patch)["spec"]["tolerations"], json!([{"key": "b"}]));
    let taints = json!({"spec": {"taints": [{"key": "y", "effect": "NoSchedule"}]}});
    assert_eq!(apply_patch("nodes", old, taints.clone())["spec"]["taints"], taints["spec"]["taints"]);
}

#[test]
fn service_ports_merge_by_port() {
    let old = json!({"spec": {"ports": [{"port": 80, "targetPort": 8080}]}});
    let patch = json!({"spec": {"ports": [{"port": 80, "nodePort": 30080}, {"port": 443, "name": "tls"}]}});
    let new = json!({"spec": {"ports": [{"port": 80, "targetPort": 8080, "nodePort": 30080},
        {"port": 443, "name": "tls"}]}});
    assert_eq!(apply_patch("services", old, patch), new);
}

#[test]
fn conditions_merge_by_type() {
    let old = json!({"status": {"conditions": [{"type": "Ready", "status": "False"}]}});
    let patch = json!({"status": {"conditions": [{"type": "Ready", "status": "True"}, {"type": "X", "status": "True"}]}});
    assert_eq!(apply_patch("nodes", old, patch.clone()), patch);
}

/// Applies a patch to the `spec` of a pod and returns the names of its containers in order.
fn container_order_after_patch(old: &[&str], patch: Value) -> Vec<String> {
    let to_container = |name: &&str| json!({"name": name});
    let new = apply_patch(
        "pods",
        pod_with_containers(old.iter().map(to_container).collect()),
        json!({"spec": patch}),
    );
    let containers = new["spec"]["containers"].as_array().expect("a list");
    containers.iter().map(|item| item["name"].as_str().expect("a name").to_owned()).collect()
}

#[test]
fn merged_lists_have_the_order_of_upstream() {
    let list = |names: &[&str]| names.iter().map(|name| json!({"name": name})).collect::<Value>();
    assert_eq!(
        container_order_after_patch(&["a", "b"], json!({"containers": list(&["new"])})),
        ["new", "a", "b"]
    );
    assert_eq!(
        container_order_after_patch(&["a", "b", "c"], json!({"containers": list(&["b", "new"])})),
        ["a", "b", "new", "c"]
    );
    assert_eq!(
        container_order_after_patch(&["a", "b"], json!({"containers": list(&["b", "a"])})),
        ["b", "a"]
    );
    let set_order = |order: &[&str], patch: &[&str]| json!({"$setElementOrder/containers": list(order), "containers": list(patch)});
    assert_eq!(
        container_order_after_patch(&["a", "b"], set_order(&["a", "new", "b"], &["new"])),
        ["a", "new", "b"]
    );
    assert_eq!(
        container_order_after_patch(&["a", "injected", "b"], set_order(&["b", "a"], &[])),
        ["injected", "b", "a"]
    );
    assert_eq!(
        container_order_after_patch(&["a", "b"], json!({"$setElementOrder/containers": list(&["b", "a"])})),
        ["b", "a"]
    );
}

#[test]
fn disruption_budget_selector_is_replaced() {
    let labels = |labels: Value| json!({"spec": {"selector": {"matchLabels": labels}}});
    let new = apply_patch("poddisruptionbudgets", labels(json!({"app": "a"})), labels(json!({"tier": "b"})));
    assert_eq!(new, labels(json!({"tier": "b"})));
    let new = apply_patch("deployments", labels(json!({"app": "a"})), labels(json!({"tier": "b"})));
    assert_eq!(new, labels(json!({"app": "a", "tier": "b"})));
}

#[test]
fn fields_outside_retain_keys_are_rejected() {
    let kind = crate::find_builtin_by_resource("apps", "v1", "deployments").expect("deployments");
    let mut doc = json!({"spec": {"strategy": {"type": "RollingUpdate"}}});
    let patch =
        json!({"spec": {"strategy": {"$retainKeys": ["type"], "type": "Recreate", "rollingUpdate": {}}}});
    let error =
        apply_strategic_merge_patch(kind, &mut doc, &patch).expect_err("rollingUpdate is not retained");
    assert_eq!(error.to_string(), "invalid patch: invalid patch format of retainKeys");
}

#[test]
fn malformed_strategic_patches_are_rejected() {
    let kind = crate::find_builtin_by_resource("", "v1", "pods").expect("pods");
    let mut doc = pod_with_containers(json!([{"name": "a"}]));
    let error = apply_strategic_merge_patch(kind, &mut doc, &pod_with_containers(json!([{"image": "x"}])))
        .expect_err("no key");
    assert_eq!(error.to_string(), "map: {\"image\":\"x\"} does not contain declared merge key: name");
    for patch in [
        json!({"spec": {"$patch": "explode"}}),
        json!({"spec": {"$patch": "merge"}}),
        pod_with_containers(json!([{"name": "a", "$patch": "merge"}])),
    ] {
        assert!(
            matches!(apply_strategic_merge_patch(kind, &mut doc, &patch), Err(PatchError::Malformed(_))),
            "{patch}"
        );
    }
    assert!(matches!(apply_strategic_merge_patch(kind, &mut doc, &json!([])), Err(PatchError::Malformed(_))));
    let order =
        json!({"spec": {"containers": [{"name": "z"}], "$setElementOrder/containers": [{"name": "a"}]}});
    assert!(matches!(apply_strategic_merge_patch(kind, &mut doc, &order), Err(PatchError::Malformed(_))));
}
