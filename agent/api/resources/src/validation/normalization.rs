//! Removes unknown and empty fields from an object and checks the types of the others, as upstream's strict
//! decoder does.
//!
//! Typed clients reject a whole list if one object has a field of the wrong type, so such an object must
//! never be stored.

use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig, STANDARD};
use base64::{DecodeError, Engine as _, alphabet};
use serde_json::Value;

use crate::encoding::json::{JsonObject, str_at};
use crate::schema::{FieldPresence, SchemaField, StructuralSchema, ValueType, builtin};
use crate::validation::status_causes::{join_field_path, push_path_segment};
use crate::values::quantity::ResourceQuantity;
use crate::values::time;

/// The maximum number of unknown fields, and of type errors, that are reported.
const MAX_REPORTED_ERRORS: usize = 100;

/// The maximum number of JSON objects within an object. Defaults can make a small object ten times as large.
const MAX_NESTED_OBJECTS: usize = 20_000;
/// The maximum number of JSON objects within a CustomResourceDefinition. Those of large operators have 30,000
/// objects, and no defaults are added to the schema in a CustomResourceDefinition.
const MAX_OBJECTS_IN_DEFINITION: usize = 100_000;

/// Accepts base64 whose last character has unused bits that are not zero, as Go does.
const LENIENT_BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
);

/// The fields of an object that do not match the schema of its kind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SchemaViolations {
    /// The paths of unknown fields, for the message `strict decoding error: unknown field "spec.x"`.
    pub unknown_fields: Vec<String>,
    /// Upstream's messages for fields of the wrong type. Each makes the request fail with code 400.
    pub type_errors: Vec<String>,
}

/// Removes what upstream does not store: nulls, empty lists and maps, zeros that mean "not set", and unknown
/// fields. Returns the unknown fields and type errors, or `None` if the object's `apiVersion` and `kind` are
/// not built in.
pub fn normalize_object(object: &mut Value) -> Option<SchemaViolations> {
    let message = builtin::find_kind(str_at(object, "/apiVersion"), str_at(object, "/kind"))?;
    let mut normalizer = ObjectNormalizer::new(object, String::new());
    normalizer.normalize_value(&message.schema, object);
    Some(normalizer.violations)
}

/// Normalizes the `metadata` of an object of any kind, as [`normalize_object`] does for all fields.
/// `parent_path` leads to the object if it is embedded in another one.
pub(crate) fn normalize_metadata(object: &mut Value, parent_path: &[String]) -> SchemaViolations {
    let path = join_field_path(parent_path.iter().map(String::as_str).chain(["metadata"]));
    let mut normalizer = ObjectNormalizer::new(object, path);
    if let (Some(field), Some(metadata)) =
        (builtin::object_meta_field("metadata"), object.get_mut("metadata"))
    {
        normalizer.normalize_value(&field.schema, metadata);
    }
    normalizer.violations
}

struct ObjectNormalizer {
    kind: String,
    /// The path of the current field, as error messages show it.
    path: String,
    object_count: usize,
    violations: SchemaViolations,
}

impl ObjectNormalizer {
    fn new(object: &Value, path: String) -> Self {
        let kind = str_at(object, "/kind").to_owned();
        Self { kind, path, object_count: 0, violations: SchemaViolations::default() }
    }

    /// Calls `visit` with a field name or an index such as `[0]` appended to the path, and then restores the
    /// path.
    fn with_path_segment(&mut self, name: &str, visit: impl FnOnce(&mut Self)) {
        let parent_length = self.path.len();
        push_path_segment(&mut self.path, name);
        visit(self);
        self.path.truncate(parent_length);
    }

