//! Table columns and cell values that several kinds share.

use serde_json::Value;

use crate::encoding::json::{array_at, int_at, object_at, str_at, value_at};
use crate::values::time;
use crate::{CellContext, TableColumn};

pub const NAME_COLUMN: TableColumn = TableColumn {
    name: "Name",
    value_type: "string",
    format: "name",
    priority: 0,
    cell: |object, _| str_at(object, "/metadata/name").into(),
};

pub const AGE_COLUMN: TableColumn =
    string_column("Age", |object, context| object_age(object, context).into());

/// The container names in the pod template. Only `-o wide` shows them.
pub const CONTAINERS_COLUMN: TableColumn =
    wide_column("Containers", |object, _| container_fields_cell(object, "/spec/template", "/name"));

/// The container images in the pod template. Only `-o wide` shows them.
pub const IMAGES_COLUMN: TableColumn =
    wide_column("Images", |object, _| container_fields_cell(object, "/spec/template", "/image"));

/// The `LabelSelector` in `spec.selector`. Only `-o wide` shows it.
pub const SELECTOR_COLUMN: TableColumn =
    wide_column("Selector", |object, _| label_selector_cell(object, "/spec/selector"));

pub const DESIRED_COLUMN: TableColumn =
    integer_column("Desired", |object, _| number_cell(object, "/spec/replicas"));

pub const CURRENT_COLUMN: TableColumn =
    integer_column("Current", |object, _| number_cell(object, "/status/replicas"));

pub const READY_COLUMN: TableColumn =
    integer_column("Ready", |object, _| number_cell(object, "/status/readyReplicas"));

pub const fn string_column(name: &'static str, cell: fn(&Value, &CellContext) -> Value) -> TableColumn {
    TableColumn { name, value_type: "string", format: "", priority: 0, cell }
}

/// A text column that only `-o wide` shows.
pub const fn wide_column(name: &'static str, cell: fn(&Value, &CellContext) -> Value) -> TableColumn {
    TableColumn { name, value_type: "string", format: "", priority: 1, cell }
}

pub const fn boolean_column(name: &'static str, cell: fn(&Value, &CellContext) -> Value) -> TableColumn {
    TableColumn { name, value_type: "boolean", format: "", priority: 0, cell }
}

/// The creation time as a timestamp, not as an age.
pub const CREATED_AT_COLUMN: TableColumn =
    string_column("Created At", |object, _| text_cell(object, "/metadata/creationTimestamp"));

pub const fn integer_column(name: &'static str, cell: fn(&Value, &CellContext) -> Value) -> TableColumn {
    TableColumn { name, value_type: "integer", format: "", priority: 0, cell }
}

pub fn object_age(object: &Value, context: &CellContext) -> String {
    time::format_age(str_at(object, "/metadata/creationTimestamp"), context.now)
}

/// The string at a JSON pointer, or an empty string.
pub fn text_cell(object: &Value, pointer: &str) -> Value {
    str_at(object, pointer).into()
}

/// The access modes of a volume in kubectl's short form, for example `RWO,ROX`.
pub fn access_modes_cell(object: &Value, pointer: &str) -> Value {
    let short_name = |mode: &Value| match mode.as_str() {
        Some("ReadWriteOnce") => "RWO",
        Some("ReadOnlyMany") => "ROX",
        Some("ReadWriteMany") => "RWX",
        Some("ReadWriteOncePod") => "RWOP",
        _ => "",
    };
    let modes: Vec<&str> =
        array_at(object, pointer).iter().map(short_name).filter(|mode| !mode.is_empty()).collect();
    modes.join(",").into()
}

/// The integer at a JSON pointer, or 0.
pub fn number_cell(object: &Value, pointer: &str) -> Value {
    int_at(object, pointer).unwrap_or(0).into()
}

/// The text, or `<none>` if it is empty.
pub fn text_or_none(value: &str) -> Value {
    if value.is_empty() { "<none>".into() } else { value.into() }
}

/// The labels at a JSON pointer as `a=b,c=d`, or `<none>`.
pub fn labels_cell(object: &Value, pointer: &str) -> Value {
    let pairs = object_at(object, pointer).into_iter().flatten();
    let pairs: Vec<String> = pairs.map(|(k, v)| format!("{k}={}", v.as_str().unwrap_or_default())).collect();
    text_or_none(&pairs.join(","))
}

/// The `LabelSelector` at a JSON pointer as kubectl prints it, or `<none>`.
pub fn label_selector_cell(object: &Value, pointer: &str) -> Value {
    let selector = object.pointer(pointer).cloned().unwrap_or_default();
    match crate::selectors::label_selector::Selector::from_label_selector(&selector) {
        Ok(selector) => text_or_none(&selector.to_string()),
        Err(_) => "<error>".into(),
    }
}

/// Joins a field of all containers in the pod template at the JSON pointer `template`.
pub fn container_fields_cell(object: &Value, template: &str, field: &str) -> Value {
    let containers =
        value_at(object, template).map_or(&[][..], |template| array_at(template, "/spec/containers"));
    containers.iter().map(|container| str_at(container, field)).collect::<Vec<_>>().join(",").into()
}

/// Joins the first `max` items and counts the others: `a,b + 3 more...`. An empty list gives `<none>`.
pub fn join_at_most(all: &[String], max: usize) -> String {
    if all.is_empty() {
        return "<none>".to_owned();
    }
    let text = all.iter().take(max).map(String::as_str).collect::<Vec<_>>().join(",");
    if all.len() > max { format!("{text} + {} more...", all.len() - max) } else { text }
}
