//! Defines the OpenAPI schemas of `metrics.k8s.io`. Its objects exist only as JSON, so there are no protobuf
//! messages to derive them from.

use serde_json::{Map, Value, json};

pub const METRICS_GROUP: &str = "metrics.k8s.io";

/// Returns the name of a kind's schema.
pub fn metrics_schema_name(kind: &str) -> String {
    format!("io.k8s.metrics.pkg.apis.metrics.v1beta1.{kind}")
}

/// Returns the schemas of `NodeMetrics` and `PodMetrics`, and of `ContainerMetrics` in the latter.
pub fn metrics_schemas() -> Map<String, Value> {
    let reference = |name: &str| json!([{"$ref": format!("#/components/schemas/{name}")}]);
    let text = |description: &str| json!({"type": "string", "description": description});
    let usage = json!({"type": "object", "additionalProperties": {"allOf": reference("io.k8s.apimachinery.pkg.api.resource.Quantity")},
        "description": "The CPU time and the memory that are used, by the name of the resource."});
    let object = |kind: &str, description: &str, field: &str, value: &Value| {
        let mut schema = json!({"type": "object", "description": description,
            "required": ["timestamp", "window", field],
            "properties": {
                "apiVersion": text("The group and version that this object is written in."),
                "kind": text("What this object is."),
                "metadata": {"allOf": reference("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"), "default": {},
                    "description": "Standard object's metadata."},
                "timestamp": {"type": "string", "format": "date-time", "description": "The end of the measured interval."},
                "window": text("The length of the measured interval."),
            },
            "x-kubernetes-group-version-kind": [{"group": METRICS_GROUP, "version": "v1beta1", "kind": kind}]});
        schema["properties"][field] = value.clone();
        (metrics_schema_name(kind), schema)
    };
    let container = json!({"type": "object", "description": "What a container uses.", "required": ["name", "usage"],
        "properties": {"name": text("The name of the container in its pod."), "usage": usage}});
    let containers = json!({"type": "array", "items": {"allOf": reference(&metrics_schema_name("ContainerMetrics")), "default": {}},
        "description": "What each container uses."});
    Map::from_iter([
        (metrics_schema_name("ContainerMetrics"), container),
        object("NodeMetrics", "What a node uses.", "usage", &usage),
        object("PodMetrics", "What a pod uses.", "containers", &containers),
    ])
}
