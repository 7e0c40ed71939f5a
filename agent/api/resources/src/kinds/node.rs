//! Node: defaults, validation and table columns.

use std::collections::HashSet;

use serde_json::Value;

use super::BASE_KIND;
use super::resource_names::validate_resource_quantities;
use super::table_columns::{AGE_COLUMN, NAME_COLUMN, string_column, text_or_none, wide_column};
use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{array_at, bool_at, ensure_spec, object_at, str_at};
use crate::validation::names;
use crate::validation::status_causes::{
    StatusCauses, duplicate_value, forbidden_field, invalid_value, validate_text,
};
use crate::{BuiltinKind, CellContext, Subresource};

/// Labels with this prefix give the node a role, for example `node-role.kubernetes.io/master`.
const NODE_ROLE_LABEL_PREFIX: &str = "node-role.kubernetes.io/";

pub const NODE: BuiltinKind = BuiltinKind {
    kind: "Node",
    plural: "nodes",
    singular: "node",
    short_names: &["no"],
    namespaced: false,
    subresources: &[Subresource::Status, Subresource::Proxy],
    columns: &[
        NAME_COLUMN,
        string_column("Status", |node, _| node_status(node).into()),
        string_column("Roles", |node, _| node_roles(node).into()),
        AGE_COLUMN,
        string_column("Version", |node, _| str_at(node, "/status/nodeInfo/kubeletVersion").into()),
        wide_column("Internal-IP", |node, _| node_address(node, "InternalIP").into()),
        wide_column("External-IP", |node, _| node_address(node, "ExternalIP").into()),
        wide_column("OS-Image", |node, context| node_info_cell(node, context, "osImage")),
        wide_column("Kernel-Version", |node, context| node_info_cell(node, context, "kernelVersion")),
        wide_column("Container-Runtime", |node, context| {
            node_info_cell(node, context, "containerRuntimeVersion")
        }),
    ],
    selectable_fields: &[("spec.unschedulable", "/spec/unschedulable")],
    defaults: |object| {
        let pod_cidrs = Value::from(node_pod_cidrs(object));
        if let (Some(first), Some(spec)) = (pod_cidrs.get(0).cloned(), ensure_spec(object)) {
            spec.extend([("podCIDR".to_owned(), first), ("podCIDRs".to_owned(), pod_cidrs)]);
        }
        let status = object.get_mut("status").and_then(Value::as_object_mut);
        if let Some(status) = status.filter(|status| !status.contains_key("allocatable"))
            && let Some(capacity) = status.get("capacity").cloned()
        {
            status.insert("allocatable".to_owned(), capacity);
        }
    },
    rules: &[
        FieldRule::METADATA,
        FieldRule::object(validate_pod_cidrs),
        FieldRule::object(validate_immutable_node_fields),
        FieldRule::forbidden_change("spec.externalID", "may not be updated"),
        FieldRule::value("status.capacity", validate_resource_quantities),
        FieldRule::value("status.allocatable", validate_resource_quantities),
        // Upstream's error path is `metadata.taints`, although taints are in `spec`.
        FieldRule::value("spec.taints", validate_node_taints).reported_at("metadata.taints"),
    ],
    ..BASE_KIND
};

/// The status of a node in kubectl's table, for example `Ready,SchedulingDisabled`.
fn node_status(node: &Value) -> String {
    let ready_condition = array_at(node, "/status/conditions").iter().find(|c| str_at(c, "/type") == "Ready");
    let mut status = match ready_condition.map(|c| str_at(c, "/status")) {
        Some("True") => "Ready",
        Some(_) => "NotReady",
        None => "Unknown",
    }
    .to_owned();
    if bool_at(node, "/spec/unschedulable") {
        status.push_str(",SchedulingDisabled");
    }
    status
}

