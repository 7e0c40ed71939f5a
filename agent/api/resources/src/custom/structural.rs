//! Validates the schema in a CRD. It must be structural: every field needs a type outside of `allOf`,
//! `anyOf`, `oneOf` and `not`.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use super::structural_completeness;
use super::validate::validate_value;
use super::validation_rules::{RulePosition, ValidationRules, validate_rule_definitions};
use crate::encoding::json::{array_at, bool_at, object_at, str_at};
use crate::schema::{SchemaPattern, StructuralSchema, ValueType};
use crate::validation::status_causes::{
    StatusCauses, forbidden_field, invalid_value, push_path_segment, required_value, unsupported_value,
};

/// Maximum number of nodes in one schema.
const MAX_SCHEMA_NODES: usize = 50_000;
const MAX_SCHEMA_DEPTH: usize = 64;

/// The position of a schema node, on which some error messages depend.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SchemaNodeKind {
    Root,
    Item,
    Field,
}

/// Fields that the root schema can have if the version has a status subresource. Upstream then also uses the
/// schema of `status` alone.
const ROOT_FIELDS_WITH_STATUS: [&str; 21] = [
    "description",
    "type",
    "format",
    "title",
    "maximum",
    "exclusiveMaximum",
    "minimum",
    "exclusiveMinimum",
    "maxLength",
    "minLength",
    "pattern",
    "maxItems",
    "minItems",
    "uniqueItems",
    "multipleOf",
    "required",
    "items",
    "properties",
    "externalDocs",
    "example",
    "x-kubernetes-preserve-unknown-fields",
];

const OBJECT_META_FIELDS: [&str; 3] = ["apiVersion", "kind", "metadata"];

/// Returns all errors in a schema. `has_status`: the version has a status subresource.
pub fn validate_structural_schema(schema: &Value, path: &str, has_status: bool) -> StatusCauses {
    let mut checker = StructuralSchemaValidator {
        causes: Vec::new(),
        restrictions: InheritedRestrictions { max_occurrences: Some(1), ..Default::default() },
        node_count: 0,
        depth: 0,
    };
    if has_status {
        checker.check_root_with_status(schema, path);
    }
    if bool_at(schema, "/nullable") {
        checker
            .causes
            .push(forbidden_field(format!("{path}.nullable"), "nullable cannot be true at the root"));
    }
    checker.check_node(schema, path, SchemaNodeKind::Root);
    structural_completeness::check_declared_fields(schema, path, &mut checker.causes);
    checker.causes.sort_by(|a, b| (&a.field, &a.message).cmp(&(&b.field, &b.message)));
    checker.causes.truncate(100);
    checker.causes
}

/// What the ancestors of a schema node forbid in it.
#[derive(Clone, Default)]
struct InheritedRestrictions {
    /// The outermost ancestor whose items cannot be matched between the old and the new object. Rules below
    /// it cannot use `oldSelf`.
    uncorrelatable_ancestor: Option<String>,
    /// Why the node cannot have a default.
    no_default_reason: Option<String>,
    /// The node is part of `apiVersion`, `kind` or `metadata` of an object.
    in_resource_meta: bool,
    /// How often an object can contain the node. `None` if an enclosing list or map has no limit.
    max_occurrences: Option<u64>,
}

impl InheritedRestrictions {
    /// Enters a list or map with this `maxItems` or `maxProperties`.
    fn multiply_occurrences(&mut self, limit: &Value) {
        self.max_occurrences = self.max_occurrences.zip(limit.as_u64()).map(|(a, b)| a.saturating_mul(b));
    }
}

struct StructuralSchemaValidator {
    causes: StatusCauses,
    restrictions: InheritedRestrictions,
    node_count: usize,
    depth: usize,
}

impl StructuralSchemaValidator {
    /// Counts a node and checks the limits. Returns whether the node is to be checked further.
    fn check_schema_size(&mut self, schema: &Value, path: &str) -> bool {
        self.node_count += 1;
        if self.node_count == MAX_SCHEMA_NODES || self.depth == MAX_SCHEMA_DEPTH {
            let message = if self.depth == MAX_SCHEMA_DEPTH {
                "the schema nests too deep"
            } else {
                "the schema is too big"
            };
            self.causes.push(forbidden_field(path, message));
        }
        if !schema.is_object() {
            self.causes.push(invalid_value(path, schema.clone(), "must be an object"));
        }
        schema.is_object() && self.node_count < MAX_SCHEMA_NODES && self.depth < MAX_SCHEMA_DEPTH
    }

