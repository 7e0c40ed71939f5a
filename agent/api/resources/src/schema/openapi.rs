//! Builds the OpenAPI schemas of all kinds. For built-in kinds they come from [`crate::schema`], without
//! descriptions. For custom kinds they come from the CustomResourceDefinition. [`convert_schema_to_v2`] and
//! [`gnostic`] convert them for clients that need OpenAPI v2.

pub mod gnostic;
mod metrics;
mod v2;

pub use crate::schema::builtin::schemas_hash;
pub use v2::convert_schema_to_v2;

use crate::schema::builtin::{self, MessageSchema};
use crate::schema::{FieldPresence, MergeStrategy, SchemaField, StructuralSchema, ValueType};
use crate::{KindDescriptor, custom};
use serde_json::{Map, Value, json};

/// Returns the schemas of these kinds and of all types that they refer to, by name. Those of custom kinds are
/// left out, because they can be large: [`custom_schema`] builds each.
pub fn openapi_schemas<'a>(kinds: impl Iterator<Item = &'a KindDescriptor>) -> Map<String, Value> {
    let mut builder = OpenApiSchemaBuilder { schemas: Map::new() };
    for kind in kinds {
        if kind.custom_version().is_some() || kind.group == metrics::METRICS_GROUP {
            builder.add_message_by_name("meta.v1.ObjectMeta");
        }
        if kind.group == metrics::METRICS_GROUP {
            builder.value_schema(&StructuralSchema::of_type(ValueType::Quantity));
            builder.schemas.extend(metrics::metrics_schemas());
        }
        let Some(message) = builtin::find_kind(&kind.api_version(), &kind.kind) else { continue };
        let name = builder.add_message(message);
        if let Some(schema) = builder.schemas.get_mut(&name) {
            schema["x-kubernetes-group-version-kind"] =
                json!([{"group": kind.group, "version": kind.version, "kind": kind.kind}]);
        }
    }
    builder.schemas
}

/// Returns the schema of a custom kind, or `None` for other kinds.
pub fn custom_schema(kind: &KindDescriptor) -> Option<Value> {
    let version = kind.custom_version()?;
    Some(custom::openapi::build_openapi_schema(kind, version.openapi_schema()))
}

/// Returns the name of a kind's schema: `io.k8s.api.core.v1.Pod`, `com.example.v1.Backup`.
pub fn schema_name(kind: &KindDescriptor) -> Option<String> {
    if kind.custom_version().is_some() {
        return Some(custom::openapi::openapi_schema_name(kind));
    }
    if kind.group == metrics::METRICS_GROUP {
        return Some(metrics::metrics_schema_name(&kind.kind));
    }
    builtin::find_kind(&kind.api_version(), &kind.kind).map(|message| qualified_schema_name(message.name))
}

/// Adds upstream's prefix to the name of a message: `core.v1.Pod` becomes `io.k8s.api.core.v1.Pod`.
fn qualified_schema_name(message: &str) -> String {
    if message.starts_with("meta.v1.") {
        format!("io.k8s.apimachinery.pkg.apis.{message}")
    } else if message.starts_with("apiregistration.v1.") {
        format!("io.k8s.kube-aggregator.pkg.apis.{message}")
    } else if message.starts_with("apiextensions.v1.") {
        format!("io.k8s.apiextensions-apiserver.pkg.apis.{message}")
    } else {
        format!("io.k8s.api.{message}")
    }
}

/// Adds the `x-kubernetes-*` extensions that say how the field is merged.
fn add_merge_extensions(openapi: &mut Value, schema: &StructuralSchema) {
    let extension = if schema.value_type == ValueType::Array {
        "x-kubernetes-list-type"
    } else {
        "x-kubernetes-map-type"
    };
    match &schema.merge_strategy {
        MergeStrategy::Unmarked => {}
        MergeStrategy::Atomic => openapi[extension] = "atomic".into(),
        MergeStrategy::Granular => openapi[extension] = "granular".into(),
        MergeStrategy::Set => openapi[extension] = "set".into(),
        MergeStrategy::Map(keys) => {
            openapi[extension] = "map".into();
            openapi["x-kubernetes-list-map-keys"] = keys.iter().map(AsRef::as_ref).collect();
        }
    }
    if let Some(marker) = &schema.patch_marker {
        openapi["x-kubernetes-patch-strategy"] = marker.strategy.into();
        if let Some(key) = marker.merge_key {
            openapi["x-kubernetes-patch-merge-key"] = key.into();
        }
    }
}

