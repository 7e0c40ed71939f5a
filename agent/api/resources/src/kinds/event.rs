//! Event in both of its API versions. Events are stored as core/v1; `events.k8s.io/v1` only renames some
//! fields.

use serde_json::Value;

use super::BASE_KIND;
use super::table_columns::{string_column, wide_column};
use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{int_at, str_at};
use crate::validation::names;
use crate::validation::status_causes::{StatusCauses, invalid_value};
use crate::values::time;
use crate::{BuiltinKind, CellContext, StorageVersion, TableColumn};

pub const EVENT: BuiltinKind = BuiltinKind {
    kind: "Event",
    plural: "events",
    singular: "event",
    short_names: &["ev"],
    columns: EVENT_COLUMNS,
    selectable_fields: &[
        ("involvedObject.kind", "/involvedObject/kind"),
        ("involvedObject.namespace", "/involvedObject/namespace"),
        ("involvedObject.name", "/involvedObject/name"),
        ("involvedObject.uid", "/involvedObject/uid"),
        ("involvedObject.apiVersion", "/involvedObject/apiVersion"),
        ("involvedObject.resourceVersion", "/involvedObject/resourceVersion"),
        ("involvedObject.fieldPath", "/involvedObject/fieldPath"),
        ("reason", "/reason"),
        ("reportingComponent", "/reportingComponent"),
        ("source", "/source/component"),
        // Events that were created through `events.k8s.io/v1` have no `source`.
        ("source", "/reportingComponent"),
        ("type", "/type"),
    ],
    rules: &[
        // The name of an event starts with that of its object, such as the role `system:node`.
        FieldRule::metadata(names::validate_path_segment_name),
        FieldRule::object(|new, _, causes| {
            validate_event_source(new, "involvedObject", "reportingComponent", "message", causes)
        }),
    ],
    allows_create_on_update: true,
    ..BASE_KIND
};

pub const EVENT_V1: BuiltinKind = BuiltinKind {
    group: "events.k8s.io",
    selectable_fields: &[
        ("regarding.kind", "/regarding/kind"),
        ("regarding.namespace", "/regarding/namespace"),
        ("regarding.name", "/regarding/name"),
        ("regarding.uid", "/regarding/uid"),
        ("regarding.apiVersion", "/regarding/apiVersion"),
        ("regarding.resourceVersion", "/regarding/resourceVersion"),
        ("regarding.fieldPath", "/regarding/fieldPath"),
        ("reason", "/reason"),
        ("reportingController", "/reportingController"),
        ("type", "/type"),
    ],
    storage_version: Some(StorageVersion {
        group: "",
        version: "v1",
        load: |event| rename_fields(event, RENAMED_EVENT_FIELDS.iter().copied()),
        store: |event| rename_fields(event, RENAMED_EVENT_FIELDS.iter().map(|(old, new)| (*new, *old))),
    }),
    rules: &[
        FieldRule::metadata(names::validate_path_segment_name),
        FieldRule::object(|new, _, causes| {
            validate_event_source(new, "regarding", "reportingController", "note", causes)
        }),
        FieldRule::fields(
            "series",
            &[
                FieldRule::at_least("count", 2, "should be at least 2"),
                FieldRule::required("lastObservedTime"),
            ],
        ),
        FieldRule::immutable("eventTime"),
        FieldRule::immutable("related"),
        FieldRule::immutable("deprecatedCount"),
        FieldRule::immutable("deprecatedFirstTimestamp"),
        FieldRule::immutable("deprecatedLastTimestamp"),
        FieldRule::immutable("deprecatedSource.component"),
        FieldRule::immutable("deprecatedSource.host"),
        FieldRule::immutable("regarding"),
        FieldRule::immutable("reason"),
        FieldRule::immutable("note"),
        FieldRule::immutable("action"),
        FieldRule::immutable("type"),
        FieldRule::immutable("reportingController"),
        FieldRule::immutable("reportingInstance"),
        FieldRule::fields("", NEW_EVENT_RULES).on_create(),
    ],
    ..EVENT
};

