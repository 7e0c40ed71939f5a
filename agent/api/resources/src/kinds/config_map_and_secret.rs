//! ConfigMap and Secret: defaults, validation and table columns.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::BASE_KIND;
use super::table_columns::{AGE_COLUMN, NAME_COLUMN, integer_column, string_column};
use crate::BuiltinKind;
use crate::describe::field_rule::FieldRule;
use crate::encoding::json::{JsonObject, bool_at, object_at, set_default, str_at};
use crate::validation::names;
use crate::validation::status_causes::{
    StatusCauses, forbidden_field, invalid_value, required_value, validate_text, value_too_long,
};

/// Maximum total size of the values of one object.
const MAX_DATA_BYTES: usize = 1024 * 1024;

pub const CONFIG_MAP: BuiltinKind = BuiltinKind {
    kind: "ConfigMap",
    plural: "configmaps",
    singular: "configmap",
    short_names: &["cm"],
    columns: &[NAME_COLUMN, integer_column("Data", |object, _| data_entry_count(object).into()), AGE_COLUMN],
    rules: &[
        FieldRule::METADATA,
        FieldRule::object(validate_config_map_data),
        FieldRule::object(|new, old, causes| {
            validate_immutable_data(new, old, &["data", "binaryData"], causes);
        }),
    ],
    ..BASE_KIND
};

pub const SECRET: BuiltinKind = BuiltinKind {
    kind: "Secret",
    plural: "secrets",
    singular: "secret",
    columns: &[
        NAME_COLUMN,
        string_column("Type", |object, _| str_at(object, "/type").into()),
        integer_column("Data", |object, _| data_entry_count(object).into()),
        AGE_COLUMN,
    ],
    selectable_fields: &[("type", "/type")],
    defaults: set_secret_defaults,
    rules: &[
        FieldRule::METADATA,
        FieldRule::value("data", |data, field, causes| {
            if validate_base64_data(data, field, causes) > MAX_DATA_BYTES {
                causes.push(value_too_long(field, MAX_DATA_BYTES));
            }
        }),
        FieldRule::immutable("type"),
        FieldRule::object(validate_secret_type),
        FieldRule::object(|new, old, causes| validate_immutable_data(new, old, &["data"], causes)),
    ],
    ..BASE_KIND
};

fn data_entry_count(object: &Value) -> usize {
    ["/data", "/binaryData"].iter().filter_map(|p| object_at(object, p)).map(JsonObject::len).sum()
}

/// Moves the values of `stringData`, which is write-only, to `data` and encodes them as base64.
fn set_secret_defaults(object: &mut Value) {
    let Some(secret) = object.as_object_mut() else { return };
    set_default(secret, "type", "Opaque");
    if let Some(Value::Object(string_data)) = secret.remove("stringData") {
        let Some(data) = crate::encoding::json::ensure_object(secret, "data") else { return };
        for (key, value) in string_data {
            if let Value::String(text) = value {
                data.insert(key, STANDARD.encode(text).into());
            }
        }
    }
}

fn validate_config_map_data(new: &Value, _: Option<&Value>, causes: &mut StatusCauses) {
    let mut size = 0;
    for (key, value) in object_at(new, "/data").into_iter().flatten() {
        let field = format!("data[{key}]");
        validate_text(key, &field, names::validate_config_map_key, causes);
        if object_at(new, "/binaryData").is_some_and(|binary| binary.contains_key(key)) {
            causes.push(invalid_value(&field, key.as_str(), "duplicate of key present in binaryData"));
        }
        match value.as_str() {
            Some(text) => size += text.len(),
            None => causes.push(invalid_value(field, value.clone(), "must be a string")),
        }
    }
    size += validate_base64_data(&new["binaryData"], "binaryData", causes);
    if size > MAX_DATA_BYTES {
        causes.push(value_too_long("", MAX_DATA_BYTES));
    }
}

fn required_secret_keys(kind: &str) -> &'static [&'static str] {
    match kind {
        "kubernetes.io/tls" => &["tls.crt", "tls.key"],
        "kubernetes.io/dockercfg" => &[".dockercfg"],
        "kubernetes.io/dockerconfigjson" => &[".dockerconfigjson"],
        "kubernetes.io/ssh-auth" => &["ssh-privatekey"],
        _ => &[],
    }
}

