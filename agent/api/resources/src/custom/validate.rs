//! Validates custom resources against the schema in their CRD. The messages are upstream's.
//!
//! The crate `jsonschema` has neither these messages nor Kubernetes' extensions of the schema.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap};

use serde_json::{Map, Value};

use crate::StatusCause;
use crate::schema::{
    AdditionalProperties, MergeStrategy, NumberBound, SchemaComposition, SchemaField, StructuralSchema,
    ValueConstraints, ValueType,
};
use crate::validation::status_causes::{
    StatusCauses, duplicate_value, invalid_value, required_value, too_many_items, unsupported_value,
};
use crate::validation::{formats, names};

/// Maximum number of reported errors.
const MAX_CAUSES: usize = 100;
/// Maximum number of schema nodes checked for one object. Nested `anyOf` and similar can multiply them.
const MAX_CHECKED_NODES: usize = 2_000_000;

/// Returns the validation errors of an object. Parts that are equal in `old` are not checked, so that an
/// object that was created under a looser schema can still be updated (upstream's validation ratcheting).
pub fn validate_object(schema: &StructuralSchema, object: &Value, old: Option<&Value>) -> StatusCauses {
    let mut validator = ObjectValidator { causes: Vec::new(), checked_nodes: 0 };
    validator.check_value(schema, object, old, "", ValuePosition::Root);
    validator.causes.truncate(MAX_CAUSES);
    validator.causes
}

/// Returns the validation errors of a value inside an object. `path` is the path of the value.
pub fn validate_value(schema: &StructuralSchema, value: &Value, path: &str) -> StatusCauses {
    let mut validator = ObjectValidator { causes: Vec::new(), checked_nodes: 0 };
    validator.check_value(schema, value, None, path, ValuePosition::InsideObject);
    validator.causes
}

/// Where a checked value is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ValuePosition {
    /// The object itself. Its metadata is checked elsewhere.
    Root,
    /// Anywhere inside the object.
    InsideObject,
    /// The object or a value in it, while it is checked against a schema in `allOf`, `anyOf`, `oneOf` or
    /// `not`.
    ComposedSchema,
}

struct ObjectValidator {
    causes: StatusCauses,
    checked_nodes: usize,
}

impl ObjectValidator {
    fn check_value(
        &mut self,
        schema: &StructuralSchema,
        value: &Value,
        old: Option<&Value>,
        path: &str,
        position: ValuePosition,
    ) {
        if old == Some(value) {
            return;
        }
        self.checked_nodes += 1;
        if self.checked_nodes > MAX_CHECKED_NODES {
            if self.checked_nodes == MAX_CHECKED_NODES + 1 {
                self.causes.push(invalid_value(
                    path,
                    "",
                    "the object is too big for its schema to be checked",
                ));
            }
            return;
        }
        if self.causes.len() > MAX_CAUSES || (value.is_null() && schema.nullable) {
            return;
        }
        if !self.check_type(schema, value, path) {
            return;
        }
        if let Some(composition) = &schema.composition {
            self.check_composition(composition, value, path);
        }
        if let Some(constraints) = &schema.constraints {
            self.check_constraints(constraints, value, path);
        }
        match value {
            Value::Object(fields) => self.check_fields(schema, fields, old, path, position),
            Value::Array(items) => self.check_items(schema, items, old, path),
            _ => {}
        }
    }

    fn check_type(&mut self, schema: &StructuralSchema, value: &Value, path: &str) -> bool {
        let expected_type =
            if schema.is_int_or_string { "integer,string" } else { schema.value_type.json_type() };
        let is_valid = match schema.value_type {
            _ if schema.is_int_or_string => value.is_string() || is_integer(value),
            ValueType::Object => value.is_object(),
            ValueType::Array => value.is_array(),
            ValueType::String => value.is_string(),
            ValueType::Integer => is_integer(value),
            ValueType::Number => value.is_number(),
            ValueType::Boolean => value.is_boolean(),
            // Custom resources have no other types.
            _ => true,
        };
        if !is_valid {
            let actual_type = json_type_name(value);
            let message = format!("{} must be of type {expected_type}: {actual_type:?}", describe_path(path));
            let mut cause = invalid_value(path, actual_type, &message);
            cause.reason = "FieldValueTypeInvalid";
            self.causes.push(cause);
        }
        is_valid
    }

