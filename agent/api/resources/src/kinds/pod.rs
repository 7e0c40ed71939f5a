//! Pod: defaults, validation, and the rules for updates, ephemeral containers and resizes.

use serde_json::{Value, json};

use super::BASE_KIND;
use super::pod_columns::{POD_COLUMN_FIELDS, POD_COLUMNS, pod_cells};
use super::pod_spec::{self, PodSpecOwner, strict_rules};
use crate::describe::field_rule::FieldRule;
use crate::encoding::json::{
    JsonObject, array_at, copy_field, ensure_object, ensure_spec, int_at, set_default, str_at,
};
use crate::validation::status_causes::{
    StatusCauses, forbidden_field, invalid_value, validate_with_ratcheting,
};
use crate::validation::{metadata, names};
use crate::{BuiltinKind, Subresource};

const DEFAULT_GRACE_PERIOD_SECONDS: i64 = 30;
const MIRROR_POD_ANNOTATION: &str = "kubernetes.io/config.mirror";

pub const POD: BuiltinKind = BuiltinKind {
    kind: "Pod",
    plural: "pods",
    singular: "pod",
    short_names: &["po"],
    categories: &["all"],
    subresources: &[
        Subresource::Status,
        Subresource::Binding,
        Subresource::Eviction,
        Subresource::EphemeralContainers,
        Subresource::Resize,
        Subresource::Log,
        Subresource::Exec,
        Subresource::Attach,
        Subresource::PortForward,
        Subresource::Proxy,
    ],
    status_metadata: &["labels", "annotations", "finalizers"],
    columns: POD_COLUMNS,
    row_cells: Some(pod_cells),
    column_fields: POD_COLUMN_FIELDS,
    selectable_fields: &[
        ("spec.nodeName", "/spec/nodeName"),
        ("spec.restartPolicy", "/spec/restartPolicy"),
        ("spec.schedulerName", "/spec/schedulerName"),
        ("spec.serviceAccountName", "/spec/serviceAccountName"),
        ("spec.hostNetwork", "/spec/hostNetwork"),
        ("status.phase", "/status/phase"),
        ("status.podIP", "/status/podIP"),
        ("status.nominatedNodeName", "/status/nominatedNodeName"),
    ],
    defaults: set_pod_defaults,
    prepare_for_create: pod_spec::prepare_new_pod,
    rules: &[
        FieldRule::METADATA,
        FieldRule::object(validate_mirror_pod_annotation),
        FieldRule::object(|new, old, causes| {
            // Most updates only change the status or metadata, so an unchanged spec is not validated again.
            if old.is_none_or(|old| old.get("spec") != new.get("spec")) {
                causes.extend(validate_with_ratcheting(new, old, |pod, previous_pod| {
                    let mut causes = StatusCauses::new();
                    validate_spec(pod, previous_pod, &mut causes);
                    causes
                }));
            }
        }),
        FieldRule::object(validate_strict_pod_rules),
        FieldRule::items("status.conditions", &[FieldRule::text("type", names::validate_qualified_name)]),
        FieldRule::items("status.podIPs", &[FieldRule::text("ip", names::validate_ip_address)]),
        FieldRule::items("status.hostIPs", &[FieldRule::text("ip", names::validate_ip_address)]),
        FieldRule::text("status.nominatedNodeName", names::validate_dns_subdomain).if_not_empty(),
        FieldRule::not_negative("status.observedGeneration"),
    ],
    generation_field: "spec",
    grace: pod_grace_period,
    returns_deleted_object: true,
    ..BASE_KIND
};

fn set_pod_defaults(pod: &mut Value) {
    if let Some(spec) = ensure_spec(pod) {
        pod_spec::set_pod_spec_defaults(spec);
        pod_spec::set_pod_only_defaults(spec);
    }
    let class = pod_spec::qos::qos_class(pod);
    if let Some(status) = pod.as_object_mut().and_then(|p| ensure_object(p, "status")) {
        set_default(status, "phase", "Pending");
        set_default(status, "qosClass", class);
        sync_pod_ips(status);
    }
}

