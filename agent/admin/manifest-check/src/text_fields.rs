//! Lists the fields of an object of any kind.

use serde_json::Value;

#[derive(Debug)]
pub(crate) struct TextField {
    /// Such as `spec.containers.image`. The items of a list have the path of the list.
    pub(crate) path: String,
    /// Numbers, booleans and null are written as in JSON.
    pub(crate) text: String,
}

pub(crate) fn text_fields(value: &Value) -> Vec<TextField> {
    let mut fields = Vec::new();
    collect_fields("", value, &mut fields);
    fields
}

fn collect_fields(path: &str, value: &Value, fields: &mut Vec<TextField>) {
    match value {
        Value::Object(members) => {
            for (name, member) in members {
                collect_fields(&resources::join_field_path([path, name]), member, fields);
            }
        }
        Value::Array(items) => items.iter().for_each(|item| collect_fields(path, item, fields)),
        Value::String(text) => fields.push(TextField { path: path.to_owned(), text: text.clone() }),
        _ => fields.push(TextField { path: path.to_owned(), text: value.to_string() }),
    }
}