    fn check_fields(
        &mut self,
        schema: &StructuralSchema,
        fields: &Map<String, Value>,
        old: Option<&Value>,
        path: &str,
        position: ValuePosition,
    ) {
        for (name, value) in fields {
            let old = old.and_then(|old| old.get(name));
            let is_common_field = (position == ValuePosition::Root || schema.is_embedded_resource)
                && matches!(name.as_str(), "apiVersion" | "kind" | "metadata");
            let inner_position = if position == ValuePosition::ComposedSchema {
                ValuePosition::ComposedSchema
            } else {
                ValuePosition::InsideObject
            };
            match schema.field_schema(name) {
                Some(_)
                    if is_common_field
                        && name == "metadata"
                        && inner_position != ValuePosition::ComposedSchema =>
                {
                    self.check_metadata(schema, value, old, path)
                }
                Some(field_schema) => {
                    self.check_value(field_schema, value, old, &join_field_path(path, name), inner_position)
                }
                None if !is_common_field
                    && matches!(schema.additional_properties, Some(AdditionalProperties::Forbidden)) =>
                {
                    self.add_invalid_value(&join_field_path(path, name), "", "is a forbidden property");
                }
                None => {}
            }
        }
        if schema.is_embedded_resource && position != ValuePosition::ComposedSchema {
            self.check_embedded_resource(fields, path);
        }
    }

    /// Checks `metadata.name` and `metadata.generateName`, the only metadata that a schema can restrict.
    fn check_metadata(&mut self, schema: &StructuralSchema, value: &Value, old: Option<&Value>, path: &str) {
        let Some(metadata_schema) = schema.property("metadata") else { return };
        for SchemaField { name, schema, .. } in metadata_schema.fields() {
            if let Some(value) = value.get(name.as_ref()) {
                let path = join_field_path(&join_field_path(path, "metadata"), name);
                let old = old.and_then(|old| old.get(name.as_ref()));
                self.check_value(schema, value, old, &path, ValuePosition::InsideObject);
            }
        }
    }

    /// An embedded resource needs `apiVersion` and `kind`, and a valid name if it has one.
    fn check_embedded_resource(&mut self, fields: &Map<String, Value>, path: &str) {
        for name in ["apiVersion", "kind"] {
            if fields.get(name).and_then(Value::as_str).unwrap_or_default().is_empty() {
                self.causes.push(required_value(join_field_path(path, name), "must not be empty"));
            }
        }
        let metadata_path = join_field_path(path, "metadata");
        let name = fields.get("metadata").and_then(|m| m["name"].as_str()).unwrap_or_default();
        if !name.is_empty() {
            let messages = names::validate_dns_subdomain(name);
            self.causes.extend(
                messages
                    .iter()
                    .map(|message| invalid_value(join_field_path(&metadata_path, "name"), name, message)),
            );
        }
    }

    fn check_items(&mut self, schema: &StructuralSchema, items: &[Value], old: Option<&Value>, path: &str) {
        if let Some(inner) = &schema.items {
            let old_items = items_by_key(schema, old);
            for (i, item) in items.iter().enumerate() {
                let old = item_key(schema, item).and_then(|key| old_items.get(&key).copied());
                self.check_value(inner, item, old, &format!("{path}[{i}]"), ValuePosition::InsideObject);
            }
        }
        let keys = match &schema.merge_strategy {
            MergeStrategy::Set => None,
            MergeStrategy::Map(keys) => Some(keys),
            _ => return,
        };
        let mut seen_keys = BTreeSet::new();
        for (i, item) in items.iter().enumerate() {
            let key = match keys {
                None => item.clone(),
                Some(keys) => item_key_values(schema, keys, item),
            };
            if !seen_keys.insert(key.to_string()) {
                self.causes.push(duplicate_value(format!("{path}[{i}]"), key));
            }
        }
    }