    fn check_root_with_status(&mut self, schema: &Value, path: &str) {
        let is_allowed = |name: &String| {
            ROOT_FIELDS_WITH_STATUS.contains(&name.as_str()) || name == "x-kubernetes-validations"
        };
        let unsupported_field = schema
            .as_object()
            .into_iter()
            .flatten()
            .find(|(name, value)| !is_allowed(name) && is_non_zero(name, value));
        if unsupported_field.is_some() {
            let message = format!(
                "only [{} x-kubernetes-validations] fields are allowed at the root of the schema if the status \
                 subresource is enabled",
                ROOT_FIELDS_WITH_STATUS.join(" ")
            );
            self.causes.push(invalid_value(path, schema.clone(), &message));
        }
    }

    fn check_node(&mut self, schema: &Value, path: &str, node_kind: SchemaNodeKind) {
        if !self.check_schema_size(schema, path) {
            return;
        }
        self.depth += 1;
        self.check_type(schema, path, node_kind);
        self.check_unsupported_fields(schema, path);
        self.check_extensions(schema, path);
        self.check_children(schema, path, node_kind);
        self.check_pattern(schema, path);
        let repeats_types = |pointer: &str| lists_int_and_string(array_at(schema, pointer));
        self.check_composition(schema, path, repeats_types("/anyOf"), repeats_types("/allOf/0/anyOf"));
        if node_kind == SchemaNodeKind::Root || bool_at(schema, "/x-kubernetes-embedded-resource") {
            self.check_object_meta(schema, path, node_kind);
        }
        self.check_default(schema, path);
        let position = RulePosition {
            is_root: node_kind == SchemaNodeKind::Root,
            uncorrelatable_list: self.restrictions.uncorrelatable_ancestor.as_deref(),
            max_occurrences: self.restrictions.max_occurrences,
        };
        self.causes.extend(validate_rule_definitions(schema, path, &position));
        self.depth -= 1;
    }

    fn check_type(&mut self, schema: &Value, path: &str, node_kind: SchemaNodeKind) {
        let (kind, type_path) = (str_at(schema, "/type"), format!("{path}.type"));
        let is_embedded = bool_at(schema, "/x-kubernetes-embedded-resource");
        let can_be_untyped = bool_at(schema, "/x-kubernetes-int-or-string")
            || bool_at(schema, "/x-kubernetes-preserve-unknown-fields");
        const EMBEDDED: &str = "must be object if x-kubernetes-embedded-resource is true";
        if is_embedded && kind != "object" {
            self.causes.push(if kind.is_empty() {
                required_value(&type_path, EMBEDDED)
            } else {
                invalid_value(&type_path, kind, EMBEDDED)
            });
        } else if kind.is_empty() && !can_be_untyped {
            self.causes.push(required_value(
                &type_path,
                match node_kind {
                    SchemaNodeKind::Root => "must not be empty at the root",
                    SchemaNodeKind::Item => "must not be empty for specified array items",
                    SchemaNodeKind::Field => "must not be empty for specified object fields",
                },
            ));
        }
        if node_kind == SchemaNodeKind::Root && !kind.is_empty() && kind != "object" {
            self.causes.push(invalid_value(&type_path, kind, "must be object at the root"));
        }
        if kind == "array" && !schema.get("items").is_some_and(Value::is_object) {
            self.causes.push(required_value(format!("{path}.items"), "must be specified"));
        }
    }

