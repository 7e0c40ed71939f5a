//! The paths of OpenAPI documents, with their operations and parameters.

use std::collections::BTreeMap;

use resources::KindDescriptor;
use resources::schema::openapi::schema_name;
use serde_json::{Map, Value, json};

use super::lists::list_schema_name;
use crate::storage::review_descriptors;

/// A query parameter: its name, its type and its description.
struct QueryParameter(&'static str, &'static str, &'static str);

const DRY_RUN: QueryParameter =
    QueryParameter("dryRun", "string", "With the value All, the request is checked, but nothing is stored.");
const FIELD_MANAGER: QueryParameter = QueryParameter(
    "fieldManager",
    "string",
    "The name of the client in managedFields. An apply patch needs it.",
);
const FIELD_VALIDATION: QueryParameter = QueryParameter(
    "fieldValidation",
    "string",
    "How unknown and duplicate fields are handled: Ignore, Warn or Strict.",
);
const FORCE: QueryParameter =
    QueryParameter("force", "boolean", "Lets an apply patch take over the fields of other managers.");
const DELETE_PARAMETERS: &[QueryParameter] = &[
    DRY_RUN,
    QueryParameter("gracePeriodSeconds", "integer", "How long the object may take to terminate."),
    QueryParameter(
        "propagationPolicy",
        "string",
        "What happens to dependents: Background, Foreground or Orphan.",
    ),
];
const LABEL_SELECTOR: QueryParameter =
    QueryParameter("labelSelector", "string", "Restricts the list of returned objects by their labels.");
const FIELD_SELECTOR: QueryParameter =
    QueryParameter("fieldSelector", "string", "Restricts the list of returned objects by their fields.");
const LIST_PARAMETERS: &[QueryParameter] = &[
    LABEL_SELECTOR,
    FIELD_SELECTOR,
    QueryParameter("limit", "integer", "The maximum number of objects in one page."),
    QueryParameter("continue", "string", "The token in the metadata of the previous page."),
    QueryParameter(
        "resourceVersion",
        "string",
        "The version of a list, or the one after which a watch starts.",
    ),
    QueryParameter("resourceVersionMatch", "string", "How resourceVersion applies: Exact or NotOlderThan."),
    QueryParameter(
        "watch",
        "boolean",
        "Watch for changes to the described resources instead of listing them.",
    ),
    QueryParameter("allowWatchBookmarks", "boolean", "Lets a watch send BOOKMARK events."),
    QueryParameter("sendInitialEvents", "boolean", "Starts a watch with an event for each existing object."),
    QueryParameter("timeoutSeconds", "integer", "Ends a watch after this time."),
];

pub fn group_version_path(group: &str, version: &str) -> String {
    if group.is_empty() { format!("api/{version}") } else { format!("apis/{group}/{version}") }
}

/// What a path stands for.
#[derive(Clone, Copy, Debug)]
pub enum PathScope {
    Collection,
    Object,
    /// Reviews are only created.
    Review,
}

pub fn resource_paths<'k>(kinds: &[&'k KindDescriptor]) -> BTreeMap<String, (&'k KindDescriptor, PathScope)> {
    let mut paths = BTreeMap::new();
    for kind in kinds {
        let scope = if kind.namespaced { "/namespaces/{namespace}" } else { "" };
        let path = format!("/{}{scope}/{}", group_version_path(&kind.group, &kind.version), kind.plural);
        let is_review = review_descriptors()
            .iter()
            .any(|review| review.is_served_at(&kind.group, &kind.version, &kind.plural));
        if is_review {
            paths.insert(path, (*kind, PathScope::Review));
            continue;
        }
        paths.insert(format!("{path}/{{name}}"), (*kind, PathScope::Object));
        paths.insert(path, (*kind, PathScope::Collection));
    }
    paths
}