/// Keeps `podIP` equal to the first entry of `podIPs`. If they differ, `podIP` wins.
fn sync_pod_ips(status: &mut JsonObject) {
    let text = |value: Option<&Value>| value.and_then(Value::as_str).unwrap_or_default().to_owned();
    let pod_ip = text(status.get("podIP"));
    let first = text(status.get("podIPs").and_then(|all| all.pointer("/0/ip")));
    if pod_ip.is_empty() && !first.is_empty() {
        status.insert("podIP".to_owned(), first.into());
    } else if pod_ip != first {
        status.insert("podIPs".to_owned(), json!([{"ip": pod_ip}]));
    }
}

/// A pod gets no grace period if it is not on a node, has ended, or asks for zero seconds.
fn pod_grace_period(pod: &Value) -> Option<i64> {
    let has_ended = matches!(str_at(pod, "/status/phase"), "Succeeded" | "Failed");
    if str_at(pod, "/spec/nodeName").is_empty() || has_ended {
        return None;
    }
    Some(int_at(pod, "/spec/terminationGracePeriodSeconds").unwrap_or(DEFAULT_GRACE_PERIOD_SECONDS))
        .filter(|seconds| *seconds > 0)
}

fn mirror_pod_annotation(pod: &Value) -> &Value {
    &pod["metadata"]["annotations"][MIRROR_POD_ANNOTATION]
}

/// Whether the object represents a static pod, which only a file on its node defines.
fn is_mirror_pod(pod: &Value) -> bool {
    !mirror_pod_annotation(pod).is_null()
}

/// An update cannot turn a pod into a mirror pod: its kubelet would delete the object, but not stop the pod.
fn validate_mirror_pod_annotation(new: &Value, old: Option<&Value>, causes: &mut StatusCauses) {
    let is_changed = |old: &&Value| mirror_pod_annotation(old) != mirror_pod_annotation(new);
    let Some(old) = old.filter(is_changed) else { return };
    let message = if is_mirror_pod(old) {
        "may not remove or update mirror pod annotation"
    } else {
        "may not add mirror pod annotation"
    };
    causes.push(forbidden_field(format!("metadata.annotations[{MIRROR_POD_ANNOTATION}]"), message));
}

/// Of the fields that the strict rules cover, an update can only change the annotations.
fn validate_strict_pod_rules(new: &Value, old: Option<&Value>, causes: &mut StatusCauses) {
    if old.is_some_and(|old| old["metadata"]["annotations"] == new["metadata"]["annotations"]) {
        return;
    }
    if let Some(old) = old {
        strict_rules::validate_apparmor_annotations_update(new, old, causes);
    }
    if !strict_rules::is_from_template_or_file(new) {
        causes.extend(validate_with_ratcheting(new, old, |pod, _| {
            let mut causes = StatusCauses::new();
            strict_rules::validate_strict_rules(pod, "", &mut causes);
            causes
        }));
    }
}

fn validate_spec(new: &Value, old: Option<&Value>, causes: &mut StatusCauses) {
    let spec = &new["spec"];
    pod_spec::validate_pod_spec(spec, "spec", PodSpecOwner::Pod, causes);
    if let Some(old) = old {
        return validate_pod_update(spec, &old["spec"], causes);
    }
    if !array_at(spec, "/ephemeralContainers").is_empty() {
        causes.push(forbidden_field("spec.ephemeralContainers", "cannot be set on create"));
    }
    if !str_at(spec, "/nodeName").is_empty() && !array_at(spec, "/schedulingGates").is_empty() {
        let message = "cannot be set until all schedulingGates have been cleared";
        causes.push(forbidden_field("spec.nodeName", message));
    }
}