fn node_roles(node: &Value) -> String {
    let labels = object_at(node, "/metadata/labels").into_iter().flatten();
    let mut roles: Vec<&str> = labels
        .filter_map(|(key, value)| match key.strip_prefix(NODE_ROLE_LABEL_PREFIX) {
            Some(role) => Some(role).filter(|r| !r.is_empty()),
            None => value.as_str().filter(|v| key == "kubernetes.io/role" && !v.is_empty()),
        })
        .collect();
    roles.sort_unstable();
    roles.dedup();
    if roles.is_empty() { "<none>".to_owned() } else { roles.join(",") }
}

fn node_address<'a>(node: &'a Value, kind: &str) -> &'a str {
    let address = array_at(node, "/status/addresses").iter().find(|a| str_at(a, "/type") == kind);
    address.map(|a| str_at(a, "/address")).filter(|a| !a.is_empty()).unwrap_or("<none>")
}

fn node_info_cell(node: &Value, _: &CellContext, field: &str) -> Value {
    match str_at(node, &format!("/status/nodeInfo/{field}")) {
        "" => "<unknown>".into(),
        text => text_or_none(text),
    }
}

fn validate_pod_cidrs(new: &Value, old: Option<&Value>, causes: &mut StatusCauses) {
    let pod_cidrs = node_pod_cidrs(new);
    for (i, range) in pod_cidrs.iter().enumerate() {
        validate_text(range, &format!("spec.podCIDRs[{i}]"), names::validate_cidr, causes);
    }
    let is_dual_stack = pod_cidrs.iter().filter(|range| range.contains(':')).count() == 1;
    if old.is_none() && pod_cidrs.len() > 1 && !is_dual_stack {
        let message = "may specify no more than one CIDR for each IP family";
        causes.push(invalid_value("spec.podCIDRs", pod_cidrs, message));
    }
}

/// The pod CIDRs of a node. `podCIDR` repeats the first entry of `podCIDRs`; if they differ, `podCIDR` wins.
fn node_pod_cidrs(node: &Value) -> Vec<&str> {
    let all = array_at(node, "/spec/podCIDRs").iter().filter_map(Value::as_str).collect::<Vec<_>>();
    let first = str_at(node, "/spec/podCIDR");
    if first.is_empty() || all.first() == Some(&first) { all } else { vec![first] }
}

fn validate_node_taints(taints: &Value, field: &str, causes: &mut StatusCauses) {
    const TAINT_RULES: &[FieldRule] = &[
        FieldRule::text("key", names::validate_qualified_name),
        FieldRule::text("value", names::validate_label_value),
        FieldRule::one_of("effect", &["NoSchedule", "PreferNoSchedule", "NoExecute"]),
    ];
    let mut taint_keys = HashSet::new();
    for (i, taint) in array_at(taints, "").iter().enumerate() {
        let field = format!("{field}[{i}]");
        validate_fields(TAINT_RULES, taint, &field, causes);
        if !taint_keys.insert((str_at(taint, "/key"), str_at(taint, "/effect"))) {
            let mut cause = duplicate_value(field, taint.clone());
            cause.message.push_str(": taints must be unique by key and effect pair");
            causes.push(cause);
        }
    }
}

/// Whether a node gets a pod CIDR of the second IP family, because its cluster has become dual-stack. Upstream requires
/// that the node is deleted and registers again.
fn adds_second_pod_cidr(old: &[&str], new: &[&str]) -> bool {
    matches!((old, new), ([first], [same, second]) if first == same && first.contains(':') != second.contains(':'))
}

