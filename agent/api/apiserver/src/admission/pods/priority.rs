//! The Priority admission plugin: sets a pod's priority from its PriorityClass.

use serde_json::Value;

use crate::admission::{AdmissionDenial, AdmissionPlugin, MutationRequest};
use crate::object::{ensure_map, map_field_mut, str_at};
use crate::status::Result;
use crate::storage::ObjectStorage;

const GROUP: &str = "scheduling.k8s.io";
const PLURAL: &str = "priorityclasses";

pub(in crate::admission) struct PodPriority;

impl AdmissionPlugin for PodPriority {
    fn mutate(&self, storage: &ObjectStorage, request: &mut MutationRequest<'_>) -> Result<()> {
        let Some(pod) = request.created_object("", "pods") else { return Ok(()) };
        let classes = match str_at(pod, "/spec/priorityClassName") {
            "" => storage.list_objects_with_text(GROUP, PLURAL, "", "globalDefault"),
            _ => storage.list_objects(GROUP, PLURAL, ""),
        };
        set_pod_priority(&classes, pod).map_err(|denial| request.attributes().forbidden(&denial))
    }
}

/// Sets `spec.priority` and `spec.preemptionPolicy`, or returns why the pod is rejected.
fn set_pod_priority(classes: &[Value], pod: &mut Value) -> std::result::Result<(), AdmissionDenial> {
    let class_name = str_at(pod, "/spec/priorityClassName").to_owned();
    let class = if class_name.is_empty() {
        // If several classes are the global default, the one with the lowest value applies.
        let defaults = classes.iter().filter(|class| class["globalDefault"] == true);
        defaults.min_by_key(|class| class["value"].as_i64().unwrap_or(0))
    } else {
        let named_class = classes.iter().find(|class| str_at(class, "/metadata/name") == class_name);
        let not_found_error =
            || AdmissionDenial(format!("no PriorityClass with name {class_name} was found"));
        Some(named_class.ok_or_else(not_found_error)?)
    };
    let value = class.and_then(|class| class["value"].as_i64()).unwrap_or(0);
    let policy = class.map_or("", |class| str_at(class, "/preemptionPolicy"));
    let policy = if policy.is_empty() { "PreemptLowerPriority" } else { policy };
    let spec = map_field_mut(ensure_map(pod), "spec");
    if let Some(pod_priority) =
        spec.get("priority").and_then(Value::as_i64).filter(|priority| *priority != value)
    {
        return Err(AdmissionDenial(format!(
            "the integer value of priority ({pod_priority}) must not be provided in pod spec; priority admission controller \
             computed {value} from the given PriorityClass name"
        )));
    }
    if spec.get("preemptionPolicy").and_then(Value::as_str).is_some_and(|pod_policy| pod_policy != policy) {
        return Err(AdmissionDenial(format!(
            "the string value of PreemptionPolicy must not be provided in pod spec; priority admission controller \
             computed {policy} from the given PriorityClass name"
        )));
    }
    if let Some(class) = class {
        spec.insert("priorityClassName".to_owned(), class["metadata"]["name"].clone());
    }
    spec.insert("priority".to_owned(), value.into());
    spec.insert("preemptionPolicy".to_owned(), policy.into());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn pod_gets_priority_of_its_class() {
        let class = |name: &str, value: i64, default: bool| json!({"metadata": {"name": name}, "value": value, "globalDefault": default, "preemptionPolicy": "Never"});
        let classes = [class("high", 1000, false), class("usual", 5, true), class("other", 9, true)];
        let resolve_priority = |classes: &[Value], mut pod: Value| {
            set_pod_priority(classes, &mut pod).map(|()| pod["spec"].clone())
        };
        assert_eq!(
            resolve_priority(&classes, json!({"spec": {"priorityClassName": "high"}})),
            Ok(json!({"priorityClassName": "high", "priority": 1000, "preemptionPolicy": "Never"}))
        );
        assert_eq!(
            resolve_priority(&classes, json!({})).map(|spec| spec["priorityClassName"].clone()),
            Ok(json!("usual"))
        );
        assert_eq!(
            resolve_priority(&[], json!({})),
            Ok(json!({"priority": 0, "preemptionPolicy": "PreemptLowerPriority"}))
        );
        assert_eq!(
            resolve_priority(&classes, json!({"spec": {"priorityClassName": "none"}})),
            Err(AdmissionDenial("no PriorityClass with name none was found".to_owned()))
        );
        assert!(resolve_priority(&[], json!({"spec": {"priority": 7}})).is_err());
    }
}
