//! The schema of objects: their fields, the types of the fields, and how the fields are merged.
//!
//! Built-in kinds and CustomResourceDefinitions have the same schema type. Pruning, defaults, patches,
//! server-side apply, CEL, OpenAPI and the protobuf encoding follow it. The OpenAPI schema of a custom kind
//! is taken from the JSON of its definition instead, because only that has descriptions.

pub(crate) mod builtin;
mod constraints;
mod go_regex;
pub mod openapi;
mod structural_reader;

pub(crate) use constraints::{NumberBound, SchemaComposition, SchemaPattern, ValueConstraints};

use builtin::MessageSchema;
use serde_json::Value;
use std::borrow::Cow;

/// Compiles a regular expression in the syntax of Go, with limits on its size.
pub fn compile_go_regex(text: &str) -> Result<regex::Regex, regex::Error> {
    SchemaPattern::compile_regex(text)
}

/// The type of a value. The first seven are those of JSON Schema.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ValueType {
    /// No type is declared: any JSON value.
    #[default]
    Any,
    Object,
    Array,
    String,
    /// A whole number of a custom resource.
    Integer,
    Number,
    Boolean,
    // The types below only occur in built-in kinds.
    Int32,
    Int64,
    /// Base64.
    Bytes,
    /// An RFC 3339 time with seconds.
    Time,
    /// An RFC 3339 time with microseconds.
    MicroTime,
    Quantity,
    /// A list of strings that is a message of its own in protobuf.
    StringList,
    /// The value of one of the declared fields. In protobuf, it is a message with that field.
    OneOf,
}

impl ValueType {
    /// The types that the schema in a CustomResourceDefinition can have.
    pub const JSON_TYPES: [&'static str; 6] = ["array", "boolean", "integer", "number", "object", "string"];

    /// Returns the type with a name from [`Self::JSON_TYPES`].
    pub fn from_json_type(name: &str) -> Option<Self> {
        Some(match name {
            "object" => Self::Object,
            "array" => Self::Array,
            "string" => Self::String,
            "integer" => Self::Integer,
            "number" => Self::Number,
            "boolean" => Self::Boolean,
            _ => return None,
        })
    }

    /// Returns the name in JSON Schema. It is empty if the type has none.
    pub fn json_type(self) -> &'static str {
        match self {
            Self::Object => "object",
            Self::Array | Self::StringList => "array",
            Self::String | Self::Bytes | Self::Time | Self::MicroTime => "string",
            Self::Integer | Self::Int32 | Self::Int64 => "integer",
            Self::Number => "number",
            Self::Boolean => "boolean",
            Self::Any | Self::Quantity | Self::OneOf => "",
        }
    }
}

/// How server-side apply merges a value (upstream's `+listType` and `+mapType`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum MergeStrategy {
    /// Lists are replaced, and objects are merged unless their message is atomic.
    #[default]
    Unmarked,
    /// The value is replaced as a whole.
    Atomic,
    /// The object is merged field by field, although its message is atomic.
    Granular,
    /// The list holds distinct values and is merged value by value.
    Set,
    /// The list holds objects that these fields identify. Objects with the same key are merged.
    Map(Box<[Cow<'static, str>]>),
}

/// How a strategic merge patch changes a field (upstream's `+patchStrategy`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PatchMarker {
    /// `merge`, `replace`, `retainKeys` or `merge,retainKeys`.
    pub strategy: &'static str,
    /// The field that identifies the items of a merged list. Without it, the list holds distinct values.
    pub merge_key: Option<&'static str>,
}

/// What a zero value (0, false or an empty string) of a field means. It depends on how upstream's Go type
/// declares the field.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum FieldPresence {
    /// A pointer in Go: zero is a value like any other. Lists and maps that are omitted when empty belong
    /// here too.
    #[default]
    Explicit,
    /// A Go value with `omitempty`: zero means that the field is not set.
    OmitZero,
    /// A Go value without `omitempty`: upstream always writes the field.
    Always,
}

/// What fields that are not declared can contain.
#[derive(Clone, Debug)]
pub(crate) enum AdditionalProperties {
    /// `true`: any value is allowed. Nested objects lose all their fields, because none are declared.
    Any,
    /// `false`: an object with such a field is invalid.
    Forbidden,
    /// Values of this schema. The object is a map if it declares no fields.
    Schema(Box<StructuralSchema>),
}