    /// Checks for fields of JSON Schema that Kubernetes does not support.
    fn check_unsupported_fields(&mut self, schema: &Value, path: &str) {
        let kind = str_at(schema, "/type");
        if kind == "null" {
            let message = "type cannot be set to null, use nullable as an alternative";
            self.causes.push(forbidden_field(format!("{path}.type"), message));
        }
        if !kind.is_empty() && ValueType::from_json_type(kind).is_none() {
            self.causes.push(unsupported_value(format!("{path}.type"), kind, &ValueType::JSON_TYPES));
        }
        // Upstream refuses the last two even if they are empty.
        for (name, refuses_empty) in [
            ("id", false),
            ("$schema", false),
            ("$ref", false),
            ("patternProperties", false),
            ("definitions", false),
            ("dependencies", true),
            ("additionalItems", true),
        ] {
            let value = schema.get(name).filter(|value| !value.is_null());
            if value.is_some_and(|value| refuses_empty || is_non_zero(name, value)) {
                self.causes
                    .push(forbidden_field(format!("{path}.{name}"), &format!("{name} is not supported")));
            }
        }
        if bool_at(schema, "/uniqueItems") {
            let message = "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
            self.causes.push(forbidden_field(format!("{path}.uniqueItems"), message));
        }
        if schema.get("items").is_some_and(Value::is_array) {
            let message = "items must be a schema object and not an array";
            self.causes.push(forbidden_field(format!("{path}.items"), message));
        }
        let additional_properties = schema.get("additionalProperties").filter(|value| !value.is_null());
        if object_at(schema, "/properties").is_some_and(|properties| !properties.is_empty())
            && additional_properties.is_some_and(|value| value != &Value::Bool(true))
        {
            let message = "additionalProperties and properties are mutual exclusive";
            self.causes.push(forbidden_field(format!("{path}.additionalProperties"), message));
        }
    }

    fn check_extensions(&mut self, schema: &Value, path: &str) {
        let is_int_or_string = bool_at(schema, "/x-kubernetes-int-or-string");
        for name in ["x-kubernetes-preserve-unknown-fields", "x-kubernetes-embedded-resource"] {
            if is_int_or_string && schema.get(name) == Some(&Value::Bool(true)) {
                let message = "must be false if x-kubernetes-int-or-string is true";
                self.causes.push(invalid_value(format!("{path}.{name}"), true, message));
            }
        }
        if schema.get("x-kubernetes-preserve-unknown-fields") == Some(&Value::Bool(false)) {
            let field_path = format!("{path}.x-kubernetes-preserve-unknown-fields");
            self.causes.push(invalid_value(field_path, false, "must be true or undefined"));
        }
        let is_embedded = bool_at(schema, "/x-kubernetes-embedded-resource");
        if is_embedded && self.restrictions.in_resource_meta {
            let field_path = format!("{path}.x-kubernetes-embedded-resource");
            self.causes.push(forbidden_field(field_path, "must not be used inside of resource meta"));
        }
        if is_embedded && schema.get("additionalProperties").is_some_and(|value| !value.is_null()) {
            let message = "must not be used if x-kubernetes-embedded-resource is set";
            self.causes.push(forbidden_field(format!("{path}.additionalProperties"), message));
        }
        if is_embedded
            && object_at(schema, "/properties").is_none_or(Map::is_empty)
            && !bool_at(schema, "/x-kubernetes-preserve-unknown-fields")
        {
            let message = "must not be empty if x-kubernetes-embedded-resource is true without x-kubernetes-preserve-unknown-fields";
            self.causes.push(required_value(format!("{path}.properties"), message));
        }
        self.check_list_type(schema, path);
        let map_type = str_at(schema, "/x-kubernetes-map-type");
        if !map_type.is_empty() {
            let field_path = format!("{path}.x-kubernetes-map-type");
            if !["atomic", "granular"].contains(&map_type) {
                self.causes.push(unsupported_value(&field_path, map_type, &["atomic", "granular"]));
            }
            if str_at(schema, "/type") != "object" {
                let message = "must be object if x-kubernetes-map-type is specified";
                let (field_path, kind) = (format!("{path}.type"), str_at(schema, "/type"));
                self.causes.push(if kind.is_empty() {
                    required_value(field_path, message)
                } else {
                    invalid_value(field_path, kind, message)
                });
            }
        }
    }

    fn check_set_items(&mut self, item: &Value, path: &str) {
        let name = match str_at(item, "/type") {
            "array" if !["", "atomic"].contains(&str_at(item, "/x-kubernetes-list-type")) => "list",
            "object" if str_at(item, "/x-kubernetes-map-type") != "atomic" => "map",
            _ => return,
        };
        let field = format!("x-kubernetes-{name}-type");
        let message = "must be atomic as item of a list with x-kubernetes-list-type=set";
        self.causes.push(invalid_value(format!("{path}.{field}"), item[&field].clone(), message));
    }

