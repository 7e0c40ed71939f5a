//! How server-side apply merges the values of a schema.

use std::borrow::Cow;

use serde_json::Value;

use crate::schema::{
    AdditionalProperties, FieldPresence, MergeStrategy, SchemaField, StructuralSchema, ValueType, builtin,
};

/// How server-side apply merges a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MergeType {
    /// A scalar, or a list or object that is only replaced as a whole.
    Atomic,
    /// Without a schema: objects are merged field by field, everything else is atomic.
    Untyped,
    /// An object with declared fields.
    Struct,
    /// An object with arbitrary keys whose values are all of one type.
    Map,
    /// A list of distinct scalars.
    Set,
    /// A list of objects that are identified by some of their fields.
    ListMap,
}

/// The schema of a value, by which server-side apply merges it.
#[derive(Clone, Copy, Debug)]
pub struct MergeSchema<'a> {
    /// `None` allows any value.
    schema: Option<&'a StructuralSchema>,
    /// The value is a complete custom resource. Its schema need not declare `apiVersion`, `kind` and
    /// `metadata`.
    is_resource: bool,
}

impl MergeSchema<'static> {
    /// The schema of a built-in kind; `None` if the kind is not in the protobuf table.
    pub fn for_built_in_kind(api_version: &str, kind: &str) -> Option<Self> {
        builtin::find_kind(api_version, kind).map(|message| Self::for_value(&message.schema))
    }
}

impl<'a> MergeSchema<'a> {
    /// A schema that allows any value.
    pub fn untyped() -> Self {
        Self { schema: None, is_resource: false }
    }

    pub(crate) fn for_custom_resource(schema: &'a StructuralSchema) -> Self {
        Self { schema: Some(schema), is_resource: true }
    }

    fn for_value(schema: &'a StructuralSchema) -> Self {
        Self { schema: Some(schema), is_resource: schema.is_embedded_resource }
    }

    pub(super) fn merge_type(self) -> MergeType {
        let Some(schema) = self.schema else { return MergeType::Untyped };
        match (schema.value_type, &schema.merge_strategy) {
            (ValueType::Object, _) if schema.is_marked_atomic() => MergeType::Atomic,
            (ValueType::Object, _)
                if !self.is_resource
                    && schema.fields().is_empty()
                    && schema.additional_schema().is_some() =>
            {
                MergeType::Map
            }
            (ValueType::Object, _) => MergeType::Struct,
            (ValueType::Array, MergeStrategy::Set) => MergeType::Set,
            (ValueType::Array, MergeStrategy::Map(_)) => MergeType::ListMap,
            (ValueType::Any, _) if schema.preserves_unknown_fields => MergeType::Untyped,
            _ => MergeType::Atomic,
        }
    }

    /// Returns the schema of a field that the object declares.
    fn declared_field(self, name: &str) -> Option<Self> {
        let schema = self.schema.filter(|_| self.merge_type() == MergeType::Struct)?;
        let common_field = if self.is_resource { builtin::object_meta_field(name) } else { None };
        common_field.map(|field| &field.schema).or_else(|| schema.property(name)).map(Self::for_value)
    }

    /// The schema of an object's field; `None` if the field is not allowed.
    pub(super) fn field_schema(self, name: &str) -> Option<Self> {
        let schema = self.schema;
        match self.merge_type() {
            MergeType::Struct => self.declared_field(name).or_else(|| {
                let allows_unknown = schema.is_some_and(|schema| {
                    schema.preserves_unknown_fields
                        || matches!(schema.additional_properties, Some(AdditionalProperties::Any))
                });
                allows_unknown.then(MergeSchema::untyped)
            }),
            MergeType::Map => schema?.additional_schema().map(Self::for_value),
            MergeType::Untyped => Some(self),
            _ => None,
        }
    }

    /// Whether the schema declares this field, as opposed to a key of a map or an unknown field.
    pub(super) fn declares_field(self, name: &str) -> bool {
        self.declared_field(name).is_some()
    }

    /// Returns the fields of a struct that Go writes even if they are not set.
    pub(super) fn always_written_fields(self) -> impl Iterator<Item = &'a SchemaField> {
        let schema = self.schema.filter(|_| self.merge_type() == MergeType::Struct);
        let fields = schema.map(StructuralSchema::fields).unwrap_or_default();
        fields.iter().filter(|field| field.presence == FieldPresence::Always)
    }

    /// Whether two values differ at most in zero values that Go always writes.
    pub(super) fn is_same_value(self, a: &Value, b: &Value) -> bool {
        self.schema.map_or_else(|| a == b, |schema| schema.is_same_value(a, b))
    }

    /// Returns the schema of a list's items.
    pub(super) fn item_schema(self) -> Self {
        match self.schema.and_then(|schema| schema.items.as_deref()) {
            Some(items) if self.merge_type() == MergeType::ListMap => Self::for_value(items),
            _ => self,
        }
    }

    /// Whether this value of a field in a list's item is a zero that Go omits. Custom resources keep their zeros.
    pub(super) fn is_unset_item_field(self, name: &str, value: &Value) -> bool {
        let items = self.schema.and_then(|schema| schema.items.as_deref());
        items.is_some_and(|items| {
            items.fields().iter().any(|field| field.name == name && field.is_unset(value))
        })
    }

    /// Returns the fields that identify the items of a list, each with the value that it has in items that do
    /// not set it.
    pub(super) fn list_keys(self) -> impl Iterator<Item = (&'a str, Option<Cow<'a, Value>>)> {
        let keys = match self.schema.map(|schema| &schema.merge_strategy) {
            Some(MergeStrategy::Map(keys)) => &**keys,
            _ => &[],
        };
        let items = self.schema.and_then(|schema| schema.items.as_deref());
        keys.iter().map(move |key| {
            let field = items.and_then(|items| items.field(key));
            (key.as_ref(), field.and_then(|field| field.value_or_zero(field.schema.default.as_deref())))
        })
    }
}