/// Names of the same field in core/v1 and in `events.k8s.io/v1`.
const RENAMED_EVENT_FIELDS: [(&str, &str); 7] = [
    ("involvedObject", "regarding"),
    ("message", "note"),
    ("source", "deprecatedSource"),
    ("firstTimestamp", "deprecatedFirstTimestamp"),
    ("lastTimestamp", "deprecatedLastTimestamp"),
    ("count", "deprecatedCount"),
    ("reportingComponent", "reportingController"),
];

fn rename_fields(event: &mut Value, names: impl Iterator<Item = (&'static str, &'static str)>) {
    let Some(fields) = event.as_object_mut() else { return };
    for (old_name, new_name) in names {
        if let Some(value) = fields.remove(old_name) {
            fields.insert(new_name.to_owned(), value);
        }
    }
}

const EVENT_COLUMNS: &[TableColumn] = &[
    string_column("Last Seen", last_seen_cell),
    string_column("Type", |event, _| str_at(event, "/type").into()),
    string_column("Reason", |event, _| str_at(event, "/reason").into()),
    string_column("Object", |event, _| involved_object(event).into()),
    wide_column("Subobject", |event, _| {
        first_non_empty_text(event, &["/involvedObject/fieldPath", "/regarding/fieldPath"]).into()
    }),
    wide_column("Source", |event, _| event_source(event).into()),
    string_column("Message", |event, _| first_non_empty_text(event, &["/message", "/note"]).trim().into()),
    wide_column("First Seen", first_seen_cell),
    wide_column("Count", |event, _| event_count(event).to_string().into()),
    TableColumn {
        name: "Name",
        value_type: "string",
        format: "name",
        priority: 1,
        cell: |event, _| str_at(event, "/metadata/name").into(),
    },
];

fn first_non_empty_text<'a>(event: &'a Value, pointers: &[&str]) -> &'a str {
    pointers.iter().map(|p| str_at(event, p)).find(|t| !t.is_empty()).unwrap_or_default()
}

fn last_seen_cell(event: &Value, context: &CellContext) -> Value {
    let last_time = first_non_empty_text(
        event,
        &[
            "/series/lastObservedTime",
            "/lastTimestamp",
            "/deprecatedLastTimestamp",
            "/firstTimestamp",
            "/deprecatedFirstTimestamp",
            "/eventTime",
        ],
    );
    time::format_age(last_time, context.now).into()
}

fn first_seen_cell(event: &Value, context: &CellContext) -> Value {
    time::format_age(
        first_non_empty_text(event, &["/firstTimestamp", "/deprecatedFirstTimestamp", "/eventTime"]),
        context.now,
    )
    .into()
}

fn event_count(event: &Value) -> i64 {
    let count =
        ["/series/count", "/count", "/deprecatedCount"].iter().find_map(|pointer| int_at(event, pointer));
    count.filter(|c| *c > 0).unwrap_or(1)
}

/// The object that the event is about, for example `pod/web-1`.
fn involved_object(event: &Value) -> String {
    let kind = first_non_empty_text(event, &["/involvedObject/kind", "/regarding/kind"]).to_lowercase();
    match first_non_empty_text(event, &["/involvedObject/name", "/regarding/name"]) {
        "" => kind,
        name => format!("{kind}/{name}"),
    }
}

/// The component that reported the event, for example `kubelet, pi-1`.
fn event_source(event: &Value) -> String {
    let component = first_non_empty_text(
        event,
        &["/source/component", "/deprecatedSource/component", "/reportingComponent", "/reportingController"],
    );
    match first_non_empty_text(event, &["/source/host", "/deprecatedSource/host", "/reportingInstance"]) {
        "" => component.to_owned(),
        host => format!("{component}, {host}"),
    }
}

