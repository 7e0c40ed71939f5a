//! Completes a new pod after all admission steps have changed it.

use serde_json::{Value, json};

use crate::encoding::json::{
    JsonObject, array_at, array_objects_mut, ensure_object, ensure_spec, object_mut,
};
use crate::kinds::pod_spec::{PREFERRED_DURING_SCHEDULING, REQUIRED_DURING_SCHEDULING};

/// Resolves `matchLabelKeys` with the pod's own labels. A pod with scheduling gates gets the condition
/// `PodScheduled` with the status `False`.
pub fn prepare_new_pod(pod: &mut Value) {
    let labels = pod.pointer("/metadata/labels").cloned().unwrap_or_default();
    let Some(spec) = ensure_spec(pod) else { return };
    for constraint in array_objects_mut(spec, "topologySpreadConstraints") {
        resolve_match_label_keys(constraint, &labels);
    }
    if let Some(affinity) = object_mut(spec, "affinity") {
        for kind in ["podAffinity", "podAntiAffinity"] {
            let Some(terms) = object_mut(affinity, kind) else { continue };
            array_objects_mut(terms, REQUIRED_DURING_SCHEDULING)
                .for_each(|term| resolve_match_label_keys(term, &labels));
            let preferred = array_objects_mut(terms, PREFERRED_DURING_SCHEDULING);
            preferred
                .filter_map(|weighted_term| object_mut(weighted_term, "podAffinityTerm"))
                .for_each(|term| resolve_match_label_keys(term, &labels));
        }
    }
    let is_gated = !array_at(pod, "/spec/schedulingGates").is_empty();
    let has_scheduled_condition =
        array_at(pod, "/status/conditions").iter().any(|condition| condition["type"] == "PodScheduled");
    let creation_time = pod["metadata"]["creationTimestamp"].clone();
    if is_gated
        && !has_scheduled_condition
        && let Some(status) = pod.as_object_mut().and_then(|pod| ensure_object(pod, "status"))
    {
        let mut condition = json!({"type": "PodScheduled", "status": "False", "reason": "SchedulingGated",
            "message": "Scheduling is blocked due to non-empty scheduling gates"});
        if creation_time.is_string() {
            condition["lastTransitionTime"] = creation_time;
        }
        append_items(status, "conditions", vec![condition]);
    }
}

/// Turns `matchLabelKeys` into selector requirements for pods with the same label values, and
/// `mismatchLabelKeys` into requirements for pods with different label values.
fn resolve_match_label_keys(term: &mut JsonObject, labels: &Value) {
    let mut requirements = Vec::new();
    for (field, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
        let keys = term.get(field).and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str);
        let own_labels = keys.filter_map(|key| Some((key, labels.get(key)?)));
        requirements.extend(
            own_labels.map(|(key, value)| json!({"key": key, "operator": operator, "values": [value]})),
        );
    }
    if let Some(selector) = object_mut(term, "labelSelector").filter(|_| !requirements.is_empty()) {
        append_items(selector, "matchExpressions", requirements);
    }
}

fn append_items(fields: &mut JsonObject, name: &str, new_items: Vec<Value>) {
    if let Value::Array(items) = fields.entry(name).or_insert_with(|| json!([])) {
        items.extend(new_items);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn match_label_keys_use_the_pods_own_labels() {
        let selector = json!({"matchLabels": {"app": "web"}});
        let mut pod = json!({"metadata": {"labels": {"app": "web", "hash": "1", "team": "a"}}, "spec": {
            "affinity": {
                "podAntiAffinity": {(REQUIRED_DURING_SCHEDULING): [{"labelSelector": selector, "matchLabelKeys": ["hash", "none"]}]},
                "podAffinity": {(PREFERRED_DURING_SCHEDULING): [{"podAffinityTerm": {"labelSelector": selector, "mismatchLabelKeys": ["team"]}}]}},
            "topologySpreadConstraints": [{"matchLabelKeys": ["hash"]}]}});
        prepare_new_pod(&mut pod);
        let affinity = &pod["spec"]["affinity"];
        assert_eq!(
            affinity["podAntiAffinity"][REQUIRED_DURING_SCHEDULING][0]["labelSelector"]["matchExpressions"],
            json!([{"key": "hash", "operator": "In", "values": ["1"]}])
        );
        assert_eq!(
            affinity["podAffinity"][PREFERRED_DURING_SCHEDULING][0]["podAffinityTerm"]["labelSelector"]["matchExpressions"],
            json!([{"key": "team", "operator": "NotIn", "values": ["a"]}])
        );
        assert_eq!(pod["spec"]["topologySpreadConstraints"], json!([{"matchLabelKeys": ["hash"]}]));
        assert_eq!(pod.get("status"), None);
    }

    #[test]
    fn gated_pod_gets_scheduling_gated_condition() {
        let mut pod =
            json!({"spec": {"schedulingGates": [{"name": "a.b/c"}]}, "status": {"phase": "Pending"}});
        prepare_new_pod(&mut pod);
        let prepared_pod = pod.clone();
        prepare_new_pod(&mut pod);
        assert_eq!(pod, prepared_pod);
        assert_eq!(pod["status"]["conditions"][0]["reason"], "SchedulingGated");
    }
}
