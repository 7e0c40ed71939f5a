//! Builds a `Table`, whose rows and columns `kubectl get` prints.

use serde_json::{Value, json};

use crate::encoding::field_mask::FieldMask;
use crate::{CellContext, KindDescriptor};

/// The `apiVersion` of `Table` and `PartialObjectMetadata`.
pub const META_API_VERSION: &str = "meta.k8s.io/v1";

/// The part of each object that a row of a `Table` includes (query parameter `includeObject`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum IncludeObject {
    None,
    #[default]
    Metadata,
    Object,
}

impl IncludeObject {
    /// Parses the query parameter `includeObject`. An empty or unknown value means the metadata.
    pub fn parse(text: &str) -> Self {
        match text {
            "None" => Self::None,
            "Object" => Self::Object,
            _ => Self::Metadata,
        }
    }
}

/// Builds a `Table` with a row for each object. In a watch, only the first event has columns.
pub fn build_table(
    kind: &KindDescriptor,
    items: Vec<Value>,
    list_meta: Value,
    include_object: IncludeObject,
    now_seconds: i64,
    with_columns: bool,
) -> Value {
    let context = CellContext { now: now_seconds };
    let rows: Vec<Value> =
        items.into_iter().map(|item| build_row(kind, item, include_object, &context)).collect();
    json!({
        "kind": "Table",
        "apiVersion": META_API_VERSION,
        "metadata": if list_meta.is_object() { list_meta } else { json!({}) },
        "columnDefinitions": if with_columns { kind.column_definitions().into() } else { Value::Null },
        "rows": rows,
    })
}

fn build_row(
    kind: &KindDescriptor,
    item: Value,
    include_object: IncludeObject,
    context: &CellContext,
) -> Value {
    let mut row = json!({"cells": kind.table_cells(&item, context)});
    if let Some(conditions) = row_conditions(kind, &item) {
        row["conditions"] = conditions;
    }
    row["object"] = match include_object {
        IncludeObject::None => Value::Null,
        IncludeObject::Metadata => to_partial_object_metadata(item),
        IncludeObject::Object => item,
    };
    row
}

/// Encodes the rows of a `Table` from the JSON text of objects. It parses only the fields that the columns
/// need.
#[derive(Debug)]
pub struct RowEncoder {
    context: CellContext,
    /// `None` if the columns may need any field.
    column_fields: Option<FieldMask>,
}

impl RowEncoder {
    pub fn new(kind: &KindDescriptor, now_seconds: i64) -> Self {
        let column_fields = kind.column_fields();
        let mask = FieldMask::from_pointers(column_fields.iter().copied());
        Self {
            context: CellContext { now: now_seconds },
            column_fields: mask.filter(|_| !column_fields.is_empty()),
        }
    }

    /// Parses those fields of an object that `encode_row` needs. `fields` are those of the previous object, and
    /// their memory is reused. Returns the text of the object's `metadata`, unless all fields are needed.
    pub fn parse_fields<'j>(
        &self,
        object: &'j [u8],
        fields: &mut Value,
    ) -> serde_json::Result<Option<&'j [u8]>> {
        let metadata = self.column_fields.as_ref().and_then(|mask| mask.parse_next_object(object, fields));
        if metadata.is_none() {
            *fields = serde_json::from_slice(object)?;
        }
        Ok(metadata)
    }

    /// Appends a row as JSON. `fields` are those of the whole object, and `object` is the JSON text of what
    /// the row includes of it.
    pub fn encode_row(
        &self,
        kind: &KindDescriptor,
        fields: &Value,
        object: &[u8],
        out: &mut Vec<u8>,
    ) -> serde_json::Result<()> {
        out.extend(b"{\"cells\":");
        serde_json::to_writer(&mut *out, &kind.table_cells(fields, &self.context))?;
        if let Some(conditions) = row_conditions(kind, fields) {
            out.extend(b",\"conditions\":");
            serde_json::to_writer(&mut *out, &conditions)?;
        }
        out.extend(b",\"object\":");
        out.extend(object);
        out.push(b'}');
        Ok(())
    }
}

/// Reduces an object to a `PartialObjectMetadata`.
pub fn to_partial_object_metadata(mut item: Value) -> Value {
    let metadata = item.get_mut("metadata").map_or_else(|| json!({}), Value::take);
    json!({"kind": "PartialObjectMetadata", "apiVersion": META_API_VERSION, "metadata": metadata})
}

