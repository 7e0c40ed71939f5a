//! Reads the schema in a CustomResourceDefinition. Reading never fails, because `validate_structural_schema`
//! already checked the schema when the definition was written.

use std::borrow::Cow;

use serde_json::Value;

use super::{
    AdditionalProperties, MergeStrategy, SchemaComposition, SchemaField, StructuralSchema, ValueConstraints,
    ValueType,
};
use crate::encoding::json::{array_at, bool_at, object_at, str_at};

impl StructuralSchema {
    /// Reads a schema in the form that CustomResourceDefinitions have (`JSONSchemaProps`).
    pub(crate) fn from_json(value: &Value) -> Self {
        let read = |schema: &Value| Box::new(Self::from_json(schema));
        let properties = object_at(value, "/properties").into_iter().flatten();
        Self {
            value_type: ValueType::from_json_type(str_at(value, "/type")).unwrap_or_default(),
            nullable: bool_at(value, "/nullable"),
            is_int_or_string: bool_at(value, "/x-kubernetes-int-or-string"),
            is_embedded_resource: bool_at(value, "/x-kubernetes-embedded-resource"),
            preserves_unknown_fields: bool_at(value, "/x-kubernetes-preserve-unknown-fields"),
            merge_strategy: read_merge_strategy(value),
            default: value.get("default").filter(|d| !d.is_null()).cloned().map(Box::new),
            additional_properties: match value.get("additionalProperties") {
                Some(Value::Bool(true)) => Some(AdditionalProperties::Any),
                Some(Value::Bool(false)) => Some(AdditionalProperties::Forbidden),
                Some(schema @ Value::Object(_)) => Some(AdditionalProperties::Schema(read(schema))),
                _ => None,
            },
            items: value.get("items").filter(|v| v.is_object()).map(read),
            constraints: ValueConstraints::from_json(value).map(Box::new),
            composition: SchemaComposition::from_json(value).map(Box::new),
            ..Self::of_fields(
                properties
                    .map(|(name, schema)| SchemaField::new(name.clone(), Self::from_json(schema)))
                    .collect(),
            )
        }
    }
}

fn read_merge_strategy(schema: &Value) -> MergeStrategy {
    match (str_at(schema, "/x-kubernetes-list-type"), str_at(schema, "/x-kubernetes-map-type")) {
        ("set", _) => MergeStrategy::Set,
        ("map", _) => {
            let keys = array_at(schema, "/x-kubernetes-list-map-keys").iter().filter_map(Value::as_str);
            MergeStrategy::Map(keys.map(|key| Cow::Owned(key.to_owned())).collect())
        }
        (_, "atomic") => MergeStrategy::Atomic,
        _ => MergeStrategy::Unmarked,
    }
}