/// Validates an update through a subresource. `base_pod` is `old` with the changes that the subresource allows.
fn validate_pod_with_spec(new: &Value, base_pod: &Value, old: &Value) -> StatusCauses {
    validate_with_ratcheting(new, Some(old), |pod, previous_pod| {
        let previous_pod = previous_pod.map(|_| base_pod);
        let mut causes = metadata::validate_metadata(pod, previous_pod, names::validate_dns_subdomain);
        validate_spec(pod, previous_pod, &mut causes);
        causes
    })
}

/// Validates an update through the `ephemeralcontainers` subresource.
pub fn validate_ephemeral_containers_update(new: &Value, old: &Value) -> StatusCauses {
    if is_mirror_pod(old) {
        return vec![forbidden_field("", "static pods do not support ephemeral containers")];
    }
    // Apart from the ephemeral containers, the update follows the ordinary rules.
    let mut base_pod = old.clone();
    if let (Some(base_spec), Some(new_spec)) = (base_pod.get_mut("spec"), new.get("spec")) {
        copy_field(base_spec, new_spec, "ephemeralContainers");
    }
    let mut causes = validate_pod_with_spec(new, &base_pod, old);
    pod_spec::ephemeral::validate_existing_ephemeral_containers(new, old, &mut causes);
    causes
}

/// Validates an update through the `resize` subresource.
pub fn validate_pod_resize(new: &Value, old: &Value) -> StatusCauses {
    if is_mirror_pod(old) {
        return vec![forbidden_field("", "static pods cannot be resized")];
    }
    let mut causes = validate_pod_with_spec(new, &pod_spec::resize::with_resources(old, new), old);
    pod_spec::resize::validate_resize_changes(new, old, &mut causes);
    causes
}

/// An update may only change images, set or shorten the deadline, add tolerations and remove scheduling
/// gates.
fn validate_pod_update(new: &Value, old: &Value, causes: &mut StatusCauses) {
    for list in ["containers", "initContainers"] {
        let count = |spec| array_at(spec, &format!("/{list}")).len();
        if count(new) != count(old) {
            let message = "pod updates may not add or remove containers";
            causes.push(forbidden_field(format!("spec.{list}"), message));
            return;
        }
    }
    if !validate_deadline_update(new, old, causes) {
        return;
    }
    let mut reverted_spec = new.clone();
    for field in ["activeDeadlineSeconds", "tolerations", "schedulingGates"] {
        copy_field(&mut reverted_spec, old, field);
    }
    validate_tolerations_update(new, old, causes);
    validate_scheduling_gates_update(new, old, causes);
    for list in ["containers", "initContainers"] {
        let new_containers = reverted_spec.get_mut(list).and_then(Value::as_array_mut);
        for (container, old) in new_containers.into_iter().flatten().zip(array_at(old, &format!("/{list}"))) {
            copy_field(container, old, "image");
        }
    }
    if !array_at(old, "/schedulingGates").is_empty() {
        validate_gated_pod_update(&mut reverted_spec, old, causes);
    }
    if reverted_spec != *old {
        let changed_fields = changed_spec_fields(&reverted_spec, old).join(", ");
        causes.push(forbidden_field(
            "spec",
            &format!(
                "pod updates may not change fields other than `spec.containers[*].image`,\
                 `spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to \
                 existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was \
                 previously negative)\nchanged: {changed_fields}"
            ),
        ));
    }
}

/// Rejects a later deadline. Returns whether the rest of the update should be validated too.
fn validate_deadline_update(new: &Value, old: &Value, causes: &mut StatusCauses) -> bool {
    const DEADLINE_FIELD: &str = "spec.activeDeadlineSeconds";
    let deadline = |spec| int_at(spec, "/activeDeadlineSeconds");
    match (deadline(new), deadline(old)) {
        (Some(new_deadline), Some(old_deadline)) if new_deadline > old_deadline => {
            causes.push(invalid_value(
                DEADLINE_FIELD,
                new_deadline,
                "must be less than or equal to previous value",
            ));
            return false;
        }
        (None, Some(_)) => {
            let message = "must not update from a positive integer to nil value";
            causes.push(invalid_value(DEADLINE_FIELD, Value::Null, message));
        }
        _ => {}
    }
    true
}