/// Returns the operations of a path.
pub fn path_item(kind: &KindDescriptor, scope: PathScope, operation: impl Fn(&str) -> Value) -> Value {
    // Method and action.
    let operations: &[(&str, &str)] = match scope {
        PathScope::Review => &[("post", "post")],
        PathScope::Collection if kind.computed => &[("get", "list")],
        PathScope::Collection => &[("get", "list"), ("post", "post")],
        PathScope::Object if kind.computed => &[("get", "get")],
        PathScope::Object => &[("get", "get"), ("put", "put"), ("patch", "patch"), ("delete", "delete")],
    };
    operations.iter().map(|(method, action)| ((*method).to_owned(), operation(action))).collect()
}

pub fn describe_v2_operation(kind: &KindDescriptor, action: &str) -> Value {
    describe_operation(kind, action, |value_type| json!({"type": value_type, "uniqueItems": true}))
}

pub fn describe_v3_operation(kind: &KindDescriptor, action: &str) -> Value {
    let schema_content = |name: Option<String>| {
        let reference = name.map(|name| json!({"$ref": format!("#/components/schemas/{name}")}));
        json!({"application/json": {"schema": reference}})
    };
    let mut operation = describe_operation(
        kind,
        action,
        |value_type| json!({"schema": {"type": value_type, "uniqueItems": true}}),
    );
    match action {
        "post" | "put" => operation["requestBody"] = json!({"content": schema_content(schema_name(kind))}),
        "patch" => operation["requestBody"] = patch_request_body(kind),
        "get" => operation["responses"]["200"]["content"] = schema_content(schema_name(kind)),
        "list" => operation["responses"]["200"]["content"] = schema_content(list_schema_name(kind)),
        _ => {}
    }
    operation
}

/// Describes the patch formats of a kind. kubectl loads the whole v2 document if the strategic merge patch is
/// missing here. Custom kinds do not support it: nothing defines how their lists are merged.
fn patch_request_body(kind: &KindDescriptor) -> Value {
    let strategic_media_type =
        kind.custom_version().is_none().then_some("application/strategic-merge-patch+json");
    let media_types =
        ["application/apply-patch+yaml", "application/json-patch+json", "application/merge-patch+json"];
    let content = media_types
        .into_iter()
        .chain(strategic_media_type)
        .map(|media_type| (media_type.to_owned(), json!({"schema": {}})));
    json!({"content": content.collect::<Map<_, _>>()})
}

/// Describes one verb on one path. kubectl checks here whether writes accept `dryRun` and `fieldValidation`.
/// `parameter_of_type` returns the part of a parameter that differs between v2 and v3.
fn describe_operation(kind: &KindDescriptor, action: &str, parameter_of_type: fn(&str) -> Value) -> Value {
    let (summary, parameters): (&str, &[QueryParameter]) = match action {
        "post" => ("Creates an object", &[DRY_RUN, FIELD_MANAGER, FIELD_VALIDATION]),
        "put" => ("Replaces an object", &[DRY_RUN, FIELD_MANAGER, FIELD_VALIDATION]),
        "patch" => ("Patches an object", &[DRY_RUN, FIELD_MANAGER, FIELD_VALIDATION, FORCE]),
        "delete" => ("Deletes an object", DELETE_PARAMETERS),
        "list" if kind.computed => ("Lists objects", &[LABEL_SELECTOR, FIELD_SELECTOR]),
        "list" => ("Lists or watches objects", LIST_PARAMETERS),
        _ => ("Reads an object", &[]),
    };
    let parameters = parameters.iter().map(|QueryParameter(name, value_type, description)| {
        let mut parameter = parameter_of_type(value_type);
        parameter["name"] = (*name).into();
        parameter["in"] = "query".into();
        parameter["description"] = (*description).into();
        parameter
    });
    let parameters: Vec<Value> = parameters.collect();
    let gvk = json!({"group": kind.group, "version": kind.version, "kind": kind.kind});
    let mut operation = json!({"x-kubernetes-action": action, "x-kubernetes-group-version-kind": gvk,
        "description": format!("{summary} of kind {}.", kind.kind), "responses": {"200": {"description": "OK"}}});
    if !parameters.is_empty() {
        operation["parameters"] = parameters.into();
    }
    operation
}
