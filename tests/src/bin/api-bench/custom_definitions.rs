//! Custom resources with schemas as large as those of common projects.

use std::time::{Duration, Instant};

use hyper::Method;
use serde_json::{Map, Value, json};

use crate::Result;
use crate::bench_target::BenchTarget;

const DEFINITION_COUNT: usize = 100;
const ESTABLISH_TIMEOUT: Duration = Duration::from_secs(60);
const DEFINITIONS_PATH: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
/// Number of fields in the schemas of definitions: a few embed a whole pod template, as those of the
/// Prometheus operator do, and most have some dozen fields. A field has about 200 bytes.
const FIELD_COUNTS: [usize; 10] = [2400, 900, 600, 400, 300, 200, 150, 100, 60, 40];
const WORDS: [&str; 16] = [
    "the",
    "reference",
    "to",
    "Secret",
    "that",
    "contains",
    "credentials",
    "of",
    "issuer",
    "is",
    "used",
    "when",
    "policy",
    "selects",
    "target",
    "namespace",
];

const DISCOVERY_TYPE: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
const OPENAPI_V2_PROTOBUF: &str = "application/com.github.proto-openapi.spec.v2@v1.0+protobuf";

/// Builds schemas with the mix of types that custom definitions have.
struct SchemaGenerator {
    remaining_fields: usize,
    field_number: usize,
}

impl SchemaGenerator {
    fn description(&self) -> String {
        let words =
            (0..12 + self.field_number % 9).map(|i| WORDS[(self.field_number * 7 + i * i) % WORDS.len()]);
        words.collect::<Vec<_>>().join(" ")
    }

    /// Returns the schema of an object with up to twelve fields.
    fn object_schema(&mut self, depth: usize) -> Value {
        let mut properties = Map::new();
        for _ in 0..12 {
            if self.remaining_fields == 0 {
                break;
            }
            self.remaining_fields -= 1;
            self.field_number += 1;
            let name = format!("{}Field{}", WORDS[self.field_number % WORDS.len()], self.field_number);
            let mut schema = match self.field_number % 8 {
                0 => json!({"type": "integer", "format": "int32", "minimum": 0}),
                1 => json!({"type": "boolean", "default": false}),
                2 => json!({"type": "string", "enum": ["Always", "IfNotPresent", "Never"]}),
                3 => json!({"type": "object", "additionalProperties": {"type": "string"}}),
                4 if depth < 6 => json!({"type": "array", "items": self.object_schema(depth + 1)}),
                5 | 6 if depth < 6 => self.object_schema(depth + 1),
                _ => json!({"type": "string", "maxLength": 253}),
            };
            schema["description"] = self.description().into();
            properties.insert(name, schema);
        }
        json!({"type": "object", "properties": properties})
    }
}

fn definition(number: usize) -> Value {
    let mut generator =
        SchemaGenerator { remaining_fields: FIELD_COUNTS[number % FIELD_COUNTS.len()], field_number: number };
    let mut spec = Map::new();
    while generator.remaining_fields > 0 {
        spec.insert(format!("section{}", generator.remaining_fields), generator.object_schema(0));
    }
    let condition = json!({"type": "object", "required": ["type", "status"], "properties": {
        "type": {"type": "string", "pattern": "^[A-Za-z]+$"}, "status": {"type": "string", "enum": ["True", "False", "Unknown"]},
        "message": {"type": "string", "maxLength": 32768}, "lastTransitionTime": {"type": "string", "format": "date-time"}}});
    let schema = json!({"type": "object", "description": "A resource of this benchmark.", "properties": {
        "apiVersion": {"type": "string"}, "kind": {"type": "string"}, "metadata": {"type": "object"},
        "spec": {"type": "object", "properties": spec},
        "status": {"type": "object", "properties": {"conditions": {"type": "array", "items": condition,
            "x-kubernetes-validations": [{"rule": "self.all(condition, size(condition.type) > 0)"}],
            "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["type"]}}}}});
    let (group, plural) = (format!("group{}.example.com", number / 10), format!("benches{number}"));
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{group}")},
        "spec": {
            "group": group, "scope": "Namespaced",
            "names": {"plural": plural, "singular": format!("bench{number}"), "kind": format!("Bench{number}")},
            "versions": [{"name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
                "additionalPrinterColumns": [{"name": "Ready", "type": "string", "jsonPath": ".status.conditions[0].status"}],
                "schema": {"openAPIV3Schema": schema}}],
        },
    })
}

/// Creates definitions with an object each.
pub async fn create_definitions(target: &BenchTarget) -> Result<()> {
    let mut client = target.connect_http1().await?;
    let definitions: Vec<Value> = (0..DEFINITION_COUNT).map(definition).collect();
    for definition in &definitions {
        client.fetch_body(Method::POST, DEFINITIONS_PATH, Some(definition)).await?;
    }
    for definition in &definitions {
        let (spec, kind) = (&definition["spec"], &definition["spec"]["names"]["kind"]);
        let (group, plural) =
            (spec["group"].as_str().unwrap_or(""), spec["names"]["plural"].as_str().unwrap_or(""));
        let object = json!({"apiVersion": format!("{group}/v1"), "kind": kind, "metadata": {"name": "example"}, "spec": {}});
        let uri = format!("/apis/{group}/v1/namespaces/default/{plural}");
        // kube-apiserver establishes a definition in the background, and answers 404 until then.
        let deadline = Instant::now() + ESTABLISH_TIMEOUT;
        while let Err(error) = client.fetch_body(Method::POST, &uri, Some(&object)).await {
            if Instant::now() > deadline {
                return Err(error);
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    Ok(())
}

/// Reads all documents that describe the API: discovery, OpenAPI v2 and OpenAPI v3.
pub async fn read_api_documents(target: &BenchTarget) -> Result<()> {
    let mut client = target.connect_http1().await?;
    for path in ["/api", "/apis"] {
        client.fetch_encoded(path, DISCOVERY_TYPE, "gzip").await?;
    }
    for accept in ["application/json", OPENAPI_V2_PROTOBUF] {
        client.fetch_encoded("/openapi/v2", accept, "gzip").await?;
    }
    let index: Value = serde_json::from_slice(&client.fetch_body(Method::GET, "/openapi/v3", None).await?)?;
    for entry in index["paths"].as_object().into_iter().flat_map(Map::values) {
        let uri = entry["serverRelativeURL"].as_str().ok_or("a document has no URL")?;
        client.fetch_encoded(uri, "application/json", "gzip").await?;
    }
    Ok(())
}