/// Returns the conditions of a row: `Completed` for a finished pod. Clients may show such rows less
/// prominently.
fn row_conditions(kind: &KindDescriptor, object: &Value) -> Option<Value> {
    if kind.kind != "Pod" {
        return None;
    }
    match crate::encoding::json::str_at(object, "/status/phase") {
        phase @ ("Succeeded" | "Failed") => Some(json!([{
            "type": "Completed",
            "status": "True",
            "reason": phase,
            "message": if phase == "Failed" { "The pod failed." } else { "The pod has completed successfully." },
        }])),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_have_a_cell_for_each_column() {
        for d in crate::builtin_kinds() {
            let mut object = json!({"metadata": {"name": "x", "creationTimestamp": "1970-01-01T00:00:00Z"}});
            d.set_defaults(&mut object);
            let table = build_table(
                d,
                vec![object],
                json!({"resourceVersion": "7"}),
                IncludeObject::Metadata,
                330,
                true,
            );
            let columns = table["columnDefinitions"].as_array().expect("columns");
            let cells = table["rows"][0]["cells"].as_array().expect("cells");
            assert_eq!(columns.len(), cells.len(), "{}", d.kind);
            assert_eq!(table["metadata"]["resourceVersion"], "7");
            assert_eq!(table["rows"][0]["object"]["kind"], "PartialObjectMetadata");
            if columns.iter().any(|c| c["name"] == "Age") {
                assert!(cells.contains(&json!("5m30s")), "{}", d.kind);
            }
            for (column, cell) in columns.iter().zip(cells) {
                let is_valid = match column["type"].as_str() {
                    Some("integer") => cell.is_number(),
                    Some("boolean") => cell.is_boolean(),
                    _ => cell.is_string(),
                };
                assert!(is_valid, "{} {column} {cell}", d.kind);
            }
        }
    }

    fn encode_row(kind: &KindDescriptor, object: &Value) -> String {
        let (encoder, mut row, mut fields) = (RowEncoder::new(kind, 330), Vec::new(), Value::Null);
        encoder.parse_fields(object.to_string().as_bytes(), &mut fields).expect("JSON");
        encoder.encode_row(kind, &fields, b"null", &mut row).expect("a row");
        String::from_utf8(row).expect("text")
    }

    #[track_caller]
    fn check_encoded_row(kind: &KindDescriptor, object: &Value) {
        let row = build_row(kind, object.clone(), IncludeObject::None, &CellContext { now: 330 });
        assert_eq!(encode_row(kind, object), row.to_string());
    }

    #[test]
    fn encoded_rows_are_those_of_parsed_objects() {
        for kind in crate::builtin_kinds() {
            let mut object =
                json!({"metadata": {"name": "x", "creationTimestamp": "1970-01-01T00:00:00Z"}, "spec": {}});
            kind.set_defaults(&mut object);
            check_encoded_row(kind, &object);
        }
    }

    /// The columns of pods must not need more than the fields that are declared for them.
    #[test]
    fn encoded_rows_of_pods_have_all_cells() {
        let pods = crate::find_builtin_by_resource("", "v1", "pods").expect("pods");
        let container = |name: &str| {
            json!({"name": name, "ready": true, "started": true, "restartCount": 2,
            "state": {"running": {}}, "lastState": {"terminated": {"finishedAt": "1970-01-01T00:00:10Z"}}})
        };
        let running_pod = json!({
            "metadata": {"name": "a", "creationTimestamp": "1970-01-01T00:00:00Z", "managedFields": [{}]},
            "spec": {"nodeName": "pi", "readinessGates": [{"conditionType": "example.com/ready"}],
                "initContainers": [{"name": "sidecar", "restartPolicy": "Always"}], "containers": [{"name": "b", "image": "c"}]},
            "status": {"phase": "Running", "podIPs": [{"ip": "10.0.0.1"}], "nominatedNodeName": "pi2",
                "initContainerStatuses": [container("sidecar")], "containerStatuses": [container("b")],
                "conditions": [{"type": "example.com/ready", "status": "True"}]},
        });
        let cells = r#"["a","2/2","Running","4 (5m20s ago)","5m30s","10.0.0.1","pi","pi2","1/1"]"#;
        assert_eq!(encode_row(pods, &running_pod), format!("{{\"cells\":{cells},\"object\":null}}"));
        let mut deleted_pod = running_pod.clone();
        deleted_pod["metadata"]["deletionTimestamp"] = "1970-01-01T00:00:00Z".into();
        let finished_pod = json!({"metadata": {"name": "a"}, "spec": null, "status": {"phase": "Failed", "reason": "Evicted"}});
        for pod in [running_pod, deleted_pod, finished_pod] {
            check_encoded_row(pods, &pod);
        }
    }

    #[test]
    fn column_definitions_can_be_left_out() {
        let d = crate::find_builtin_by_resource("", "v1", "pods").expect("pods");
        let object = json!({"metadata": {"name": "x"}, "kind": "Pod"});
        let table = build_table(d, vec![object.clone()], Value::Null, IncludeObject::Object, 0, false);
        assert!(table["columnDefinitions"].is_null());
        assert_eq!(table["rows"][0]["object"], object);
    }

    #[test]
    fn malformed_objects_do_not_panic() {
        for d in crate::builtin_kinds() {
            for object in
                [json!(null), json!([]), json!({"spec": 1, "status": [], "metadata": "x"}), json!("x")]
            {
                build_table(d, vec![object], Value::Null, IncludeObject::None, 0, true);
            }
        }
    }
}
