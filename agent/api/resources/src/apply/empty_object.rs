//! Builds the object that Go encodes for a kind whose fields are all unset: it contains the structs that are
//! not pointers, and lists without `omitempty`.

use serde_json::Value;

use crate::encoding::json::{JsonObject, str_at};
use crate::schema::{FieldPresence, StructuralSchema, ValueType, builtin};

/// Returns the empty object of the same kind as `object`; `{}` for kinds that are not built in.
pub fn empty_object_of_kind(object: &Value) -> Value {
    let message = builtin::find_kind(str_at(object, "/apiVersion"), str_at(object, "/kind"));
    message.map_or_else(JsonObject::new, |message| always_encoded_fields(&message.schema)).into()
}

fn always_encoded_fields(schema: &StructuralSchema) -> JsonObject {
    let mut object = JsonObject::new();
    for field in schema.fields().iter().filter(|field| field.presence == FieldPresence::Always) {
        let value = match field.schema.value_type {
            ValueType::Object if field.schema.message().is_some() => {
                always_encoded_fields(&field.schema).into()
            }
            ValueType::Array => Value::Array(Vec::new()),
            _ => continue,
        };
        object.insert(field.name.to_string(), value);
    }
    object
}
