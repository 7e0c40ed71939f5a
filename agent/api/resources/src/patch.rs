//! Applies the three kinds of patches that the Kubernetes API accepts: JSON patch, merge patch and strategic
//! merge patch.
//!
//! If a patch fails, the document is left partly changed, so callers patch a copy.

mod strategic;

use crate::KindDescriptor;
use serde_json::Value;

/// The maximum nesting of a patch or document.
const MAX_JSON_DEPTH: usize = 64;
/// The maximum number of operations in a JSON patch.
const MAX_PATCH_OPERATIONS: usize = 10_000;
/// The maximum number of values in a patched document. Each `copy` operation could double it.
const MAX_JSON_VALUES: usize = 1_000_000;
/// The maximum length of all strings and field names in a patched document, in bytes.
const MAX_TEXT_BYTES: usize = 16 * 1024 * 1024;

#[derive(Debug, thiserror::Error)]
pub enum PatchError {
    /// The patch has an invalid form.
    #[error("invalid patch: {0}")]
    Malformed(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// A `test` operation of a JSON patch failed, or a path does not exist.
    #[error("the server rejected our request due to an error in our request: {0}")]
    NotApplicable(#[source] json_patch::PatchError),
    /// An operation of a JSON patch is unknown or incomplete.
    #[error("the server rejected our request due to an error in our request: {0}")]
    InvalidOperation(#[source] serde_json::Error),
    /// An item of a list that is merged by key lacks this key.
    #[error("map: {0} does not contain declared merge key: {1}")]
    NoMergeKey(String, &'static str),
    /// The patch or its result exceeds the limits on nesting, operations or size.
    #[error("the patch or its result is too big")]
    TooBig,
}

/// Applies a JSON patch (RFC 6902), which is a list of operations.
pub fn apply_json_patch(doc: &mut Value, patch: &Value) -> Result<(), PatchError> {
    check_size(patch, MAX_JSON_VALUES)?;
    check_size(doc, MAX_JSON_VALUES)?;
    let Some(operations) = patch.as_array() else {
        return Err(PatchError::Malformed("a JSON patch must be a list of operations".into()));
    };
    if operations.len() > MAX_PATCH_OPERATIONS {
        return Err(PatchError::TooBig);
    }
    let mut budget = MAX_JSON_VALUES;
    for operation in operations {
        let mut operation = resolve_negative_index(doc, operation.clone());
        if operation["op"] == "replace"
            && is_absent_field(doc, operation["path"].as_str().unwrap_or_default())
        {
            // Unlike RFC 6902, upstream replaces a missing field, and many scripts rely on that.
            operation["op"] = "add".into();
        }
        check_operation_size(doc, &operation, &mut budget)?;
        let parsed_operation = serde_json::from_value(operation).map_err(PatchError::InvalidOperation)?;
        if is_null_test_of_absent_field(doc, &parsed_operation) {
            continue;
        }
        json_patch::patch(doc, std::slice::from_ref(&parsed_operation)).map_err(PatchError::NotApplicable)?;
    }
    check_size(doc, MAX_JSON_VALUES)
}

/// Replaces a negative index at the end of a path. Upstream counts it from the end of the list: -1 is the last item.
fn resolve_negative_index(doc: &Value, mut operation: Value) -> Value {
    let resolve = || {
        let (parent, distance) = operation["path"].as_str()?.rsplit_once("/-")?;
        let length = doc.pointer(parent)?.as_array()?.len() + usize::from(operation["op"] == "add");
        let index = length.checked_sub(distance.parse().ok().filter(|distance| *distance > 0)?)?;
        Some(format!("{parent}/{index}"))
    };
    if let Some(path) = resolve() {
        operation["path"] = path.into();
    }
    operation
}

/// Whether this `test` operation expects null where the object has no such field. Upstream accepts that, and
/// clients rely on it before they add the first finalizer.
fn is_null_test_of_absent_field(doc: &Value, operation: &json_patch::PatchOperation) -> bool {
    let json_patch::PatchOperation::Test(test) = operation else { return false };
    test.value.is_null() && is_absent_field(doc, test.path.as_str())
}

/// Whether the path leads to an object that lacks the last field of the path.
fn is_absent_field(doc: &Value, path: &str) -> bool {
    let parent = path.rsplit_once('/').and_then(|(parent, _)| doc.pointer(parent));
    parent.is_some_and(Value::is_object) && doc.pointer(path).is_none()
}

/// Checks how deep and how large an operation would make the document, before it is applied. Otherwise a few
/// `copy` operations, each of which doubles the document, could exhaust the memory.
fn check_operation_size(
    doc: &Value,
    operation: &Value,
    remaining_values: &mut usize,
) -> Result<(), PatchError> {
    let text = |name: &str| operation.get(name).and_then(Value::as_str);
    let inserted_value =
        text("from").and_then(|source_path| doc.pointer(source_path)).or_else(|| operation.get("value"));
    let Some(inserted_value) = inserted_value else { return Ok(()) };
    let size = check_value_size(inserted_value, *remaining_values)?;
    *remaining_values -= size.values;
    let parent_depth = text("path").unwrap_or_default().matches('/').count();
    if parent_depth + size.depth > MAX_JSON_DEPTH { Err(PatchError::TooBig) } else { Ok(()) }
}

/// Applies a merge patch (RFC 7396): its fields replace those of the document, and null removes a field.
pub fn apply_merge_patch(doc: &mut Value, patch: &Value) -> Result<(), PatchError> {
    check_size(patch, MAX_JSON_VALUES)?;
    json_patch::merge(doc, patch);
    Ok(())
}

/// Applies a strategic merge patch. It also merges lists whose items have a key, and has directives such as
/// `$patch` and `$retainKeys`.
pub fn apply_strategic_merge_patch(
    kind: &KindDescriptor,
    doc: &mut Value,
    patch: &Value,
) -> Result<(), PatchError> {
    check_size(patch, MAX_JSON_VALUES)?;
    check_size(doc, MAX_JSON_VALUES)?;
    strategic::apply_strategic_patch(kind, doc, patch)
}

fn check_size(value: &Value, max: usize) -> Result<(), PatchError> {
    check_value_size(value, max).map(|_| ())
}

/// The number of values in a JSON value, and their maximum nesting.
struct ValueSize {
    values: usize,
    depth: usize,
}

/// Measures a value and checks it against the limits. It uses no recursion, so that deep nesting cannot
/// overflow the stack.
fn check_value_size(value: &Value, max_values: usize) -> Result<ValueSize, PatchError> {
    let (mut values, mut text_bytes, mut max_depth) = (0, 0, 0);
    let mut pending = vec![(value, 0)];
    while let Some((value, depth)) = pending.pop() {
        values += 1;
        max_depth = max_depth.max(depth);
        match value {
            Value::Array(items) => pending.extend(items.iter().map(|item| (item, depth + 1))),
            Value::Object(fields) => {
                text_bytes += fields.keys().map(String::len).sum::<usize>();
                pending.extend(fields.values().map(|item| (item, depth + 1)));
            }
            Value::String(string) => text_bytes += string.len(),
            _ => {}
        }
        if values > max_values || text_bytes > MAX_TEXT_BYTES || depth > MAX_JSON_DEPTH {
            return Err(PatchError::TooBig);
        }
    }
    Ok(ValueSize { values, depth: max_depth })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::json;

    #[test]
    fn json_patch_operations_apply_in_order() {
        let mut doc = json!({"a": [1, 2], "b": {"c": "d"}});
        let patch = json!([
            {"op": "test", "path": "/b/c", "value": "d"},
            {"op": "replace", "path": "/b/c", "value": "e"},
            {"op": "add", "path": "/a/-", "value": 3},
            {"op": "remove", "path": "/a/0"},
            {"op": "move", "from": "/b", "path": "/x"},
            {"op": "copy", "from": "/a/0", "path": "/y"},
        ]);
        apply_json_patch(&mut doc, &patch).expect("patch");
        assert_eq!(doc, json!({"a": [2, 3], "x": {"c": "e"}, "y": 2}));
    }

    #[test]
    fn replace_adds_a_missing_field_but_no_item_or_parent() {
        let replace = |path: &str| json!([{"op": "replace", "path": path, "value": 1}]);
        let mut doc = json!({"list": []});
        apply_json_patch(&mut doc, &replace("/a")).expect("as upstream");
        assert_eq!(doc, json!({"a": 1, "list": []}));
        for path in ["/list/0", "/b/c"] {
            assert!(apply_json_patch(&mut doc, &replace(path)).is_err(), "{path}");
        }
    }

    #[test]
    fn negative_index_counts_from_the_end() {
        let mut doc = json!({"a": [1, 2, 3], "b": {"-1": 1}});
        let patch = json!([
            {"op": "remove", "path": "/a/-1"},
            {"op": "add", "path": "/a/-1", "value": 4},
            {"op": "remove", "path": "/b/-1"},
        ]);
        apply_json_patch(&mut doc, &patch).expect("patch");
        assert_eq!(doc, json!({"a": [1, 2, 4], "b": {}}));
        assert!(apply_json_patch(&mut doc, &json!([{"op": "remove", "path": "/a/-4"}])).is_err());
    }

    #[test]
    fn invalid_json_patches_are_rejected() {
        let mut doc = json!({"a": 1});
        assert!(matches!(apply_json_patch(&mut doc, &json!({})), Err(PatchError::Malformed(_))));
        assert!(matches!(
            apply_json_patch(&mut doc, &json!([{"op": "x"}])),
            Err(PatchError::InvalidOperation(_))
        ));
        let removal_of_missing_field = json!([{"op": "remove", "path": "/b"}]);
        assert!(matches!(
            apply_json_patch(&mut doc, &removal_of_missing_field),
            Err(PatchError::NotApplicable(_))
        ));
        let failing_test = json!([{"op": "test", "path": "/a", "value": 2}]);
        assert!(matches!(apply_json_patch(&mut doc, &failing_test), Err(PatchError::NotApplicable(_))));
    }

    #[test]
    fn test_operation_treats_absent_field_as_null() {
        let test = |path: &str, value: Value| json!([{"op": "test", "path": path, "value": value}]);
        let mut doc = json!({"a": {}, "b": 1});
        apply_json_patch(&mut doc, &test("/a/finalizers", Value::Null)).expect("as upstream");
        for (path, value) in
            [("/a/finalizers", json!([])), ("/x/finalizers", Value::Null), ("/b", Value::Null)]
        {
            assert!(
                matches!(apply_json_patch(&mut doc, &test(path, value)), Err(PatchError::NotApplicable(_))),
                "{path}"
            );
        }
    }

    #[test]
    fn repeated_copies_hit_the_size_limit() {
        let mut doc = json!({"a": {"x": "y"}});
        let copies: Vec<Value> =
            (0..40).map(|i| json!({"op": "copy", "from": "/a", "path": format!("/a/c{i}")})).collect();
        assert!(matches!(apply_json_patch(&mut doc, &copies.into()), Err(PatchError::TooBig)));
    }

    #[test]
    fn nested_adds_and_copies_hit_the_depth_limit() {
        let mut doc = json!({});
        let adds: Vec<Value> =
            (1..100).map(|i| json!({"op": "add", "path": "/a".repeat(i), "value": {}})).collect();
        assert!(matches!(apply_json_patch(&mut doc, &adds.into()), Err(PatchError::TooBig)));
        let mut doc = json!({"a": {"b": 1}});
        let copies: Vec<Value> = (0..40)
            .flat_map(|_| {
                [
                    json!({"op": "copy", "from": "", "path": "/x"}),
                    json!({"op": "copy", "from": "/x", "path": "/a"}),
                ]
            })
            .collect();
        assert!(matches!(apply_json_patch(&mut doc, &copies.into()), Err(PatchError::TooBig)));
    }

    #[test]
    fn null_in_a_merge_patch_removes_the_field() {
        let mut doc = json!({"a": {"b": 1, "c": 2}, "l": [1]});
        apply_merge_patch(&mut doc, &json!({"a": {"b": null, "d": 3}, "l": [2]})).expect("patch");
        assert_eq!(doc, json!({"a": {"c": 2, "d": 3}, "l": [2]}));
    }

    #[test]
    fn deeply_nested_merge_patch_is_rejected() {
        let mut deep_patch = json!(1);
        for _ in 0..80 {
            deep_patch = json!({"a": deep_patch});
        }
        assert!(matches!(apply_merge_patch(&mut json!({}), &deep_patch), Err(PatchError::TooBig)));
    }

    fn any_json() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            "[a-c]{0,2}".prop_map(Value::from)
        ];
        leaf.prop_recursive(4, 24, 4, |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
                prop::collection::vec(
                    ("(spec|containers|name|metadata|labels|ports|\\$patch|a)", inner),
                    0..4
                )
                .prop_map(|fields| Value::Object(fields.into_iter().collect())),
            ]
        })
    }

    proptest! {
        #[test]
        fn merge_patches_are_idempotent(mut doc in any_json(), patch in any_json()) {
            apply_merge_patch(&mut doc, &patch).expect("small");
            let once = doc.clone();
            apply_merge_patch(&mut doc, &patch).expect("small");
            prop_assert_eq!(doc, once);
        }

        #[test]
        fn strategic_merges_never_panic(mut doc in any_json(), patch in any_json()) {
            let kind = crate::find_builtin_by_resource("", "v1", "pods").expect("pods");
            let _ = apply_strategic_merge_patch(kind, &mut doc, &patch);
        }

        #[test]
        fn json_patches_never_panic(mut doc in any_json(), patch in any_json()) {
            let _ = apply_json_patch(&mut doc, &patch);
        }
    }
}