    fn check_constraints(&mut self, constraints: &ValueConstraints, value: &Value, path: &str) {
        if !constraints.allowed_values.is_empty()
            && !constraints.allowed_values.iter().any(|allowed_value| is_equal_json(allowed_value, value))
        {
            let format_value = |v: &Value| v.as_str().map_or_else(|| v.to_string(), str::to_owned);
            let supported_values: Vec<String> = constraints.allowed_values.iter().map(format_value).collect();
            let supported_values: Vec<&str> = supported_values.iter().map(String::as_str).collect();
            self.causes.push(unsupported_value(path, value.clone(), &supported_values));
        }
        match value {
            Value::String(string) => self.check_string(constraints, string, path),
            Value::Number(number) => {
                self.check_number(constraints, number.as_f64().unwrap_or(0.0), value, path)
            }
            Value::Array(items) => {
                self.check_count(constraints.item_count, items.len(), value, path, "items");
            }
            Value::Object(fields) => {
                self.check_count(constraints.property_count, fields.len(), value, path, "properties");
                for name in constraints.required.iter().filter(|name| !fields.contains_key(*name)) {
                    self.causes.push(required_value(join_field_path(path, name), ""));
                }
            }
            _ => {}
        }
    }

    fn check_string(&mut self, constraints: &ValueConstraints, string: &str, path: &str) {
        let length = string.chars().count() as u64;
        if let Some(min) = constraints.string_length.0.filter(|min| length < *min) {
            self.add_invalid_value(path, string, &format!("should be at least {min} chars long"));
        }
        if let Some(max) = constraints.string_length.1.filter(|max| length > *max) {
            self.causes.push(StatusCause {
                reason: "FieldValueTooLong",
                message: format!("Too long: may not be more than {max} bytes"),
                field: path.to_owned(),
            });
        }
        if let Some(pattern) = constraints.pattern.as_ref().filter(|pattern| !pattern.is_match(string)) {
            self.add_invalid_value(path, string, &format!("should match '{}'", pattern.source));
        }
        if !formats::has_format(&constraints.format, string) {
            self.add_invalid_value(
                path,
                string,
                &format!("must be of type {}: {string:?}", constraints.format),
            );
        }
    }

    fn check_number(&mut self, constraints: &ValueConstraints, number: f64, value: &Value, path: &str) {
        let range_message = |bound: &NumberBound, direction: &str| {
            let or_equal = if bound.exclusive { "" } else { " or equal to" };
            format!("should be {direction} than{or_equal} {}", format_number(bound.limit))
        };
        if let Some(bound) = &constraints.maximum
            && (number > bound.limit || bound.exclusive && number == bound.limit)
        {
            self.add_invalid_value(path, value.clone(), &range_message(bound, "less"));
        }
        if let Some(bound) = &constraints.minimum
            && (number < bound.limit || bound.exclusive && number == bound.limit)
        {
            self.add_invalid_value(path, value.clone(), &range_message(bound, "greater"));
        }
        if let Some(factor) = constraints.multiple_of.filter(|f| *f > 0.0) {
            let quotient = number / factor;
            if (quotient - quotient.round()).abs() > 1e-9 {
                self.add_invalid_value(
                    path,
                    value.clone(),
                    &format!("should be a multiple of {}", format_number(factor)),
                );
            }
        }
        if !formats::number_has_format(&constraints.format, value) {
            let format_message = format!("must be of type {}: {value}", constraints.format);
            self.add_invalid_value(path, value.clone(), &format_message);
        }
    }

    fn check_count(
        &mut self,
        range: (Option<u64>, Option<u64>),
        count: usize,
        value: &Value,
        path: &str,
        unit: &str,
    ) {
        let count = count as u64;
        if let Some(min) = range.0.filter(|min| count < *min) {
            self.add_invalid_value(path, value.clone(), &format!("should have at least {min} {unit}"));
        }
        if let Some(max) = range.1.filter(|max| count > *max) {
            self.causes.push(too_many_items(path, count, max));
        }
    }

    fn add_invalid_value(&mut self, path: &str, value: impl Into<Value>, message: &str) {
        self.causes.push(invalid_value(path, value, &format!("{} {message}", describe_path(path))));
    }