/// A declared field of an object.
#[derive(Clone, Debug)]
pub(crate) struct SchemaField {
    pub name: Cow<'static, str>,
    pub schema: StructuralSchema,
    pub presence: FieldPresence,
    /// The tag in protobuf, or 0 if the field is only in JSON.
    pub tag: u8,
    /// The tags of the messages that enclose the field in protobuf but not in JSON, from the outermost to the
    /// innermost. Unused entries are 0.
    pub enclosing_tags: [u8; 2],
}

impl SchemaField {
    pub fn new(name: impl Into<Cow<'static, str>>, schema: StructuralSchema) -> Self {
        Self { name: name.into(), schema, presence: FieldPresence::Explicit, tag: 0, enclosing_tags: [0; 2] }
    }

    /// Returns the value that upstream has in this field if an object has `value`. A field that Go always writes is
    /// never absent or null there, although Bramble does not store its zero value.
    pub fn value_or_zero<'v>(&self, value: Option<&'v Value>) -> Option<Cow<'v, Value>> {
        match value {
            None | Some(Value::Null) if self.presence == FieldPresence::Always => {
                Some(Cow::Owned(self.schema.zero_value()))
            }
            value => value.map(Cow::Borrowed),
        }
    }

    /// Whether this value means that the field is not set.
    pub fn is_unset(&self, value: &Value) -> bool {
        self.presence == FieldPresence::OmitZero
            && match value {
                Value::String(text) => text.is_empty(),
                Value::Number(number) => number.as_f64() == Some(0.0),
                Value::Bool(flag) => !flag,
                _ => false,
            }
    }
}

/// The schema of a value. As upstream's structural schemas, it has a type for each field that is kept.
#[derive(Clone, Debug, Default)]
pub struct StructuralSchema {
    pub(crate) value_type: ValueType,
    pub(crate) is_int_or_string: bool,
    pub(crate) nullable: bool,
    /// The object is a complete one, with `apiVersion`, `kind` and `metadata`, inside a custom resource.
    pub(crate) is_embedded_resource: bool,
    pub(crate) preserves_unknown_fields: bool,
    /// The message that declares the fields of an object in a built-in kind. Messages can be recursive.
    message: Option<builtin::MessageId>,
    /// The fields that no message declares, sorted by name.
    properties: Box<[SchemaField]>,
    pub(crate) additional_properties: Option<AdditionalProperties>,
    pub(crate) items: Option<Box<StructuralSchema>>,
    pub(crate) merge_strategy: MergeStrategy,
    pub(crate) patch_marker: Option<Box<PatchMarker>>,
    pub(crate) default: Option<Box<Value>>,
    pub(crate) constraints: Option<Box<ValueConstraints>>,
    pub(crate) composition: Option<Box<SchemaComposition>>,
}

impl StructuralSchema {
    pub(crate) fn of_type(value_type: ValueType) -> Self {
        Self { value_type, ..Self::default() }
    }

    /// Returns the schema of an object with these fields.
    pub(crate) fn of_fields(mut fields: Vec<SchemaField>) -> Self {
        fields.sort_by(|a, b| a.name.cmp(&b.name));
        Self { properties: fields.into(), ..Self::of_type(ValueType::Object) }
    }

    /// Returns the schema of the objects that this message describes.
    pub(crate) fn of_message(message: &MessageSchema) -> Self {
        Self { message: message.schema.message, ..Self::of_type(ValueType::Object) }
    }

    /// Adds `apiVersion`, `kind` and `metadata` to the schema of a custom kind. A declared `metadata` is replaced:
    /// it can only restrict the name, but objects have all fields of the metadata.
    pub(crate) fn with_object_meta(mut self) -> Self {
        let mut fields = std::mem::take(&mut self.properties).into_vec();
        fields.retain(|field| field.name != "metadata");
        for name in ["apiVersion", "kind", "metadata"] {
            if fields.iter().all(|field| field.name != name) {
                fields.extend(builtin::object_meta_field(name).cloned());
            }
        }
        Self { properties: Self::of_fields(fields).properties, ..self }
    }