/// Pod routes depend on the pod CIDRs, and cloud integrations on the provider ID. Once set, they cannot
/// change.
fn validate_immutable_node_fields(new: &Value, old: Option<&Value>, causes: &mut StatusCauses) {
    let Some(old) = old else { return };
    let provider_id = |node| str_at(node, "/spec/providerID");
    let (old_cidrs, new_cidrs) = (node_pod_cidrs(old), node_pod_cidrs(new));
    for (name, shown_name, has_changed) in [
        (
            "podCIDRs",
            "podCIDR",
            !old_cidrs.is_empty() && old_cidrs != new_cidrs && !adds_second_pod_cidr(&old_cidrs, &new_cidrs),
        ),
        ("providerID", "providerID", !provider_id(old).is_empty() && provider_id(old) != provider_id(new)),
    ] {
        if has_changed {
            let message = format!("node updates may not change {shown_name} except from \"\" to valid");
            causes.push(forbidden_field(format!("spec.{name}"), &message));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn node_columns_show_status_roles_and_addresses() {
        let node = json!({
            "metadata": {"name": "pi-1", "labels": {"node-role.kubernetes.io/master": "", "kubernetes.io/role": "a"}},
            "spec": {"unschedulable": true},
            "status": {"conditions": [{"type": "Ready", "status": "True"}],
                "addresses": [{"type": "InternalIP", "address": "192.168.1.100"}]},
        });
        assert_eq!(node_status(&node), "Ready,SchedulingDisabled");
        assert_eq!(node_roles(&node), "a,master");
        assert_eq!(node_address(&node, "InternalIP"), "192.168.1.100");
        assert_eq!(node_address(&node, "ExternalIP"), "<none>");
        assert_eq!(node_roles(&json!({})), "<none>");
    }

    fn error_messages(spec: Value, old: Option<Value>) -> Vec<String> {
        let node = |spec: Value| json!({"metadata": {"name": "pi"}, "spec": spec});
        let causes = NODE.validate(&node(spec), old.map(node).as_ref());
        causes.iter().map(|c| format!("{}: {}", c.field, c.message)).collect()
    }

    #[test]
    fn pod_cidr_is_immutable() {
        let spec_with_cidr = |range: &str| json!({"podCIDR": range});
        assert_eq!(error_messages(spec_with_cidr("10.1.0.0/24"), Some(json!({}))), [""; 0]);
        assert_eq!(
            error_messages(spec_with_cidr("10.1.1.0/24"), Some(spec_with_cidr("10.1.0.0/24"))),
            ["spec.podCIDRs: Forbidden: node updates may not change podCIDR except from \"\" to valid"]
        );
        let single = json!({"podCIDR": "10.1.0.0/24", "podCIDRs": ["10.1.0.0/24"]});
        let spec_with_cidrs = |cidrs: [&str; 2]| json!({"podCIDR": cidrs[0], "podCIDRs": cidrs});
        let dual_stack = spec_with_cidrs(["10.1.0.0/24", "fd01::/64"]);
        assert_eq!(error_messages(dual_stack.clone(), Some(single.clone())), [""; 0]);
        assert_eq!(error_messages(single.clone(), Some(dual_stack)).len(), 1);
        for cidrs in [["10.1.0.0/24", "10.1.1.0/24"], ["fd01::/64", "10.1.0.0/24"]] {
            assert_eq!(error_messages(spec_with_cidrs(cidrs), Some(single.clone())).len(), 1, "{cidrs:?}");
        }
        assert_eq!(
            error_messages(json!({"podCIDRs": ["10.1.0.0/24", "10.1.1.0/24"]}), None),
            [
                "spec.podCIDRs: Invalid value: [\"10.1.0.0/24\",\"10.1.1.0/24\"]: may specify no more than one CIDR for each IP family"
            ]
        );
    }

    #[test]
    fn taints_need_a_valid_effect_and_must_be_unique() {
        let taint = json!({"key": "a", "effect": "NoExecute"});
        assert_eq!(
            error_messages(json!({"taints": [{"key": "a", "effect": "Never"}, taint, taint]}), None),
            [
                "metadata.taints[0].effect: Unsupported value: \"Never\": supported values: \"NoSchedule\", \
                 \"PreferNoSchedule\", \"NoExecute\"",
                "metadata.taints[2]: Duplicate value: {\"effect\":\"NoExecute\",\"key\":\"a\"}: taints must be \
                 unique by key and effect pair",
            ]
        );
    }
}