    fn check_composition(&mut self, composition: &SchemaComposition, value: &Value, path: &str) {
        for schema in &composition.all_of {
            let nested_causes = self.validate_composed_schema(schema, value, path);
            if !nested_causes.is_empty() {
                self.add_composition_error(path, "must validate all the schemas (allOf)");
                self.causes.extend(nested_causes);
            }
        }
        self.check_alternatives(&composition.any_of, value, path, |valid_count| {
            (valid_count == 0).then(|| "must validate at least one schema (anyOf)".to_owned())
        });
        self.check_alternatives(&composition.one_of, value, path, |valid_count| match valid_count {
            0 => Some("must validate one and only one schema (oneOf). Found none valid".to_owned()),
            1 => None,
            count => Some(format!(
                "must validate one and only one schema (oneOf). Found {count} valid alternatives"
            )),
        });
        if let Some(schema) = &composition.not
            && self.validate_composed_schema(schema, value, path).is_empty()
        {
            self.add_composition_error(path, "must not validate the schema (not)");
        }
    }

    /// Checks a value against the schemas of `anyOf` or `oneOf`. If none is valid, also reports the errors of
    /// the schema with the fewest.
    fn check_alternatives(
        &mut self,
        schemas: &[StructuralSchema],
        value: &Value,
        path: &str,
        describe_failure: impl Fn(usize) -> Option<String>,
    ) {
        if schemas.is_empty() {
            return;
        }
        let causes_by_schema: Vec<StatusCauses> =
            schemas.iter().map(|schema| self.validate_composed_schema(schema, value, path)).collect();
        let valid_count = causes_by_schema.iter().filter(|causes| causes.is_empty()).count();
        if let Some(message) = describe_failure(valid_count) {
            self.add_composition_error(path, &message);
            if valid_count == 0 {
                self.causes.extend(causes_by_schema.into_iter().min_by_key(Vec::len).unwrap_or_default());
            }
        }
    }

    fn validate_composed_schema(
        &mut self,
        schema: &StructuralSchema,
        value: &Value,
        path: &str,
    ) -> StatusCauses {
        let mut nested_validator = Self { causes: Vec::new(), checked_nodes: self.checked_nodes };
        nested_validator.check_value(schema, value, None, path, ValuePosition::ComposedSchema);
        self.checked_nodes = nested_validator.checked_nodes;
        nested_validator.causes
    }

    /// Upstream reports these errors without a field path.
    fn add_composition_error(&mut self, path: &str, message: &str) {
        self.causes.push(invalid_value("<nil>", "", &format!("{path:?} {message}")));
    }
}

/// Returns the values of the fields that identify an item in a list of type `map`.
fn item_key_values(schema: &StructuralSchema, keys: &[Cow<'static, str>], item: &Value) -> Value {
    let pairs = keys.iter().filter_map(|key| {
        let default = || schema.items.as_ref()?.property(key)?.default.as_deref();
        Some((key.to_string(), item.get(key.as_ref()).or_else(default)?.clone()))
    });
    Value::Object(pairs.collect())
}

/// Returns the key of a list item; `None` unless the list has the type `map`.
pub fn item_key(schema: &StructuralSchema, item: &Value) -> Option<String> {
    let MergeStrategy::Map(keys) = &schema.merge_strategy else { return None };
    Some(item_key_values(schema, keys, item).to_string())
}

/// Returns the items of the previous list by key; empty unless the list has the type `map`.
pub fn items_by_key<'v>(
    schema: &StructuralSchema,
    old_list: Option<&'v Value>,
) -> HashMap<String, &'v Value> {
    let old_list = old_list.and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
    old_list.iter().filter_map(|item| Some((item_key(schema, item)?, item))).collect()
}

/// Whether two values are equal. `1` and `1.0` count as equal.
fn is_equal_json(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Number(a), Value::Number(b)) => a.as_f64() == b.as_f64(),
        _ => a == b,
    }
}

/// Whether a number is whole, such as `3` and `3.0`.
fn is_integer(value: &Value) -> bool {
    value.is_i64() || value.is_u64() || value.as_f64().is_some_and(|n| n.fract() == 0.0 && n.abs() < 9e15)
}

fn json_type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(n) if n.is_i64() || n.is_u64() => "integer",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

fn describe_path(path: &str) -> String {
    if path.is_empty() { "in body".to_owned() } else { format!("{path} in body") }
}

fn join_field_path(path: &str, name: &str) -> String {
    if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") }
}

/// Formats a number as Go's `%v` does, except very large and very small ones.
fn format_number(number: f64) -> String {
    number.to_string()
}
