//! Whether a Service can be reached from outside the cluster, and how load balancers check it.

use serde_json::Value;

use crate::encoding::json::{JsonObject, str_at};

/// Whether clients outside the cluster can reach the Service.
pub fn is_externally_accessible(service: &Value) -> bool {
    service.get("spec").and_then(Value::as_object).is_some_and(is_spec_externally_accessible)
}

/// Whether external load balancers ask each node if it has ready pods of the Service.
pub fn needs_health_check(service: &Value) -> bool {
    str_at(service, "/spec/type") == "LoadBalancer"
        && str_at(service, "/spec/externalTrafficPolicy") == "Local"
}

/// As [`is_externally_accessible`], for the `spec` of a Service.
pub fn is_spec_externally_accessible(spec: &JsonObject) -> bool {
    match spec.get("type").and_then(Value::as_str) {
        Some("NodePort" | "LoadBalancer") => true,
        Some("ClusterIP") => {
            spec.get("externalIPs").and_then(Value::as_array).is_some_and(|ips| !ips.is_empty())
        }
        _ => false,
    }
}