/// Existing tolerations must stay. Only their `tolerationSeconds` can change.
fn validate_tolerations_update(new: &Value, old: &Value, causes: &mut StatusCauses) {
    let without_seconds = |toleration: &Value| {
        let mut other_fields = toleration.clone();
        copy_field(&mut other_fields, &Value::Null, "tolerationSeconds");
        other_fields
    };
    let new: Vec<Value> = array_at(new, "/tolerations").iter().map(without_seconds).collect();
    if !array_at(old, "/tolerations").iter().all(|toleration| new.contains(&without_seconds(toleration))) {
        let message = "existing toleration can not be modified except its tolerationSeconds";
        causes.push(forbidden_field("spec.tolerations", message));
    }
}

fn validate_scheduling_gates_update(new: &Value, old: &Value, causes: &mut StatusCauses) {
    let old = array_at(old, "/schedulingGates");
    for (i, gate) in
        array_at(new, "/schedulingGates").iter().enumerate().filter(|(_, gate)| !old.contains(gate))
    {
        let name = str_at(gate, "/name");
        let message = format!("only deletion is allowed, but found new scheduling gate '{name}'");
        causes.push(forbidden_field(format!("spec.schedulingGates[{i}].name"), &message));
    }
}

/// While scheduling gates hold a pod, labels can be added to its node selector, and requirements to the terms
/// of its node affinity.
fn validate_gated_pod_update(reverted_spec: &mut Value, old: &Value, causes: &mut StatusCauses) {
    let labels =
        |spec: &Value| spec.get("nodeSelector").and_then(Value::as_object).cloned().unwrap_or_default();
    let new = labels(reverted_spec);
    if labels(old).iter().any(|(key, value)| new.get(key) != Some(value)) {
        let message = "only additions to spec.nodeSelector are allowed (no mutations or deletions)";
        causes.push(invalid_value("spec.nodeSelector", Value::Object(new), message));
    }
    copy_field(reverted_spec, old, "nodeSelector");
    const NODE_TERMS: &str =
        "/affinity/nodeAffinity/requiredDuringSchedulingIgnoredDuringExecution/nodeSelectorTerms";
    let (new_terms, old_terms) = (array_at(reverted_spec, NODE_TERMS), array_at(old, NODE_TERMS));
    let is_extended = |(new, old): (&Value, &Value)| {
        ["/matchExpressions", "/matchFields"]
            .iter()
            .all(|list| array_at(new, list).starts_with(array_at(old, list)))
    };
    let is_narrower = old_terms.is_empty()
        || (new_terms.len() == old_terms.len() && new_terms.iter().zip(old_terms).all(is_extended));
    let keeps_pod_affinity = ["podAffinity", "podAntiAffinity"]
        .iter()
        .all(|kind| reverted_spec["affinity"][*kind] == old["affinity"][*kind]);
    if is_narrower && keeps_pod_affinity {
        copy_field(reverted_spec, old, "affinity");
    }
}

fn changed_spec_fields(new: &Value, old: &Value) -> Vec<String> {
    let fields = |v: &Value| v.as_object().map(|f| f.keys().cloned().collect::<Vec<_>>()).unwrap_or_default();
    let mut names = fields(new);
    names.extend(fields(old));
    names.sort();
    names.dedup();
    names.retain(|name| new.get(name) != old.get(name));
    names.iter().map(|name| format!("spec.{name}")).collect()
}

#[cfg(test)]
mod tests {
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
        let good = pod_with_resources(
            json!({"cpu": "200m", "memory": "64Mi"}),
            json!({"cpu": "1", "memory": "256Mi"}),
        );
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
        assert_eq!(pod_spec::resize::apply_resize(&old, &sent_pod), expected);
        sent_pod["spec"]["containers"][0]["name"] = "other".into();
        let resized_pod = pod_spec::resize::apply_resize(&old, &sent_pod);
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
}