    /// Normalizes an object with declared fields.
    fn normalize_fields(&mut self, schema: &StructuralSchema, fields: &mut JsonObject) {
        self.object_count += 1;
        let max_objects = if self.kind == "CustomResourceDefinition" {
            MAX_OBJECTS_IN_DEFINITION
        } else {
            MAX_NESTED_OBJECTS
        };
        if self.object_count > max_objects {
            if self.object_count == max_objects + 1 {
                self.violations
                    .type_errors
                    .push(format!("{} holds more than {max_objects} objects", self.kind));
            }
            return;
        }
        // Zeros stay in a status: controllers write them, and compare the status with what they read later.
        let keeps_zeros = self.path.starts_with("status");
        fields.retain(|name, value| {
            if value.is_null() {
                return false;
            }
            let field = schema.field(name);
            self.with_path_segment(name, |this| match field {
                Some(field) => this.normalize_value(&field.schema, value),
                None if this.violations.unknown_fields.len() < MAX_REPORTED_ERRORS => {
                    this.violations.unknown_fields.push(this.path.clone())
                }
                None => {}
            });
            // Clients write an empty list to reset the managed fields.
            let is_managed_fields = self.path == "metadata" && name == "managedFields";
            field.is_some_and(|field| {
                (is_managed_fields || !is_omitted_empty_collection(field, value))
                    && (keeps_zeros || !field.is_unset(value))
            })
        });
    }

    /// Normalizes an item of a list or map. A null item becomes the zero value of its type, because Go has no
    /// null there.
    fn normalize_item(&mut self, schema: &StructuralSchema, value: &mut Value) {
        if value.is_null() {
            *value = schema.zero_value();
        }
        self.normalize_value(schema, value);
    }

    /// Validates base64 and removes line breaks, which Go's decoder ignores and others reject.
    fn normalize_base64(&mut self, value: &mut Value) {
        let Some(text) = value.as_str().filter(|text| STANDARD.decode(text).is_err()) else { return };
        let text = text.replace(['\r', '\n'], "");
        let offset = match LENIENT_BASE64.decode(&text) {
            Ok(bytes) => {
                *value = STANDARD.encode(bytes).into();
                return;
            }
            Err(DecodeError::InvalidByte(offset, _) | DecodeError::InvalidLastSymbol { offset, .. }) => {
                offset
            }
            Err(_) => text.len() / 4 * 4,
        };
        if self.violations.type_errors.len() < MAX_REPORTED_ERRORS {
            self.violations.type_errors.push(format!("illegal base64 data at input byte {offset}"));
        }
    }

    fn normalize_value(&mut self, schema: &StructuralSchema, value: &mut Value) {
        match (schema.value_type, &mut *value) {
            (ValueType::Object, Value::Object(fields)) => {
                let Some(values) = schema.additional_schema() else {
                    return self.normalize_fields(schema, fields);
                };
                // A time has no zero value in JSON, and typed clients other than Go's cannot read null in a map.
                if values.value_type == ValueType::Time {
                    fields.retain(|_, time| !time.is_null());
                }
                for (name, item) in fields.iter_mut() {
                    self.with_path_segment(name, |this| this.normalize_item(values, item));
                }
            }
            (ValueType::Array, Value::Array(items)) => {
                let Some(item_schema) = &schema.items else { return };
                for (i, item) in items.iter_mut().enumerate() {
                    self.with_path_segment(&format!("[{i}]"), |this| this.normalize_item(item_schema, item));
                }
            }
            (ValueType::Bytes, Value::String(_)) => self.normalize_base64(value),
            (ValueType::OneOf, _) => {
                // The type of the value decides which of the fields is set.
                let accepts_value = |field: &&SchemaField| match field.schema.value_type {
                    ValueType::Object => value.is_object(),
                    ValueType::Array => value.is_array(),
                    ValueType::Boolean => value.is_boolean(),
                    _ => false,
                };
                match schema.fields().iter().find(accepts_value) {
                    Some(field) => self.normalize_value(&field.schema, value),
                    None => self.report_type_error(schema, value),
                }
            }
            _ => {
                if !normalize_scalar(schema, value) {
                    self.report_type_error(schema, value);
                }
            }
        }
    }

    fn report_type_error(&mut self, schema: &StructuralSchema, value: &Value) {
        if self.violations.type_errors.len() < MAX_REPORTED_ERRORS {
            let actual_type = match value {
                Value::Null => "null",
                Value::Bool(_) => "bool",
                Value::Number(_) => "number",
                Value::String(_) => "string",
                Value::Array(_) => "array",
                Value::Object(_) => "object",
            };
            let (kind, path, expected_type) = (&self.kind, &self.path, go_type_name(schema));
            self.violations.type_errors.push(format!(
                "json: cannot unmarshal {actual_type} into Go struct field {kind}.{path} of type {expected_type}"
            ));
        }
    }
}

