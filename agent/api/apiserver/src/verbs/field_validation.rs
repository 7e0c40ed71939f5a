//! Removes unknown fields from objects and reports them, as the parameter `fieldValidation` demands.

use resources::{KindDescriptor, StatusCause};
use serde_json::Value;

use crate::request::{FieldValidation, RequestContext};
use crate::status::{Result, Status};

/// Maximum number of bytes of an invalid patched object that an error message quotes.
const MAX_QUOTED_BYTES: usize = 4096;
/// The validation of a built-in kind collects a cause for each invalid item, which takes a hundred times the item's size.
/// The validation of custom resources stops after 100 causes, and the normalization limits the number of objects.
const MAX_SCALAR_ITEMS: usize = 20_000;

/// Why an object is refused because of its fields. Clients see this text.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct FieldError(String);

impl FieldError {
    /// Upstream converts the result of a strategic merge patch without its JSON decoder, and has other words for a
    /// map, list or struct of the wrong type. They come first, and the decoder's message follows, as it names the field.
    fn with_converter_message(self) -> Self {
        let types = self
            .0
            .strip_prefix("json: cannot unmarshal ")
            .and_then(|rest| Some((rest.split_once(' ')?.0, rest.rsplit_once(' ')?.1)));
        let Some((actual_type, expected_type)) = types else { return self };
        let target = match expected_type {
            "map" => "map from",
            "array" => "slice from",
            "object" => "struct from:",
            _ => return self,
        };
        Self(format!("cannot restore {target} {actual_type}: {}", self.0))
    }
}

/// Removes unknown fields of an object that a client sent, and reports them together with duplicate fields.
/// Fails if a field has the wrong type.
pub(crate) fn check_fields(
    context: &RequestContext,
    object: &mut Value,
    duplicates: Vec<String>,
) -> Result<()> {
    let kind = &context.target.kind;
    let result = remove_unknown_fields(kind, object)
        .and_then(|unknown| apply_field_validation(context, unknown.into_iter().chain(duplicates).collect()));
    result.map_err(|error| unreadable_object(kind, &error))
}

/// Returns the error for an object that does not have the fields of its kind.
pub(super) fn unreadable_object(kind: &KindDescriptor, error: &FieldError) -> Status {
    let (name, version) = (&kind.kind, &kind.version);
    Status::bad_request(format!("{name} in version {version:?} cannot be handled as a {name}: {error}"))
}

/// Same as `check_fields` for a patched object. `rebuild` patches it once more, to quote it in the error.
pub(super) fn check_patched_fields(
    context: &RequestContext,
    object: &mut Value,
    is_strategic_merge: bool,
    rebuild: impl FnOnce() -> Result<Value>,
) -> Result<()> {
    let result = remove_unknown_fields(&context.target.kind, object)
        .and_then(|unknown| apply_field_validation(context, unknown));
    result.or_else(|error| {
        let error = if is_strategic_merge { error.with_converter_message() } else { error };
        let object_text = rebuild()?.to_string();
        let quoted_text = resources::truncate_str(&object_text, MAX_QUOTED_BYTES);
        let message = format!("Invalid value: {quoted_text:?}: {error}");
        let cause = StatusCause { reason: "FieldValueInvalid", message, field: "patch".to_owned() };
        Err(Status::invalid_for_kind("", "", "", &[cause]))
    })
}

/// Reports unknown or duplicate fields of a patch.
pub(crate) fn report_unknown_fields(context: &RequestContext, messages: Vec<String>) -> Result<()> {
    apply_field_validation(context, messages).map_err(|error| Status::bad_request(error.0))
}

/// Removes unknown fields, and returns a message for each.
pub(super) fn remove_unknown_fields(
    kind: &KindDescriptor,
    object: &mut Value,
) -> std::result::Result<Vec<String>, FieldError> {
    let findings = kind.normalize(object);
    // The schemas of large operators have tens of thousands of items in `required` and `enum`.
    let has_item_limit = kind.custom_version().is_none() && kind.kind != "CustomResourceDefinition";
    if has_item_limit && count_scalar_items(object) > MAX_SCALAR_ITEMS {
        return Err(FieldError(format!("its lists have more than {MAX_SCALAR_ITEMS} strings and numbers")));
    }
    match findings.type_errors.into_iter().next() {
        Some(message) => Err(FieldError(message)),
        None => Ok(findings.unknown_fields.iter().map(|f| format!("unknown field {f:?}")).collect()),
    }
}

fn count_scalar_items(value: &Value) -> usize {
    let count_item =
        |item: &Value| if item.is_object() || item.is_array() { count_scalar_items(item) } else { 1 };
    match value {
        Value::Array(items) => items.iter().map(count_item).sum(),
        Value::Object(fields) => fields.values().map(count_scalar_items).sum(),
        _ => 0,
    }
}

fn apply_field_validation(
    context: &RequestContext,
    messages: Vec<String>,
) -> std::result::Result<(), FieldError> {
    match context.field_validation {
        FieldValidation::Strict if !messages.is_empty() => {
            Err(FieldError(format!("strict decoding error: {}", messages.join(", "))))
        }
        FieldValidation::Warn => {
            context.add_warnings(messages);
            Ok(())
        }
        _ => Ok(()),
    }
}
