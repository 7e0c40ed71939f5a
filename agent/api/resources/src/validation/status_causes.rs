//! Builds a [`StatusCause`] for each validation error, with the wording of upstream's `field.Error`.

use std::collections::{HashMap, HashSet};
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
        let mut old_causes = validate(old, None);
        remove_matched_causes(&mut causes, &mut old_causes, str::to_owned);
        // An invalid item of a list moves if other items are added or removed.
        remove_matched_causes(&mut causes, &mut old_causes, without_indices);
    }
    causes
}

/// Removes each pair of causes with the same message and path from both lists. An old error therefore excuses
/// only one new error.
fn remove_matched_causes(causes: &mut StatusCauses, old_causes: &mut StatusCauses, path: fn(&str) -> String) {
    let mut unmatched: HashMap<_, StatusCauses> = HashMap::new();
    for cause in old_causes.drain(..) {
        unmatched.entry((path(&cause.field), cause.message.clone())).or_default().push(cause);
    }
    causes.retain(|cause| {
        unmatched.get_mut(&(path(&cause.field), cause.message.clone())).and_then(Vec::pop).is_none()
    });
    old_causes.extend(unmatched.into_values().flatten());
}

/// Removes the errors of a new object that the template in its stored owner has too, such as those of a pod that
/// its ReplicaSet has. The owner was accepted under looser rules, and must not lose its pods.
pub fn remove_inherited_causes(causes: &mut StatusCauses, owner_causes: &[StatusCause]) {
    let mut template_fields = HashSet::new();
    for cause in owner_causes {
        let path = without_indices(&cause.field);
        // A CronJob has a template within a template, so one error can match at several depths.
        for (start, name) in path.match_indices("template.").chain(path.match_indices("Template.")) {
            template_fields.insert((path[start + name.len()..].to_owned(), &cause.message));
        }
    }
    causes.retain(|cause| {
        let path = without_indices(&cause.field);
        // The owner's paths are relative to its template. The same field begins with `spec.template.` in a ReplicaSet, and
        // can begin with `metadata.` in a pod.
        let paths = ["", "spec.template.", "metadata."].map(|prefix| path.strip_prefix(prefix));
        !paths.into_iter().flatten().any(|path| template_fields.contains(&(path.to_owned(), &cause.message)))
    });
}

/// Turns `ports[2].name` into `ports[].name`.
fn without_indices(path: &str) -> String {
    let without_index = |part| match str::trim_start_matches(part, |c: char| c.is_ascii_digit()) {
        rest if rest.starts_with(']') => rest,
        _ => part,
    };
    path.split_inclusive('[').map(without_index).collect()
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

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn causes_at(fields: &Value) -> StatusCauses {
        let fields = fields.as_array().into_iter().flatten().filter_map(Value::as_str);
        fields.map(|field| required_value(field, "")).collect()
    }

    #[test]
    fn update_is_refused_only_for_additional_errors() {
        for (old, new, expected) in [
            (json!(["a[0].b"]), json!(["a[0].b"]), json!([])),
            (json!(["a[9].b[1]"]), json!(["a[10].b[0]"]), json!([])),
            (json!(["a[1].b"]), json!(["a[0].b", "a[1].b"]), json!(["a[0].b"])),
            (json!(["a[0].b"]), json!(["a[0].c"]), json!(["a[0].c"])),
            (json!(["data[1a]"]), json!(["data[2a]"]), json!(["data[2a]"])),
        ] {
            let causes = validate_with_ratcheting(&new, Some(&old), |fields, _| causes_at(fields));
            assert_eq!(causes, causes_at(&expected), "{old} {new}");
        }
    }

    #[test]
    fn only_errors_in_templates_are_inherited() {
        for (owner_field, field, is_inherited) in [
            ("spec.template.spec.containers[0].name", "spec.containers[1].name", true),
            ("spec.template.spec.hostname", "spec.template.spec.hostname", true),
            ("spec.jobTemplate.spec.parallelism", "spec.parallelism", true),
            ("spec.jobTemplate.spec.template.spec.hostname", "spec.template.spec.hostname", true),
            ("spec.template.annotations", "metadata.annotations", true),
            ("spec.volumes[0].ephemeral.volumeClaimTemplate.spec.volumeMode", "spec.volumeMode", true),
            ("spec.template.spec.hostname", "spec.subdomain", false),
            ("spec.template.spec.containers[0].name", "metadata.name", false),
            ("spec.selector", "spec.selector", false),
        ] {
            let mut causes = vec![required_value(field, "")];
            remove_inherited_causes(&mut causes, &[invalid_value(owner_field, 1, "another error")]);
            assert_eq!(causes.len(), 1);
            remove_inherited_causes(&mut causes, &[required_value(owner_field, "")]);
            assert_eq!(causes.is_empty(), is_inherited, "{owner_field} {field}");
        }
    }
}
