//! NodeMetrics, PodMetrics and ComponentStatus, which are computed for each request.

use serde_json::Value;

use super::BASE_KIND;
use super::table_columns::{NAME_COLUMN, string_column};
use crate::BuiltinKind;
use crate::encoding::json::{array_at, str_at};
use crate::values::quantity::ResourceQuantity;

const METRICS_API_GROUP: &str = "metrics.k8s.io";

pub const NODE_METRICS: BuiltinKind = BuiltinKind {
    kind: "NodeMetrics",
    plural: "nodes",
    namespaced: false,
    columns: &[
        NAME_COLUMN,
        string_column("cpu", |node, _| str_at(node, "/usage/cpu").into()),
        string_column("memory", |node, _| str_at(node, "/usage/memory").into()),
        string_column("Window", |node, _| str_at(node, "/window").into()),
    ],
    ..BASE_METRICS_KIND
};

pub const POD_METRICS: BuiltinKind = BuiltinKind {
    kind: "PodMetrics",
    plural: "pods",
    columns: &[
        NAME_COLUMN,
        string_column("cpu", |pod, _| total_usage_cell(pod, "cpu")),
        string_column("memory", |pod, _| total_usage_cell(pod, "memory")),
        string_column("Window", |pod, _| str_at(pod, "/window").into()),
    ],
    ..BASE_METRICS_KIND
};

pub const COMPONENT_STATUS: BuiltinKind = BuiltinKind {
    kind: "ComponentStatus",
    deprecation_warning: "v1 ComponentStatus is deprecated in v1.19+",
    plural: "componentstatuses",
    singular: "componentstatus",
    short_names: &["cs"],
    namespaced: false,
    computed: true,
    columns: &[
        NAME_COLUMN,
        string_column("Status", |component, _| match str_at(component, "/conditions/0/status") {
            "True" => "Healthy".into(),
            "False" => "Unhealthy".into(),
            _ => "Unknown".into(),
        }),
        string_column("Message", |component, _| str_at(component, "/conditions/0/message").into()),
        string_column("Error", |component, _| str_at(component, "/conditions/0/error").into()),
    ],
    ..BASE_KIND
};

const BASE_METRICS_KIND: BuiltinKind =
    BuiltinKind { group: METRICS_API_GROUP, version: "v1beta1", computed: true, ..BASE_KIND };

/// The total usage of the containers of a pod.
fn total_usage_cell(pod: &Value, resource: &str) -> Value {
    let amounts = array_at(pod, "/containers").iter().map(|c| str_at(c, &format!("/usage/{resource}")));
    let parsed = amounts.filter_map(|amount| ResourceQuantity::parse(amount).ok());
    parsed.reduce(std::ops::Add::add).map(|sum| sum.to_string()).unwrap_or_default().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn pod_usage_is_the_sum_of_its_containers() {
        let pod = json!({"metadata": {"name": "web"}, "window": "15s", "containers": [
            {"name": "a", "usage": {"cpu": "1500000n", "memory": "1024Ki"}},
            {"name": "b", "usage": {"cpu": "500000n", "memory": "512Ki"}}]});
        let kind = crate::KindDescriptor::from(&POD_METRICS);
        let cells = kind.table_cells(&pod, &crate::CellContext { now: 0 });
        assert_eq!(cells, [json!("web"), json!("2m"), json!("1536Ki"), json!("15s")]);
        assert_eq!(kind.verbs(), ["get", "list"]);
    }
}