/// Returns the zero value of a type. `None` for lists, maps, and types with a JSON form of their own.
fn zero_value(schema: &StructuralSchema) -> Option<Value> {
    match schema.value_type {
        ValueType::String => Some("".into()),
        ValueType::Boolean => Some(false.into()),
        ValueType::Int32 | ValueType::Int64 | ValueType::Number => Some(0.into()),
        ValueType::Object if schema.message().is_some() => Some(json!({})),
        _ => None,
    }
}

/// Adds a default to a schema. OpenAPI 3.0 ignores fields next to a `$ref`, so a reference moves into an
/// `allOf`.
fn with_default(schema: Value, default: Option<Value>) -> Value {
    let Some(default) = default else { return schema };
    let mut schema = wrap_reference_in_all_of(schema);
    schema["default"] = default;
    schema
}

fn wrap_reference_in_all_of(schema: Value) -> Value {
    if schema.get("$ref").is_some() { json!({"allOf": [schema]}) } else { schema }
}

struct OpenApiSchemaBuilder {
    schemas: Map<String, Value>,
}

impl OpenApiSchemaBuilder {
    /// Adds the schema of the message with this name.
    fn add_message_by_name(&mut self, name: &str) {
        if let Some(message) = builtin::find_message(name) {
            self.add_message(message);
        }
    }

    /// Adds the schema of a message, unless it exists, and returns its name. The name is inserted before the
    /// fields are visited, which ends the recursion for recursive types.
    fn add_message(&mut self, message: &MessageSchema) -> String {
        let name = qualified_schema_name(message.name);
        if self.schemas.contains_key(&name) {
            return name;
        }
        self.schemas.insert(name.clone(), Value::Null);
        let fields = message.schema.fields().iter();
        let properties: Map<String, Value> =
            fields.map(|field| (field.name.to_string(), self.field_schema(field))).collect();
        let mut schema = json!({"type": "object", "properties": properties});
        if message.schema.is_marked_atomic() {
            schema["x-kubernetes-map-type"] = "atomic".into();
        }
        self.schemas.insert(name.clone(), schema);
        name
    }

    fn field_schema(&mut self, field: &SchemaField) -> Value {
        let schema = &field.schema;
        let is_always_written = field.presence == FieldPresence::Always;
        let default = schema.default.as_deref().cloned();
        let default = default.or_else(|| zero_value(schema).filter(|_| is_always_written));
        let mut openapi = with_default(self.value_schema(schema), default);
        if schema.merge_strategy != MergeStrategy::Unmarked || schema.patch_marker.is_some() {
            openapi = wrap_reference_in_all_of(openapi);
            add_merge_extensions(&mut openapi, schema);
        }
        openapi
    }