/// Validates the keys and annotations that some types of Secret require.
fn validate_secret_type(secret: &Value, _: Option<&Value>, causes: &mut StatusCauses) {
    let data = object_at(secret, "/data");
    let kind = str_at(secret, "/type");
    let missing_keys =
        required_secret_keys(kind).iter().filter(|key| data.is_none_or(|data| !data.contains_key(**key)));
    causes.extend(missing_keys.map(|key| required_value(format!("data[{key}]"), "")));
    match kind {
        "kubernetes.io/service-account-token" => {
            let pointer = "/metadata/annotations/kubernetes.io~1service-account.name";
            if str_at(secret, pointer).is_empty() {
                causes.push(required_value("metadata.annotations[kubernetes.io/service-account.name]", ""));
            }
        }
        "kubernetes.io/basic-auth" => {
            let keys = ["username", "password"];
            if !keys.iter().any(|key| data.is_some_and(|data| data.contains_key(*key))) {
                causes.extend(keys.map(|key| required_value(format!("data[{key}]"), "")));
            }
        }
        "kubernetes.io/dockercfg" | "kubernetes.io/dockerconfigjson" => {
            for key in required_secret_keys(kind) {
                let value = data.and_then(|data| data.get(*key)).and_then(Value::as_str);
                let bytes = value.and_then(|value| STANDARD.decode(value).ok());
                let parse_error = bytes.and_then(|bytes| serde_json::from_slice::<JsonObject>(&bytes).err());
                if let Some(error) = parse_error {
                    let message = error.to_string();
                    causes.push(invalid_value(
                        format!("data[{key}]"),
                        "<secret contents redacted>",
                        &message,
                    ));
                }
            }
        }
        _ => {}
    }
}

/// Validates base64 values and returns their decoded size in bytes. `name` is the field that holds them.
fn validate_base64_data(data: &Value, name: &str, causes: &mut StatusCauses) -> usize {
    let mut size = 0;
    for (key, value) in data.as_object().into_iter().flatten() {
        let field = format!("{name}[{key}]");
        validate_text(key, &field, names::validate_config_map_key, causes);
        match value.as_str().map(|text| STANDARD.decode(text)) {
            Some(Ok(bytes)) => size += bytes.len(),
            // The error message does not show the value, as it may be secret.
            _ if !value.is_null() => causes.push(invalid_value(field, "", "must be base64")),
            _ => {}
        }
    }
    size
}

/// If the old object is `immutable`, neither the field `immutable` nor the given `fields` can change.
fn validate_immutable_data(new: &Value, old: Option<&Value>, fields: &[&str], causes: &mut StatusCauses) {
    let Some(old) = old.filter(|old| bool_at(old, "/immutable")) else { return };
    if !bool_at(new, "/immutable") {
        causes.push(forbidden_field("immutable", "field is immutable when `immutable` is set"));
    }
    for field in fields {
        let pointer = format!("/{field}");
        if new.pointer(&pointer) != old.pointer(&pointer) {
            causes.push(forbidden_field(*field, "field is immutable when `immutable` is set"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn string_data_is_moved_to_data() {
        let mut secret = json!({"metadata": {"name": "s"}, "stringData": {"a": "hi"}, "data": {"b": "aGk="}});
        set_secret_defaults(&mut secret);
        assert_eq!(secret["data"], json!({"a": "aGk=", "b": "aGk="}));
        assert_eq!(secret["type"], "Opaque");
        assert!(secret.get("stringData").is_none());
        assert_eq!(SECRET.validate(&secret, None), []);
    }

    #[test]
    fn immutable_config_map_cannot_change() {
        let old = json!({"metadata": {"name": "c"}, "immutable": true, "data": {"a": "1"}});
        let mut new = old.clone();
        assert_eq!(CONFIG_MAP.validate(&new, Some(&old)), []);
        new["data"]["a"] = "2".into();
        new["immutable"] = false.into();
        let causes = CONFIG_MAP.validate(&new, Some(&old));
        let fields: Vec<&str> = causes.iter().map(|c| c.field.as_str()).collect();
        assert_eq!(fields, ["immutable", "data"]);
        assert_eq!(causes[0].message, "Forbidden: field is immutable when `immutable` is set");
    }

    #[test]
    fn secret_type_is_immutable_and_requires_keys() {
        let old = json!({"metadata": {"name": "s"}, "type": "Opaque"});
        let new = json!({"metadata": {"name": "s"}, "type": "kubernetes.io/tls", "data": {"tls.crt": "?"}});
        let causes = SECRET.validate(&new, Some(&old));
        let fields: Vec<&str> = causes.iter().map(|c| c.field.as_str()).collect();
        assert_eq!(fields, ["data[tls.crt]", "type", "data[tls.key]"]);
    }
}