/// Validates the object and the reporter of an event. The arguments name the fields that differ between the
/// API versions.
fn validate_event_source(
    event: &Value,
    object: &str,
    controller: &'static str,
    message: &'static str,
    causes: &mut StatusCauses,
) {
    let (event_namespace, object_namespace) =
        (str_at(event, "/metadata/namespace"), str_at(&event[object], "/namespace"));
    let has_event_time = !event["eventTime"].is_null();
    let is_namespace_valid = match object_namespace {
        // Events about cluster-scoped objects are in `default` or `kube-system`.
        "" => matches!(event_namespace, "" | "default" | "kube-system"),
        namespace => has_event_time || namespace == event_namespace,
    };
    if !is_namespace_valid {
        causes.push(invalid_value(
            "involvedObject.namespace",
            object_namespace,
            "does not match event.namespace",
        ));
    }
    if has_event_time {
        let rules = [
            FieldRule::required_text(controller, names::validate_qualified_name),
            FieldRule::required("reportingInstance"),
            FieldRule::max_length("reportingInstance", 128, "can have at most 128 characters"),
            FieldRule::required("action"),
            FieldRule::max_length("action", 128, "can have at most 128 characters"),
            FieldRule::required("reason"),
            FieldRule::max_length("reason", 128, "can have at most 128 characters"),
            FieldRule::max_length(message, 1024, "can have at most 1024 characters"),
        ];
        validate_fields(&rules, event, "", causes);
    }
}

/// In `events.k8s.io/v1`, a new event has stricter rules than in core/v1. Updates do not have them, because
/// the event may have been created as core/v1.
const NEW_EVENT_RULES: &[FieldRule] = &[
    FieldRule::text("metadata.name", names::validate_dns_subdomain).if_not_empty(),
    FieldRule::required("eventTime"),
    FieldRule::value("type", |kind, field, causes| {
        let kind = kind.as_str().unwrap_or_default();
        if !["Normal", "Warning"].contains(&kind) {
            causes.push(invalid_value(field, "", &format!("has invalid value: {kind}")));
        }
    }),
    FieldRule::in_range("deprecatedCount", 0, 0, "needs to be unset"),
    FieldRule::forbidden("deprecatedFirstTimestamp", "needs to be unset"),
    FieldRule::forbidden("deprecatedLastTimestamp", "needs to be unset"),
    FieldRule::forbidden("deprecatedSource", "needs to be unset").if_not_empty(),
];

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn both_event_versions_have_the_same_cells() {
        let context = CellContext { now: 100 };
        let old = json!({"involvedObject": {"kind": "Pod", "name": "web", "fieldPath": "spec"}, "count": 3,
            "message": "m", "reason": "r", "source": {"component": "kubelet", "host": "pi"},
            "firstTimestamp": "1970-01-01T00:00:10Z", "lastTimestamp": "1970-01-01T00:01:30Z"});
        let mut new = old.clone();
        rename_fields(&mut new, RENAMED_EVENT_FIELDS.iter().copied());
        assert_eq!((&new["note"], &new["regarding"]["name"]), (&json!("m"), &json!("web")));
        for column in EVENT_COLUMNS {
            assert_eq!((column.cell)(&old, &context), (column.cell)(&new, &context), "{}", column.name);
        }
        rename_fields(&mut new, RENAMED_EVENT_FIELDS.iter().map(|(old, new)| (*new, *old)));
        assert_eq!(new, old);
    }

    #[test]
    fn events_v1_requires_more_fields() {
        let minimal_event = json!({"metadata": {"name": "e", "namespace": "default"}});
        let fields: Vec<String> =
            EVENT_V1.validate(&minimal_event, None).into_iter().map(|c| c.field).collect();
        assert_eq!(fields, ["eventTime", "type"]);
        assert_eq!(EVENT_V1.validate(&minimal_event, Some(&minimal_event)), []);
    }
}