/// Returns the name of a type in the error messages of upstream's decoder.
fn go_type_name(schema: &StructuralSchema) -> &'static str {
    match schema.value_type {
        ValueType::Object if schema.additional_schema().is_some() => "map",
        ValueType::Object => "object",
        ValueType::Array => "array",
        ValueType::String => "string",
        ValueType::Boolean => "bool",
        ValueType::Int32 => "int32",
        ValueType::Int64 | ValueType::Integer => "int64",
        ValueType::Number => "float64",
        ValueType::Bytes => "[]uint8",
        ValueType::Quantity => "resource.Quantity",
        ValueType::Any => "intstr.IntOrString",
        ValueType::Time => "v1.Time",
        ValueType::MicroTime => "v1.MicroTime",
        ValueType::StringList => "[]string",
        ValueType::OneOf => "JSONSchemaProps",
    }
}

/// Whether a scalar has the type that the schema declares. Quantities are converted to their canonical form.
fn normalize_scalar(schema: &StructuralSchema, value: &mut Value) -> bool {
    match schema.value_type {
        ValueType::Any => !schema.is_int_or_string || value.is_i64() || value.is_string(),
        ValueType::String => value.is_string(),
        ValueType::Boolean => value.is_boolean(),
        ValueType::Int32 => value.as_i64().is_some_and(|number| i32::try_from(number).is_ok()),
        ValueType::Int64 | ValueType::Integer => value.is_i64(),
        ValueType::Number => value.is_number(),
        ValueType::Quantity => normalize_quantity(value),
        ValueType::Time | ValueType::MicroTime => {
            value.as_str().is_some_and(|text| time::parse_rfc3339(text).is_some())
        }
        ValueType::StringList => value.as_array().is_some_and(|texts| texts.iter().all(Value::is_string)),
        ValueType::Object | ValueType::Array | ValueType::Bytes | ValueType::OneOf => false,
    }
}

/// Whether this is an empty list or map that upstream omits.
fn is_omitted_empty_collection(field: &SchemaField, value: &Value) -> bool {
    match value {
        _ if field.presence == FieldPresence::Always => false,
        Value::Array(items) => field.schema.value_type == ValueType::Array && items.is_empty(),
        Value::Object(entries) => field.schema.additional_schema().is_some() && entries.is_empty(),
        _ => false,
    }
}

/// Restores zeros that mean "not set", which [`normalize_object`] removed from an updated object, if the
/// stored object has them. Older versions stored such zeros, and an update must not seem to change them.
pub fn restore_stored_zeros(old: &Value, new: &mut Value) {
    if let Some(message) = builtin::find_kind(str_at(old, "/apiVersion"), str_at(old, "/kind")) {
        restore_nested_zeros(&message.schema, old, new);
    }
}

fn restore_nested_zeros(schema: &StructuralSchema, old: &Value, new: &mut Value) {
    match (old, new) {
        (Value::Array(old), Value::Array(new)) => {
            let Some(item_schema) = &schema.items else { return };
            old.iter().zip(new).for_each(|(old, new)| restore_nested_zeros(item_schema, old, new));
        }
        (Value::Object(old), Value::Object(new)) => {
            for (name, value) in old.iter().filter(|(name, _)| *name != "status") {
                let Some(field) = schema.field(name) else { continue };
                match new.get_mut(name) {
                    None if field.is_unset(value) => {
                        new.insert(name.clone(), value.clone());
                    }
                    Some(new) => restore_nested_zeros(&field.schema, value, new),
                    None => {}
                }
            }
        }
        _ => {}
    }
}