    fn check_list_type(&mut self, schema: &Value, path: &str) {
        let list_type = str_at(schema, "/x-kubernetes-list-type");
        let keys = array_at(schema, "/x-kubernetes-list-map-keys");
        let field_path = format!("{path}.x-kubernetes-list-type");
        if !list_type.is_empty() && !["atomic", "set", "map"].contains(&list_type) {
            self.causes.push(unsupported_value(&field_path, list_type, &["atomic", "map", "set"]));
        }
        if !list_type.is_empty() && str_at(schema, "/type") != "array" {
            let kind = str_at(schema, "/type");
            let (field_path, message) =
                (format!("{path}.type"), "must be array if x-kubernetes-list-type is specified");
            self.causes.push(if kind.is_empty() {
                required_value(field_path, message)
            } else {
                invalid_value(field_path, kind, message)
            });
        }
        let field_path = format!("{path}.x-kubernetes-list-map-keys");
        if list_type == "map" && keys.is_empty() {
            self.causes
                .push(required_value(&field_path, "must not be empty if x-kubernetes-list-type is map"));
        }
        if list_type != "map" && !keys.is_empty() {
            let message = "must be map if x-kubernetes-list-map-keys is non-empty";
            let field_path = format!("{path}.x-kubernetes-list-type");
            self.causes.push(if list_type.is_empty() {
                required_value(field_path, message)
            } else {
                invalid_value(field_path, list_type, message)
            });
        }
        if ["set", "map"].contains(&list_type) && bool_at(schema, "/items/nullable") {
            let message = format!("cannot be nullable when x-kubernetes-list-type is {list_type}");
            self.causes.push(forbidden_field(format!("{path}.items.nullable"), &message));
        }
        if list_type == "set" {
            self.check_set_items(&schema["items"], &format!("{path}.items"));
        }
        if list_type != "map" {
            return;
        }
        let item = schema.get("items").cloned().unwrap_or_default();
        if str_at(&item, "/type") != "object" {
            let message = "must be object if parent array's x-kubernetes-list-type is map";
            self.causes.push(invalid_value(format!("{path}.items.type"), str_at(&item, "/type"), message));
        }
        let required_fields = array_at(&item, "/required");
        let mut seen_keys = BTreeSet::new();
        for key in keys.iter().filter_map(Value::as_str) {
            if !seen_keys.insert(key) {
                self.causes.push(invalid_value(
                    &field_path,
                    keys.to_vec(),
                    "must not contain duplicate entries",
                ));
                continue;
            }
            let Some(key_schema) = item.get("properties").and_then(|p| p.get(key)) else {
                self.causes.push(invalid_value(
                    &field_path,
                    keys.to_vec(),
                    "entries must all be names of item properties",
                ));
                continue;
            };
            let key_path = format!("{path}.items.properties[{key}]");
            if ["array", "object"].contains(&str_at(key_schema, "/type")) {
                let message = "must be a scalar type if parent array's x-kubernetes-list-type is map";
                self.causes.push(invalid_value(
                    format!("{key_path}.type"),
                    str_at(key_schema, "/type"),
                    message,
                ));
            }
            if key_schema.get("default").is_none_or(Value::is_null)
                && !required_fields.iter().any(|w| w == key)
            {
                let message = "this property is in x-kubernetes-list-map-keys, so it must have a default or be a required property";
                self.causes.push(required_value(format!("{key_path}.default"), message));
            }
            if bool_at(key_schema, "/nullable") {
                let message = "this property is in x-kubernetes-list-map-keys, so it cannot be nullable";
                self.causes.push(forbidden_field(format!("{key_path}.nullable"), message));
            }
        }
    }

    fn check_children(&mut self, schema: &Value, path: &str, node_kind: SchemaNodeKind) {
        let outer_restrictions = self.restrictions.clone();
        if let Some(items) = schema.get("items").filter(|v| v.is_object()) {
            if str_at(schema, "/x-kubernetes-list-type") != "map" {
                self.restrictions.uncorrelatable_ancestor.get_or_insert_with(|| path.to_owned());
            }
            self.restrictions.multiply_occurrences(&schema["maxItems"]);
            self.check_node(items, &format!("{path}.items"), SchemaNodeKind::Item);
            self.restrictions = outer_restrictions.clone();
        }
        if let Some(value_schema) = schema.get("additionalProperties").filter(|v| !v.is_null()) {
            let field_path = format!("{path}.additionalProperties");
            if node_kind == SchemaNodeKind::Root {
                self.causes.push(forbidden_field(&field_path, "must not be used at the root"));
            }
            if self.restrictions.in_resource_meta {
                let reason = "inside additionalProperties applying to object metadata";
                self.restrictions.no_default_reason.get_or_insert_with(|| reason.to_owned());
            }
            if value_schema.is_object() {
                self.restrictions.multiply_occurrences(&schema["maxProperties"]);
                self.check_node(value_schema, &field_path, SchemaNodeKind::Field);
            }
            self.restrictions = outer_restrictions.clone();
        }
        let is_object =
            node_kind == SchemaNodeKind::Root || bool_at(schema, "/x-kubernetes-embedded-resource");
        for (name, property_schema) in object_at(schema, "/properties").into_iter().flatten() {
            if str_at(schema, "/x-kubernetes-map-type") == "atomic" {
                self.restrictions.uncorrelatable_ancestor.get_or_insert_with(|| path.to_owned());
            }
            if is_object && OBJECT_META_FIELDS.contains(&name.as_str()) {
                self.restrictions.in_resource_meta = true;
                if node_kind == SchemaNodeKind::Root {
                    self.restrictions.no_default_reason = Some(format!("in top-level {name}"));
                }
            }
            self.check_node(property_schema, &format!("{path}.properties[{name}]"), SchemaNodeKind::Field);
            self.restrictions = outer_restrictions.clone();
        }
    }

