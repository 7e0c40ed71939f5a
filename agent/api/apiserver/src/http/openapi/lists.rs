//! The schemas of lists such as `PodList`. They differ only in their items, so the binary stores none.

use resources::KindDescriptor;
use resources::schema::openapi::schema_name;
use serde_json::{Value, json};

const LIST_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ListMeta";

/// Returns the name of the schema of a kind's list. `None` for reviews, which cannot be listed.
pub fn list_schema_name(kind: &KindDescriptor) -> Option<String> {
    let item_name = schema_name(kind).filter(|_| kind.list_kind != "List")?;
    Some(format!("{}{}", item_name.strip_suffix(&*kind.kind)?, kind.list_kind))
}

/// Returns the name and the schema of a kind's list.
pub fn list_schema(kind: &KindDescriptor) -> Option<(String, Value)> {
    let reference = |name: &str| json!({"$ref": format!("#/components/schemas/{name}")});
    let items = json!({"type": "array", "items": reference(&schema_name(kind)?),
        "description": format!("List of {}.", kind.plural)});
    let schema = json!({
        "type": "object",
        "description": format!("{} is a list of {} objects.", kind.list_kind, kind.kind),
        "required": ["items"],
        "properties": {
            "apiVersion": {"type": "string", "description": "The group and version of the list and its items."},
            "kind": {"type": "string", "description": "The kind of the list."},
            "metadata": {"allOf": [reference(LIST_META)], "description": "The version and paging of the list."},
            "items": items,
        },
        "x-kubernetes-group-version-kind": [{"group": kind.group, "version": kind.version, "kind": kind.list_kind}],
    });
    Some((list_schema_name(kind)?, schema))
}

/// Returns the name and the schema of the metadata of lists.
pub fn list_meta_schema() -> (String, Value) {
    let schema = json!({"type": "object", "description": "ListMeta is the metadata of a list.", "properties": {
        "continue": {"type": "string", "description": "The token for the next page. The last page has none."},
        "remainingItemCount": {"type": "integer", "format": "int64", "description": "The number of objects after this page."},
        "resourceVersion": {"type": "string", "description": "The version at which the objects were listed."},
        "selfLink": {"type": "string", "description": "Deprecated, and never set."},
    }});
    (LIST_META.to_owned(), schema)
}
