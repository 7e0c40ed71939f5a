//! The RuntimeClass admission plugin: adds the overhead, node selector and tolerations of a pod's
//! RuntimeClass to the pod.

use serde_json::{Value, json};

use crate::admission::{AdmissionDenial, AdmissionPlugin, MutationRequest};
use crate::object::{array_at, ensure_map, map_field_mut, str_at};
use crate::status::Result;
use crate::storage::ObjectStorage;

pub(in crate::admission) struct RuntimeClassAdmission;

impl AdmissionPlugin for RuntimeClassAdmission {
    fn mutate(&self, storage: &ObjectStorage, request: &mut MutationRequest<'_>) -> Result<()> {
        let Some(pod) = request.created_object("", "pods") else { return Ok(()) };
        let class =
            storage.get_object("node.k8s.io", "runtimeclasses", "", str_at(pod, "/spec/runtimeClassName"));
        apply_runtime_class(class.as_ref(), pod).map_err(|denial| request.attributes().forbidden(&denial))
    }
}

/// Applies a RuntimeClass to a pod, or returns why the pod is rejected. `class` is `None` if the pod names no
/// class or the named class does not exist.
fn apply_runtime_class(class: Option<&Value>, pod: &mut Value) -> std::result::Result<(), AdmissionDenial> {
    let deny = |message: String| Err(AdmissionDenial(message));
    let class_name = str_at(pod, "/spec/runtimeClassName");
    let class = match class {
        None if !class_name.is_empty() => {
            return deny(format!("pod rejected: RuntimeClass {class_name:?} not found"));
        }
        None => &Value::Null,
        Some(class) => class,
    };
    let (pod_overhead, class_overhead) = (pod.pointer("/spec/overhead"), class.pointer("/overhead/podFixed"));
    match (pod_overhead, class_overhead) {
        (Some(_), None) => {
            return deny(
                "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead"
                    .to_owned(),
            );
        }
        (Some(pod_overhead), Some(class_overhead)) if pod_overhead != class_overhead => {
            return deny(
                "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead".to_owned(),
            );
        }
        _ => {}
    }
    let spec = map_field_mut(ensure_map(pod), "spec");
    if let Some(class_overhead) = class_overhead {
        spec.insert("overhead".into(), class_overhead.clone());
    }
    for (key, value) in
        class.pointer("/scheduling/nodeSelector").and_then(Value::as_object).into_iter().flatten()
    {
        let pod_value = map_field_mut(spec, "nodeSelector").entry(key).or_insert_with(|| value.clone());
        if pod_value != value {
            return deny(format!(
                "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {value}; pod.spec.nodeSelector[{key}] = {pod_value}"
            ));
        }
    }
    let class_tolerations = array_at(class, "/scheduling/tolerations");
    if let Some(pod_tolerations) = spec.entry("tolerations").or_insert_with(|| json!([])).as_array_mut() {
        let missing_tolerations: Vec<Value> = class_tolerations
            .iter()
            .filter(|toleration| !pod_tolerations.contains(toleration))
            .cloned()
            .collect();
        pod_tolerations.extend(missing_tolerations);
    }
    if array_at(pod, "/spec/tolerations").is_empty() {
        map_field_mut(ensure_map(pod), "spec").remove("tolerations");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_gets_settings_of_its_runtime_class() {
        let class = json!({"overhead": {"podFixed": {"cpu": "10m"}}, "scheduling": {
            "nodeSelector": {"sandbox": "yes"}, "tolerations": [{"key": "sandbox", "operator": "Exists"}]}});
        let mut pod = json!({"spec": {"runtimeClassName": "a", "nodeSelector": {"disk": "ssd"}}});
        assert_eq!(apply_runtime_class(Some(&class), &mut pod), Ok(()));
        assert_eq!(pod["spec"]["overhead"], json!({"cpu": "10m"}));
        assert_eq!(pod["spec"]["nodeSelector"], json!({"disk": "ssd", "sandbox": "yes"}));
        assert_eq!(pod["spec"]["tolerations"], class["scheduling"]["tolerations"]);
        let pod_before = pod.clone();
        assert_eq!((apply_runtime_class(Some(&class), &mut pod), &pod), (Ok(()), &pod_before));
        assert_eq!(
            apply_runtime_class(None, &mut pod).unwrap_err().0,
            "pod rejected: RuntimeClass \"a\" not found"
        );
        let mut conflicting_pod =
            json!({"spec": {"runtimeClassName": "a", "nodeSelector": {"sandbox": "no"}}});
        assert!(
            apply_runtime_class(Some(&class), &mut conflicting_pod).unwrap_err().0.starts_with("conflict: ")
        );
        let mut plain_pod = json!({"spec": {}});
        assert_eq!((apply_runtime_class(None, &mut plain_pod), plain_pod), (Ok(()), json!({"spec": {}})));
        assert!(apply_runtime_class(None, &mut json!({"spec": {"overhead": {"cpu": "1"}}})).is_err());
    }
}