    fn check_pattern(&mut self, schema: &Value, path: &str) {
        let pattern = str_at(schema, "/pattern");
        if !pattern.is_empty()
            && let Err(error) = SchemaPattern::compile_regex(pattern)
        {
            let reason = error.to_string();
            let reason = reason.lines().last().unwrap_or_default().trim_start_matches("error: ");
            let message =
                format!("must be a valid regular expression, but isn't: error parsing regexp: {reason}");
            self.causes.push(invalid_value(format!("{path}.pattern"), pattern, &message));
        }
    }

    /// Checks the schemas in `allOf`, `anyOf`, `oneOf` and `not`. An `anyOf` that only repeats the types of
    /// an int-or-string is skipped: with `skip_any_of` the one in `schema`, with `skip_first_any_of` the one
    /// in the first schema of `allOf`.
    fn check_composition(&mut self, schema: &Value, path: &str, skip_any_of: bool, skip_first_any_of: bool) {
        for name in ["allOf", "anyOf", "oneOf"] {
            if name == "anyOf" && skip_any_of {
                continue;
            }
            for (i, inner) in array_at(schema, &format!("/{name}")).iter().enumerate() {
                let skip = name == "allOf" && i == 0 && skip_first_any_of;
                self.check_composed_schema(inner, &format!("{path}.{name}[{i}]"), skip);
            }
        }
        if let Some(inner) = schema.get("not").filter(|v| !v.is_null()) {
            self.check_composed_schema(inner, &format!("{path}.not"), false);
        }
    }

    /// Checks a schema inside of `allOf`, `anyOf`, `oneOf` or `not`. It can restrict values but not declare
    /// types.
    fn check_composed_schema(&mut self, schema: &Value, path: &str, skip_any_of: bool) {
        if !self.check_schema_size(schema, path) {
            return;
        }
        self.depth += 1;
        const EMPTY: &str = "must be empty to be structural";
        const UNDEFINED: &str = "must be undefined to be structural";
        const FALSE: &str = "must be false to be structural";
        for (name, message) in [
            ("type", EMPTY),
            ("title", EMPTY),
            ("description", EMPTY),
            ("additionalProperties", UNDEFINED),
            ("default", UNDEFINED),
            ("nullable", FALSE),
            ("x-kubernetes-preserve-unknown-fields", FALSE),
            ("x-kubernetes-embedded-resource", FALSE),
            ("x-kubernetes-int-or-string", FALSE),
            ("x-kubernetes-list-type", UNDEFINED),
            ("x-kubernetes-list-map-keys", EMPTY),
            ("x-kubernetes-map-type", UNDEFINED),
            ("x-kubernetes-validations", EMPTY),
        ] {
            if schema.get(name).is_some_and(|value| is_non_zero(name, value)) {
                self.causes.push(forbidden_field(format!("{path}.{name}"), message));
            }
        }
        self.check_unsupported_fields(schema, path);
        self.check_pattern(schema, path);
        self.check_composition(schema, path, skip_any_of, false);
        if let Some(items) = schema.get("items").filter(|v| v.is_object()) {
            self.check_composed_schema(items, &format!("{path}.items"), false);
        }
        for (name, property_schema) in
            schema.get("properties").and_then(Value::as_object).into_iter().flatten()
        {
            let field_path = format!("{path}.properties[{name}]");
            if name == "metadata" {
                self.causes.push(forbidden_field(&field_path, "must not be specified in a nested context"));
            }
            self.check_composed_schema(property_schema, &field_path, false);
        }
        self.depth -= 1;
    }