/// Restores the stored spelling of equal quantities, such as `1Gi` and `1073741824`, in the field at `path`. An update
/// must not seem to change an immutable field.
pub(crate) fn restore_quantity_spellings(old: &Value, new: &mut Value, path: &[&str]) {
    let message = builtin::find_kind(str_at(old, "/apiVersion"), str_at(old, "/kind"));
    let field = message.and_then(|message| {
        path.iter().try_fold((&message.schema, old, new), |(schema, old, new), &name| {
            Some((schema.property(name)?, old.get(name)?, new.get_mut(name)?))
        })
    });
    if let Some((schema, old, new)) = field.filter(|(_, old, new)| **old != **new) {
        restore_nested_spellings(schema, old, new);
    }
}

fn restore_nested_spellings(schema: &StructuralSchema, old: &Value, new: &mut Value) {
    match (old, new) {
        (Value::Array(old), Value::Array(new)) => {
            let Some(item_schema) = &schema.items else { return };
            old.iter().zip(new).for_each(|(old, new)| restore_nested_spellings(item_schema, old, new));
        }
        (Value::Object(old), Value::Object(new)) => {
            for (name, new) in new {
                if let (Some(schema), Some(old)) = (schema.field_schema(name), old.get(name)) {
                    restore_nested_spellings(schema, old, new);
                }
            }
        }
        (old, new) if schema.value_type == ValueType::Quantity => {
            let quantity = ResourceQuantity::from_json(old);
            if quantity.is_some() && quantity == ResourceQuantity::from_json(new) {
                new.clone_from(old);
            }
        }
        _ => {}
    }
}