    fn value_schema(&mut self, schema: &StructuralSchema) -> Value {
        match schema.value_type {
            ValueType::Object => match (schema.message(), schema.additional_schema()) {
                (Some(message), _) => {
                    json!({"$ref": format!("#/components/schemas/{}", self.add_message(message))})
                }
                (None, Some(values)) => {
                    json!({"type": "object", "additionalProperties": self.item_schema(values)})
                }
                (None, None) => json!({"type": "object"}),
            },
            ValueType::Array => {
                let items = schema.items.as_deref().map(|items| self.item_schema(items));
                json!({"type": "array", "items": items})
            }
            ValueType::String => json!({"type": "string"}),
            ValueType::Boolean => json!({"type": "boolean"}),
            ValueType::Int32 => json!({"type": "integer", "format": "int32"}),
            ValueType::Int64 | ValueType::Integer => json!({"type": "integer", "format": "int64"}),
            ValueType::Number => json!({"type": "number", "format": "double"}),
            ValueType::Bytes => json!({"type": "string", "format": "byte"}),
            ValueType::Time | ValueType::MicroTime => json!({"type": "string", "format": "date-time"}),
            ValueType::Any if schema.is_int_or_string => self.add_named_type(
                "io.k8s.apimachinery.pkg.util.intstr.IntOrString",
                json!({"format": "int-or-string", "oneOf": [{"type": "integer"}, {"type": "string"}]}),
            ),
            ValueType::Any | ValueType::OneOf => {
                json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true})
            }
            ValueType::Quantity => self.add_named_type(
                "io.k8s.apimachinery.pkg.api.resource.Quantity",
                json!({"oneOf": [{"type": "string"}, {"type": "number"}]}),
            ),
            ValueType::StringList => json!({"type": "array", "items": {"type": "string"}}),
        }
    }

    /// Returns the schema of the items of a list or map.
    fn item_schema(&mut self, schema: &StructuralSchema) -> Value {
        with_default(self.value_schema(schema), zero_value(schema))
    }

    /// Adds a schema under this name and returns a reference to it. Clients print the name as the type of the
    /// field.
    fn add_named_type(&mut self, name: &str, schema: Value) -> Value {
        self.schemas.entry(name).or_insert(schema);
        json!({"$ref": format!("#/components/schemas/{name}")})
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_has_a_schema_without_dangling_references() {
        let schemas = openapi_schemas(crate::builtin_kinds().iter().map(std::sync::Arc::as_ref));
        for kind in crate::builtin_kinds() {
            let schema = &schemas[&schema_name(kind).expect("a schema")];
            assert_eq!(schema["x-kubernetes-group-version-kind"][0]["kind"], kind.kind.as_ref());
            assert_eq!(schema["properties"]["kind"]["type"], "string", "{}", kind.kind);
        }
        let text = Value::Object(schemas.clone()).to_string();
        let references: Vec<&str> = text.split("#/components/schemas/").skip(1).collect();
        for reference in references {
            let name = reference.split('"').next().unwrap_or_default();
            assert!(schemas.get(name).is_some_and(Value::is_object), "{name}");
        }
    }

    #[test]
    fn schemas_describe_the_types_of_fields() {
        let schemas = openapi_schemas(
            crate::find_builtin_by_resource("", "v1", "pods").map(std::sync::Arc::as_ref).into_iter(),
        );
        let property_schema = |message: &str, field: &str| {
            schemas[&format!("io.k8s.api.core.v1.{message}")]["properties"][field].clone()
        };
        let containers = property_schema("PodSpec", "containers");
        assert_eq!(
            containers["items"]["allOf"][0]["$ref"],
            "#/components/schemas/io.k8s.api.core.v1.Container"
        );
        assert_eq!(containers["x-kubernetes-patch-merge-key"], "name");
        assert_eq!(
            property_schema("Container", "ports")["x-kubernetes-list-map-keys"],
            json!(["containerPort", "protocol"])
        );
        assert_eq!(property_schema("Container", "command")["x-kubernetes-list-type"], "atomic");
        assert_eq!(
            property_schema("Volume", "emptyDir")["$ref"],
            "#/components/schemas/io.k8s.api.core.v1.EmptyDirVolumeSource"
        );
        assert_eq!(
            property_schema("HTTPGetAction", "port")["$ref"],
            "#/components/schemas/io.k8s.apimachinery.pkg.util.intstr.IntOrString"
        );
        assert_eq!(
            property_schema("PodSpec", "nodeSelector"),
            json!({"type": "object", "additionalProperties": {"type": "string", "default": ""},
                "x-kubernetes-map-type": "atomic"})
        );
        assert_eq!(
            property_schema("ContainerStateRunning", "startedAt"),
            json!({"type": "string", "format": "date-time"})
        );
    }

    /// The expected schemas are those of upstream's `api/openapi-spec/v3`, without the descriptions.
    #[test]
    fn schemas_have_merge_extensions_and_defaults() {
        let schemas = openapi_schemas(crate::builtin_kinds().iter().map(std::sync::Arc::as_ref));
        let property_schema = |message: &str, field: &str| {
            schemas[&qualified_schema_name(message)]["properties"][field].clone()
        };
        let reference = |message: &str| json!([{"$ref": format!("#/components/schemas/{}", qualified_schema_name(message))}]);
        assert_eq!(
            property_schema("apps.v1.DeploymentSpec", "strategy"),
            json!({"allOf": reference("apps.v1.DeploymentStrategy"), "default": {},
                "x-kubernetes-patch-strategy": "retainKeys"})
        );
        assert_eq!(
            property_schema("policy.v1.PodDisruptionBudgetSpec", "selector"),
            json!({"allOf": reference("meta.v1.LabelSelector"), "x-kubernetes-patch-strategy": "replace"})
        );
        assert_eq!(
            property_schema("core.v1.PersistentVolumeSpec", "claimRef"),
            json!({"allOf": reference("core.v1.ObjectReference"), "x-kubernetes-map-type": "granular"})
        );
        assert_eq!(
            property_schema("core.v1.ServicePort", "protocol"),
            json!({"type": "string", "default": "TCP"})
        );
        assert_eq!(
            property_schema("core.v1.ContainerPort", "containerPort"),
            json!({"type": "integer", "format": "int32", "default": 0})
        );
        assert_eq!(
            property_schema("core.v1.ReplicationControllerSpec", "replicas"),
            json!({"type": "integer", "format": "int32", "default": 1})
        );
        assert_eq!(property_schema("core.v1.PodSpec", "hostNetwork"), json!({"type": "boolean"}));
        assert_eq!(
            property_schema("meta.v1.ObjectMeta", "creationTimestamp"),
            json!({"type": "string", "format": "date-time"})
        );
    }
}