    /// Checks the schemas of `apiVersion`, `kind` and `metadata`, which must allow the values that every
    /// object has.
    fn check_object_meta(&mut self, schema: &Value, path: &str, node_kind: SchemaNodeKind) {
        let property = |name: &str| schema.get("properties").and_then(|p| p.get(name));
        for (name, expected_type) in [("kind", "string"), ("apiVersion", "string"), ("metadata", "object")] {
            if let Some(property_schema) =
                property(name).filter(|property_schema| str_at(property_schema, "/type") != expected_type)
            {
                let field_path = format!("{path}.properties[{name}].type");
                self.causes.push(invalid_value(
                    field_path,
                    str_at(property_schema, "/type"),
                    &format!("must be {expected_type}"),
                ));
            }
        }
        let metadata_schema =
            property("metadata").and_then(Value::as_object).filter(|_| node_kind == SchemaNodeKind::Root);
        let Some(metadata_schema) = metadata_schema else { return };
        let has_only_names =
            |fields: &Map<String, Value>| fields.keys().all(|k| k == "name" || k == "generateName");
        let restricts_only_names =
            metadata_schema.get("properties").and_then(Value::as_object).is_none_or(has_only_names);
        // The type and the default of `metadata` are checked elsewhere.
        let fields_checked_elsewhere = ["type", "properties", "default"];
        if !restricts_only_names
            || metadata_schema
                .iter()
                .any(|(k, v)| !fields_checked_elsewhere.contains(&k.as_str()) && is_non_zero(k, v))
        {
            let message = "must not specify anything other than name and generateName, but metadata is implicitly specified";
            self.causes.push(forbidden_field(format!("{path}.properties[metadata]"), message));
        }
    }

    /// Checks that a default is valid for its own schema.
    fn check_default(&mut self, schema: &Value, path: &str) {
        let Some(default) = schema.get("default").filter(|d| !d.is_null()) else { return };
        let field_path = format!("{path}.default");
        if let Some(reason) = &self.restrictions.no_default_reason {
            self.causes.push(forbidden_field(field_path, &format!("must not be set {reason}")));
            return;
        }
        let structural_schema = StructuralSchema::from_json(schema);
        let mut pruned_default = default.clone();
        let mut unknown_fields = Vec::new();
        super::prune::prune_value(&structural_schema, &mut pruned_default, &mut unknown_fields);
        if let Some(field) = unknown_fields.first().filter(|_| !self.restrictions.in_resource_meta) {
            let message = format!("must not have unknown fields: {field}");
            self.causes.push(invalid_value(&field_path, default.clone(), &message));
        }
        let mut causes = validate_value(&structural_schema, default, &field_path);
        if causes.is_empty()
            && let Some(rules) = ValidationRules::compile(&structural_schema, schema)
        {
            // Transition rules must hold for an update that keeps the default.
            causes = rules.evaluate(&structural_schema, default, None);
            causes.extend(rules.evaluate(&structural_schema, default, Some(default)));
            for cause in &mut causes {
                let relative_path = std::mem::replace(&mut cause.field, field_path.clone());
                if !relative_path.is_empty() {
                    push_path_segment(&mut cause.field, &relative_path);
                }
            }
        }
        self.causes.extend(causes);
    }
}

/// Whether a field differs from the zero value of its Go type. Go drops zero values, so upstream does not see
/// them.
fn is_non_zero(name: &str, value: &Value) -> bool {
    match value {
        Value::Null => false,
        // These are pointers in Go, so even an empty value is kept.
        _ if ["default", "example", "not"].contains(&name) => true,
        Value::Bool(value) => *value,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty() || name == "additionalProperties",
        Value::Number(_) => true,
    }
}

/// Whether this is `anyOf: [{type: integer}, {type: string}]`, the types of an int-or-string.
fn lists_int_and_string(schemas: &[Value]) -> bool {
    let has_only_type = |value: &Value, kind: &str| {
        let mut fields = value.as_object().into_iter().flatten();
        str_at(value, "/type") == kind
            && fields.all(|(name, value)| name == "type" || !is_non_zero(name, value))
    };
    matches!(schemas, [first, second] if has_only_type(first, "integer") && has_only_type(second, "string"))
}
