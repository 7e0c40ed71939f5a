//! ControllerRevision and PodTemplate: defaults, validation and table columns.

use serde_json::Value;

use super::BASE_KIND;
use super::pod_spec::PodSpecOwner;
use super::table_columns::{
    AGE_COLUMN, NAME_COLUMN, container_fields_cell, integer_column, labels_cell, number_cell, string_column,
    text_or_none,
};
use super::workload::{set_pod_template_defaults, validate_pod_template};
use crate::describe::field_rule::FieldRule;
use crate::encoding::json::{array_at, ensure_object, set_default, str_at};
use crate::{BuiltinKind, CellContext};

pub const CONTROLLER_REVISION: BuiltinKind = BuiltinKind {
    group: "apps",
    kind: "ControllerRevision",
    plural: "controllerrevisions",
    singular: "controllerrevision",
    columns: &[
        NAME_COLUMN,
        string_column("Controller", owning_controller_cell),
        integer_column("Revision", |o, _| number_cell(o, "/revision")),
        AGE_COLUMN,
    ],
    defaults: |object| {
        if let Some(revision) = object.as_object_mut() {
            set_default(revision, "revision", 0);
        }
    },
    rules: &[
        FieldRule::METADATA,
        FieldRule::present("data", "data is mandatory"),
        FieldRule::not_negative("revision"),
        FieldRule::immutable("data"),
    ],
    ..BASE_KIND
};

pub const POD_TEMPLATE: BuiltinKind = BuiltinKind {
    kind: "PodTemplate",
    plural: "podtemplates",
    singular: "podtemplate",
    columns: &[
        NAME_COLUMN,
        string_column("Containers", |object, _| container_fields_cell(object, "/template", "/name")),
        string_column("Images", |object, _| container_fields_cell(object, "/template", "/image")),
        string_column("Pod Labels", |object, _| labels_cell(object, "/template/metadata/labels")),
    ],
    defaults: |object| {
        if let Some(template) = object.as_object_mut().and_then(|o| ensure_object(o, "template")) {
            set_pod_template_defaults(template);
        }
    },
    rules: &[
        FieldRule::METADATA,
        FieldRule::object(|new, _, causes| {
            validate_pod_template(new, "template", PodSpecOwner::Template, None, causes)
        }),
    ],
    generation_field: "template",
    returns_deleted_object: true,
    ..BASE_KIND
};

/// The controller that owns the revision, for example `statefulset.apps/web`.
fn owning_controller_cell(revision: &Value, _: &CellContext) -> Value {
    let owners = array_at(revision, "/metadata/ownerReferences");
    let Some(owner) = owners.iter().find(|o| o["controller"] == true) else { return text_or_none("") };
    let kind = str_at(owner, "/kind").to_lowercase();
    let name = str_at(owner, "/name");
    match str_at(owner, "/apiVersion").split_once('/') {
        Some((group, _)) => format!("{kind}.{group}/{name}").into(),
        None => format!("{kind}/{name}").into(),
    }
}