/// Whether a value is a valid quantity. A valid one is converted to the canonical form in which quantities
/// are stored.
fn normalize_quantity(value: &mut Value) -> bool {
    let Some(quantity) = ResourceQuantity::from_json(value) else { return false };
    let quantity_text = quantity.to_string();
    if value.as_str() != Some(&quantity_text) {
        *value = quantity_text.into();
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn valid_object_is_not_changed() {
        let pod = json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": "a", "labels": {"a": "b"}, "creationTimestamp": "2016-03-21T21:06:00Z"},
            "spec": {"volumes": [{"name": "v", "emptyDir": {}}], "schedulingGroup": {"podGroupName": "x"},
                "containers": [{"name": "a", "image": "a", "resources": {"limits": {"cpu": "1", "memory": "1Gi"}},
                    "livenessProbe": {"httpGet": {"port": "http"}},
                    "env": [{"name": "x", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}}]}]}});
        let mut normalized_pod = pod.clone();
        assert_eq!(normalize_object(&mut normalized_pod), Some(SchemaViolations::default()));
        assert_eq!(normalized_pod, pod);
    }

    #[test]
    fn quantities_are_stored_in_canonical_form() {
        let mut quota = json!({"apiVersion": "v1", "kind": "ResourceQuota",
            "spec": {"hard": {"pods": 10, "requests.cpu": "1000m", "requests.storage": "1024Mi", "cpu": 0.5}}});
        assert_eq!(normalize_object(&mut quota), Some(SchemaViolations::default()));
        let expected_limits =
            json!({"pods": "10", "requests.cpu": "1", "requests.storage": "1Gi", "cpu": "500m"});
        assert_eq!(quota["spec"]["hard"], expected_limits);
    }

    #[test]
    fn empty_lists_and_maps_are_removed() {
        let mut pod = json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": "a", "labels": {}, "finalizers": [], "annotations": {}},
            "spec": {"containers": [], "volumes": [{"name": "v", "emptyDir": {}}], "tolerations": [], "nodeSelector": {}}});
        normalize_object(&mut pod).expect("known kind");
        let expected_pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a"},
            "spec": {"containers": [], "volumes": [{"name": "v", "emptyDir": {}}]}});
        assert_eq!(pod, expected_pod);
        let mut role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": {"name": "a"}, "rules": []});
        normalize_object(&mut role).expect("known kind");
        assert_eq!(role["rules"], json!([]));
    }

    #[test]
    fn zeros_of_stored_objects_are_restored() {
        let pod = |spec: Value| json!({"apiVersion": "v1", "kind": "Pod", "spec": spec});
        let old = pod(json!({"hostNetwork": false, "priority": 0, "containers": [
            {"name": "a", "tty": false, "env": [{"name": "X", "value": ""}]}, {"name": "b", "stdin": false}]}));
        let mut normalized_pod = old.clone();
        normalize_object(&mut normalized_pod).expect("a known kind");
        assert_eq!(
            normalized_pod,
            pod(json!({"priority": 0, "containers": [{"name": "a", "env": [{"name": "X"}]}, {"name": "b"}]}))
        );
        restore_stored_zeros(&old, &mut normalized_pod);
        assert_eq!(normalized_pod, old);
        let mut changed_pod = pod(json!({"hostNetwork": true, "containers": [{"name": "a", "tty": true}]}));
        let expected = changed_pod.clone();
        restore_stored_zeros(&old, &mut changed_pod);
        assert_eq!(changed_pod, expected);
    }

    #[test]
    fn unknown_fields_and_nulls_are_removed() {
        let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "extra": 1,
            "metadata": {"creationTimestamp": null}, "spec": {"containers": [{"imagee": "x"}]}});
        let violations = normalize_object(&mut pod).expect("known kind");
        assert_eq!(violations.unknown_fields, ["extra", "spec.containers[0].imagee"]);
        assert_eq!(
            pod,
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {}, "spec": {"containers": [{}]}})
        );
    }

    #[test]
    fn null_items_become_zero_values() {
        let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"labels": {"a": null}},
            "spec": {"containers": [{"args": ["x", null], "resources": {"limits": {"memory": null}}}, null]}});
        let violations = normalize_object(&mut pod).expect("known kind");
        assert_eq!(violations, SchemaViolations::default());
        assert_eq!(pod["metadata"]["labels"], json!({"a": ""}));
        let containers = json!([{"args": ["x", ""], "resources": {"limits": {"memory": "0"}}}, {}]);
        assert_eq!(pod["spec"]["containers"], containers);
    }

    #[test]
    fn null_times_in_a_map_are_removed() {
        let mut budget = json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget",
            "status": {"disruptedPods": {"a": null, "b": "2016-03-21T21:06:00Z"}}});
        assert_eq!(normalize_object(&mut budget), Some(SchemaViolations::default()));
        assert_eq!(budget["status"]["disruptedPods"], json!({"b": "2016-03-21T21:06:00Z"}));
    }

    #[test]
    fn base64_is_stored_in_canonical_form() {
        let normalize_data = |text: &str| {
            let mut secret = json!({"apiVersion": "v1", "kind": "Secret", "data": {"a": text}});
            let violations = normalize_object(&mut secret).expect("known kind");
            (secret["data"]["a"].as_str().unwrap_or_default().to_owned(), violations.type_errors.concat())
        };
        for (text, expected) in [("aGk=", "aGk="), ("aG\r\nk=\n", "aGk="), ("aGl=", "aGk="), ("", "")] {
            assert_eq!(normalize_data(text), (expected.to_owned(), String::new()), "{text:?}");
        }
        for (text, offset) in [("!!", 0), ("aGkaGk", 4), ("aGk?aaaa", 3)] {
            assert_eq!(
                normalize_data(text).1,
                format!("illegal base64 data at input byte {offset}"),
                "{text:?}"
            );
        }
    }

    #[test]
    fn objects_with_too_many_nested_objects_are_rejected() {
        let containers = vec![json!({}); MAX_NESTED_OBJECTS];
        let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "spec": {"containers": containers}});
        assert_eq!(
            normalize_object(&mut pod).expect("pod").type_errors,
            ["Pod holds more than 20000 objects"]
        );
    }

    #[test]
    fn type_errors_are_reported() {
        let mut deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment",
            "spec": {"replicas": "3", "template": {"spec": {"containers": {}}}, "paused": 1}});
        let violations = normalize_object(&mut deployment).expect("known kind");
        assert_eq!(
            violations.type_errors,
            [
                "json: cannot unmarshal number into Go struct field Deployment.spec.paused of type bool",
                "json: cannot unmarshal string into Go struct field Deployment.spec.replicas of type int32",
                "json: cannot unmarshal object into Go struct field Deployment.spec.template.spec.containers of \
                 type array",
            ]
        );
        assert_eq!(normalize_object(&mut json!({"apiVersion": "x/v1", "kind": "Y"})), None);
        assert_eq!(normalize_object(&mut json!(1)), None);
    }
}
