//! Builds a [`StatusCause`] for each validation error, with the wording of upstream's `field.Error`.

use std::fmt::Display;

use serde_json::Value;

use crate::validation::names::{NameValidator, validate_port_number};

/// A validation error, as a cause in a `Status` response with code 422 (`Invalid`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StatusCause {
    /// Upstream's reason, such as `FieldValueRequired`, `FieldValueInvalid` or `FieldValueForbidden`.
    pub reason: &'static str,
    /// For example `Required value` or `Invalid value: "x": must be a number`.
    pub message: String,
    /// The path of the field, such as `spec.containers[0].image`.
    pub field: String,
}

pub type StatusCauses = Vec<StatusCause>;

/// Validates an object, and on update ignores errors that the old object already has. So an object that was
/// created under looser rules can still be updated.
pub fn validate_with_ratcheting(
    new: &Value,
    old: Option<&Value>,
    validate: impl Fn(&Value, Option<&Value>) -> StatusCauses,
) -> StatusCauses {
    let mut causes = validate(new, old);
    if let Some(old) = old.filter(|_| !causes.is_empty()) {
        let old_causes = validate(old, None);
        causes.retain(|cause| !old_causes.contains(cause));
    }
    causes
}

/// Joins field names and indices such as `[0]` into a path, as error messages show it:
/// `spec.containers[0].image`.
pub fn join_field_path<S: AsRef<str>>(segments: impl IntoIterator<Item = S>) -> String {
    let mut path = String::new();
    segments.into_iter().for_each(|segment| push_path_segment(&mut path, segment.as_ref()));
    path
}

/// Appends a field name or an index such as `[0]` to the path of a field.
pub(crate) fn push_path_segment(path: &mut String, segment: &str) {
    if !path.is_empty() && !segment.starts_with('[') {
        path.push('.');
    }
    path.push_str(segment);
}

/// Returns the start of a text, at most `max_bytes` long. It ends at a character boundary.
pub fn truncate_str(text: &str, max_bytes: usize) -> &str {
    let mut end = text.len().min(max_bytes);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}

/// Formats an invalid value as upstream does: strings are quoted, and long values are truncated.
fn format_bad_value(value: &Value) -> String {
    if let Value::String(text) = value {
        return format!("{text:?}");
    }
    let text = value.to_string();
    let beginning = truncate_str(&text, 1024);
    if beginning.len() < text.len() { format!("{beginning}...") } else { text }
}

/// Adds a cause for each violation of the rule by a text.
pub fn validate_text(text: &str, field: &str, rule: NameValidator, causes: &mut StatusCauses) {
    causes.extend(rule(text).iter().map(|message| invalid_value(field, text, message)));
}

/// Adds a cause if a text is missing or breaks the rule.
pub fn validate_required_text(text: &str, field: &str, rule: NameValidator, causes: &mut StatusCauses) {
    if text.is_empty() {
        causes.push(required_value(field, ""));
    } else {
        validate_text(text, field, rule, causes);
    }
}

/// Adds a cause if a text is missing or not one of `allowed`.
pub fn validate_enum(text: &str, field: impl Into<String>, allowed: &[&str], causes: &mut StatusCauses) {
    if text.is_empty() {
        causes.push(required_value(field, ""));
    } else if !allowed.contains(&text) {
        causes.push(unsupported_value(field, text, allowed));
    }
}

/// Adds a cause if a number is not a valid port.
pub fn validate_port(number: i64, field: &str, causes: &mut StatusCauses) {
    causes.extend(validate_port_number(number).iter().map(|message| invalid_value(field, number, message)));
}

/// Builds the cause `Required value: detail`. The detail may be empty.
pub fn required_value(field: impl Into<String>, detail: &str) -> StatusCause {
    let message =
        if detail.is_empty() { "Required value".to_owned() } else { format!("Required value: {detail}") };
    StatusCause { reason: "FieldValueRequired", message, field: field.into() }
}

/// Builds the cause `Invalid value: "x": detail`.
pub fn invalid_value(field: impl Into<String>, value: impl Into<Value>, detail: &str) -> StatusCause {
    StatusCause {
        reason: "FieldValueInvalid",
        message: format!("Invalid value: {}: {detail}", format_bad_value(&value.into())),
        field: field.into(),
    }
}

/// Builds the cause `Invalid value: detail`, for values that are too long to show.
pub fn invalid_long_value(field: impl Into<String>, detail: &str) -> StatusCause {
    StatusCause {
        reason: "FieldValueInvalid",
        message: format!("Invalid value: {detail}"),
        field: field.into(),
    }
}

/// Builds the cause `Unsupported value: "x": supported values: "a", "b"`.
pub fn unsupported_value(
    field: impl Into<String>,
    value: impl Into<Value>,
    supported: &[&str],
) -> StatusCause {
    let list: Vec<String> = supported.iter().map(|s| format!("{s:?}")).collect();
    StatusCause {
        reason: "FieldValueNotSupported",
        message: format!(
            "Unsupported value: {}: supported values: {}",
            format_bad_value(&value.into()),
            list.join(", ")
        ),
        field: field.into(),
    }
}

/// Builds the cause `Forbidden: detail`.
pub fn forbidden_field(field: impl Into<String>, detail: &str) -> StatusCause {
    StatusCause {
        reason: "FieldValueForbidden",
        message: format!("Forbidden: {detail}"),
        field: field.into(),
    }
}

/// Builds the cause `Duplicate value: "x"`.
pub fn duplicate_value(field: impl Into<String>, value: impl Into<Value>) -> StatusCause {
    StatusCause {
        reason: "FieldValueDuplicate",
        message: format!("Duplicate value: {}", format_bad_value(&value.into())),
        field: field.into(),
    }
}

/// Builds the cause `Not found: "x"`, for a value that refers to something that does not exist.
pub fn value_not_found(field: impl Into<String>, value: impl Into<Value>) -> StatusCause {
    StatusCause {
        reason: "FieldValueNotFound",
        message: format!("Not found: {}", format_bad_value(&value.into())),
        field: field.into(),
    }
}

/// Builds the cause `Too long: may not be more than N bytes`.
pub fn value_too_long(field: impl Into<String>, limit: usize) -> StatusCause {
    StatusCause {
        reason: "FieldValueTooLong",
        message: format!("Too long: may not be more than {limit} bytes"),
        field: field.into(),
    }
}

/// Builds the cause `Too many: 5: must have at most 3 items`.
pub fn too_many_items(
    field: impl Into<String>,
    actual: impl Display,
    max_items: impl Display,
) -> StatusCause {
    let max_items = max_items.to_string();
    let items = if max_items == "1" { "item" } else { "items" };
    StatusCause {
        reason: "FieldValueTooMany",
        message: format!("Too many: {actual}: must have at most {max_items} {items}"),
        field: field.into(),
    }
}