    /// Returns the declared fields of an object, sorted by name.
    pub(crate) fn fields(&self) -> &[SchemaField] {
        match self.message() {
            Some(message) => &message.schema.properties,
            None => &self.properties,
        }
    }

    /// Returns the protobuf message of the value, if it is an object in a built-in kind.
    pub(crate) fn message(&self) -> Option<&'static MessageSchema> {
        self.message.map(builtin::message)
    }

    pub(crate) fn field(&self, name: &str) -> Option<&SchemaField> {
        let fields = self.fields();
        let index = fields.binary_search_by(|field| field.name.as_ref().cmp(name)).ok()?;
        fields.get(index)
    }

    /// Returns the schema of a declared field.
    pub(crate) fn property(&self, name: &str) -> Option<&Self> {
        self.field(name).map(|field| &field.schema)
    }

    /// Returns the schema of fields that are not declared.
    pub(crate) fn additional_schema(&self) -> Option<&Self> {
        match &self.additional_properties {
            Some(AdditionalProperties::Schema(schema)) => Some(schema),
            _ => None,
        }
    }

    /// Returns the schema of a field, whether it is declared or not. `None` if it has none.
    pub(crate) fn field_schema(&self, name: &str) -> Option<&Self> {
        self.property(name).or_else(|| self.additional_schema())
    }

    /// Returns the zero value of the type, or null if it has none.
    pub(crate) fn zero_value(&self) -> Value {
        match self.value_type {
            ValueType::String | ValueType::Bytes => "".into(),
            ValueType::Boolean => false.into(),
            ValueType::Int32 | ValueType::Int64 | ValueType::Integer | ValueType::Number => 0.into(),
            ValueType::Any if self.is_int_or_string => 0.into(),
            ValueType::Quantity => "0".into(),
            ValueType::StringList | ValueType::Array => Value::Array(Vec::new()),
            ValueType::Object => Value::Object(serde_json::Map::new()),
            ValueType::Time | ValueType::MicroTime | ValueType::Any | ValueType::OneOf => Value::Null,
        }
    }

    /// Whether two values differ at most in zero values that Go always writes.
    pub(crate) fn is_same_value(&self, a: &Value, b: &Value) -> bool {
        match (a, b, &self.items) {
            _ if a == b => true,
            (Value::Array(a), Value::Array(b), Some(items)) => {
                a.len() == b.len() && a.iter().zip(b).all(|(a, b)| items.is_same_value(a, b))
            }
            (Value::Object(_), Value::Object(_), _) if self.message.is_some() => {
                self.fields().iter().all(|field| {
                    match [a, b].map(|object| field.value_or_zero(object.get(&*field.name))) {
                        [Some(a), Some(b)] => field.schema.is_same_value(&a, &b),
                        [a, b] => a == b,
                    }
                })
            }
            _ => false,
        }
    }

    /// Whether server-side apply replaces the value as a whole because it or its message is marked so.
    pub(crate) fn is_marked_atomic(&self) -> bool {
        match self.merge_strategy {
            MergeStrategy::Atomic => true,
            MergeStrategy::Granular => false,
            _ => self.message().is_some_and(|message| message.schema.merge_strategy == MergeStrategy::Atomic),
        }
    }

    /// Sets missing fields to their defaults, after removing nulls that the schema does not allow.
    pub(crate) fn apply_defaults(&self, value: &mut Value) {
        match value {
            Value::Object(fields) => {
                fields.retain(|name, value| {
                    !value.is_null() || self.field_schema(name).is_none_or(|s| s.nullable)
                });
                for field in self.fields() {
                    let default = field.schema.default.as_deref();
                    if let Some(default) = default.filter(|_| !fields.contains_key(field.name.as_ref())) {
                        fields.insert(field.name.to_string(), default.clone());
                    }
                }
                for (name, value) in fields.iter_mut() {
                    if let Some(schema) = self.field_schema(name) {
                        schema.apply_defaults(value);
                    }
                }
            }
            Value::Array(values) => {
                if let Some(schema) = &self.items {
                    values.iter_mut().for_each(|value| schema.apply_defaults(value));
                }
            }
            _ => {}
        }
    }
}
