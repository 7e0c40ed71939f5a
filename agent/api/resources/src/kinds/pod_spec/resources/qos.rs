//! Computes the quality of service (QoS) class of a pod from its requests and limits.

use serde_json::Value;

use crate::encoding::json::{array_at, object_at, str_at};
use crate::values::quantity::ResourceQuantity;

const QOS_RESOURCES: [&str; 2] = ["cpu", "memory"];

/// Returns `Guaranteed`, `Burstable` or `BestEffort`.
pub fn qos_class(pod: &Value) -> &'static str {
    let containers = || array_at(pod, "/spec/containers").iter().chain(array_at(pod, "/spec/initContainers"));
    let has_resources = |c: &Value| {
        let lists = ["/resources/limits", "/resources/requests"];
        lists.iter().any(|list| QOS_RESOURCES.iter().any(|name| non_zero_quantity(c, list, name).is_some()))
    };
    let request_equals_limit = |c: &Value, name: &str| {
        let limit = non_zero_quantity(c, "/resources/limits", name);
        let request = non_zero_quantity(c, "/resources/requests", name);
        limit.is_some_and(|limit| request.is_none_or(|request| request == limit))
    };
    // If the pod has pod-level resources, those of its containers do not count.
    let spec = &pod["spec"];
    if has_resources(spec) {
        return if QOS_RESOURCES.iter().all(|name| request_equals_limit(spec, name)) {
            "Guaranteed"
        } else {
            "Burstable"
        };
    }
    if !containers().any(has_resources) {
        return "BestEffort";
    }
    if containers().all(|c| QOS_RESOURCES.iter().all(|name| request_equals_limit(c, name))) {
        "Guaranteed"
    } else {
        "Burstable"
    }
}

fn non_zero_quantity(container: &Value, list: &str, name: &str) -> Option<ResourceQuantity> {
    object_at(container, list)?.get(name)?;
    ResourceQuantity::parse(str_at(container, &format!("{list}/{name}"))).ok().filter(|q| !q.is_zero())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn qos_class_depends_on_requests_and_limits() {
        let pod = |resources: Value| json!({"spec": {"containers": [{"name": "a", "resources": resources}]}});
        assert_eq!(qos_class(&pod(json!({}))), "BestEffort");
        assert_eq!(qos_class(&pod(json!({"requests": {"cpu": "1"}}))), "Burstable");
        assert_eq!(qos_class(&pod(json!({"limits": {"cpu": "1", "memory": "1Gi"}}))), "Guaranteed");
        let uneven =
            json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "500m", "memory": "1Gi"}});
        assert_eq!(qos_class(&pod(uneven)), "Burstable");
        let mut pod_with_resources = pod(json!({}));
        pod_with_resources["spec"]["resources"] = json!({"limits": {"memory": "50Mi"}});
        assert_eq!(qos_class(&pod_with_resources), "Burstable");
        pod_with_resources["spec"]["resources"] = json!({"limits": {"cpu": "1", "memory": "50Mi"}});
        assert_eq!(qos_class(&pod_with_resources), "Guaranteed");
    }
}
