//! Applies strategic merge patches: merge patches (RFC 7396) that also merge lists item by item if the items
//! have a key.
//!
//! No published crate implements this format, which only Kubernetes uses.
//!
//! Merged lists have upstream's order: items of the patch keep their order, items that only the server has
//! keep theirs, and new items come before the server's.

use std::collections::{HashMap, HashSet};

use serde_json::Value;

use super::PatchError;
use crate::KindDescriptor;
use crate::encoding::json::JsonObject;
use crate::schema::{StructuralSchema, ValueType, builtin};

const PATCH_DIRECTIVE: &str = "$patch";
const RETAIN_KEYS_DIRECTIVE: &str = "$retainKeys";
const SET_ELEMENT_ORDER_PREFIX: &str = "$setElementOrder/";
const DELETE_FROM_PRIMITIVE_LIST_PREFIX: &str = "$deleteFromPrimitiveList/";
/// The maximum number of item pairs that are compared to merge two lists.
const MAX_COMPARISONS: usize = 1_000_000;

/// Applies a strategic merge patch to a document. The caller has checked the size and nesting of both.
pub fn apply_strategic_patch(
    kind: &KindDescriptor,
    doc: &mut Value,
    patch: &Value,
) -> Result<(), PatchError> {
    let Some(patch) = patch.as_object() else {
        return Err(PatchError::Malformed("a strategic merge patch must be an object".into()));
    };
    let Some(fields) = doc.as_object_mut() else {
        return Err(PatchError::Malformed("only objects can be patched".into()));
    };
    let message = builtin::find_kind(&kind.api_version(), &kind.kind);
    merge_object(fields, patch, message.map(|message| &message.schema))
}

/// The value of the field `$patch`, which says what happens to the object that contains it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PatchDirective {
    Replace,
    Delete,
}

fn parse_patch_directive(patch: &JsonObject) -> Result<Option<PatchDirective>, PatchError> {
    match patch.get(PATCH_DIRECTIVE) {
        None => Ok(None),
        Some(Value::String(word)) if word == "replace" => Ok(Some(PatchDirective::Replace)),
        Some(Value::String(word)) if word == "delete" => Ok(Some(PatchDirective::Delete)),
        Some(other) => Err(PatchError::Malformed(format!("unknown patch type: {other} in map").into())),
    }
}

/// Whether this field of a patch is an instruction such as `$patch`, and not a field of the object.
fn is_directive_field(name: &str) -> bool {
    name == PATCH_DIRECTIVE
        || name == RETAIN_KEYS_DIRECTIVE
        || name.starts_with(SET_ELEMENT_ORDER_PREFIX)
        || name.starts_with(DELETE_FROM_PRIMITIVE_LIST_PREFIX)
}

/// How a field is patched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PatchStrategy {
    /// There is no marker: objects are merged field by field, and lists are replaced.
    Unmarked,
    /// The value is replaced as a whole.
    Replace,
    /// The new list has the distinct values of both lists.
    MergeValues,
    /// The items of both lists are merged if they have the same value in this field.
    MergeByKey(&'static str),
}

/// Returns how a field of an object with this schema is patched.
fn field_patch_strategy(schema: Option<&StructuralSchema>, field: &str) -> PatchStrategy {
    let marker = schema.and_then(|schema| schema.property(field)?.patch_marker.as_deref());
    match marker.map(|marker| (marker.strategy, marker.merge_key)) {
        Some(("replace", _)) => PatchStrategy::Replace,
        Some(("merge" | "merge,retainKeys", Some(key))) => PatchStrategy::MergeByKey(key),
        Some(("merge" | "merge,retainKeys", None)) => PatchStrategy::MergeValues,
        _ => PatchStrategy::Unmarked,
    }
}

/// Returns the schema of the object in a field, or of the objects in its list. It determines how the fields
/// inside are merged. `None` if the field does not hold objects with declared fields.
fn nested_schema<'s>(schema: Option<&'s StructuralSchema>, field: &str) -> Option<&'s StructuralSchema> {
    let field_schema = schema?.property(field)?;
    let object_schema = field_schema.items.as_deref().unwrap_or(field_schema);
    Some(object_schema).filter(|schema| schema.value_type == ValueType::Object && schema.message().is_some())
}

fn merge_object(
    doc: &mut JsonObject,
    patch: &JsonObject,
    schema: Option<&StructuralSchema>,
) -> Result<(), PatchError> {
    match parse_patch_directive(patch)? {
        None => {}
        Some(PatchDirective::Replace) => {
            *doc = without_directives(patch);
            return Ok(());
        }
        Some(PatchDirective::Delete) => {
            doc.clear();
            return Ok(());
        }
    }
    apply_retain_keys(doc, patch)?;
    for (name, value) in patch {
        if let Some(list) = name.strip_prefix(DELETE_FROM_PRIMITIVE_LIST_PREFIX) {
            delete_from_primitive_list(doc, list, value)?;
        } else if let Some(list) = name.strip_prefix(SET_ELEMENT_ORDER_PREFIX) {
            merge_ordered_list(doc, list, value, patch.get(list), schema)?;
        } else if !is_directive_field(name)
            && !patch.contains_key(&format!("{SET_ELEMENT_ORDER_PREFIX}{name}"))
        {
            merge_field(doc, name, value, schema)?;
        }
    }
    Ok(())
}

fn merge_field(
    doc: &mut JsonObject,
    name: &str,
    value: &Value,
    schema: Option<&StructuralSchema>,
) -> Result<(), PatchError> {
    match (value, doc.get_mut(name)) {
        (Value::Null, _) => {
            doc.remove(name);
        }
        (Value::Object(patch), Some(Value::Object(old))) => match field_patch_strategy(schema, name) {
            PatchStrategy::Replace => *old = without_directives(patch),
            _ => merge_object(old, patch, nested_schema(schema, name))?,
        },
        (Value::Array(patch), Some(Value::Array(old))) => {
            *old = merge_list(std::mem::take(old), patch, name, schema)?;
        }
        // The document has no object here that the directive could change.
        (Value::Object(patch), _) if patch.contains_key(PATCH_DIRECTIVE) => {
            doc.remove(name);
        }
        (other, _) => {
            doc.insert(name.to_owned(), value_without_directives(other));
        }
    }
    Ok(())
}

fn merge_list(
    old: Vec<Value>,
    patch: &[Value],
    name: &str,
    schema: Option<&StructuralSchema>,
) -> Result<Vec<Value>, PatchError> {
    match field_patch_strategy(schema, name) {
        PatchStrategy::Unmarked | PatchStrategy::Replace => {
            Ok(patch.iter().map(value_without_directives).collect())
        }
        PatchStrategy::MergeValues => {
            let item_ids = ListItemIds { key: None };
            let server_positions = item_ids.first_positions(&old);
            let mut seen_ids = HashSet::new();
            let patch_values = patch.iter().filter(|item| !item.is_object()).cloned();
            let merged_values = old
                .into_iter()
                .chain(patch_values)
                .filter(|item| seen_ids.insert(item_ids.id_of(item)))
                .collect();
            Ok(order_merged_items(
                merged_values,
                item_ids,
                &item_ids.first_positions(patch),
                &server_positions,
            ))
        }
        PatchStrategy::MergeByKey(key) => {
            check_comparison_count(old.len() + patch.len(), patch.len())?;
            merge_keyed_list(old, patch, key, nested_schema(schema, name))
        }
    }
}

/// Merges two lists of objects. Items with the same value of `key` are merged.
fn merge_keyed_list(
    mut old: Vec<Value>,
    patch: &[Value],
    key: &'static str,
    schema: Option<&StructuralSchema>,
) -> Result<Vec<Value>, PatchError> {
    let (mut patch_items, mut replaces_list) = (Vec::new(), false);
    for item in patch {
        let Some(fields) = item.as_object() else {
            let message = format!("items of a list that is merged by {key} must be objects");
            return Err(PatchError::Malformed(message.into()));
        };
        match parse_patch_directive(fields)? {
            Some(PatchDirective::Replace) => replaces_list = true,
            directive => match fields.get(key).filter(|id| !id.is_null()) {
                Some(id) if directive.is_some() => old.retain(|old| old.get(key) != Some(id)),
                Some(id) => patch_items.push((id, fields)),
                None => return Err(PatchError::NoMergeKey(item_excerpt(item), key)),
            },
        }
    }
    if replaces_list {
        return Ok(patch_items.into_iter().map(|(_, fields)| without_directives(fields).into()).collect());
    }
    let ids = ListItemIds { key: Some(key) };
    let server_positions = ids.first_positions(&old);
    for (id, fields) in &patch_items {
        match old.iter_mut().find(|old| old.get(key) == Some(*id)).and_then(Value::as_object_mut) {
            Some(old) => merge_object(old, fields, schema)?,
            None => old.push(without_directives(fields).into()),
        }
    }
    let patch_positions =
        patch_items.iter().enumerate().rev().map(|(i, (id, _))| (id.to_string(), i)).collect();
    Ok(order_merged_items(old, ids, &patch_positions, &server_positions))
}

/// Handles `$setElementOrder/x`: merges the list `x` and puts its items into this order.
fn merge_ordered_list(
    doc: &mut JsonObject,
    list: &str,
    order: &Value,
    patch: Option<&Value>,
    schema: Option<&StructuralSchema>,
) -> Result<(), PatchError> {
    let format_error = || PatchError::Malformed("invalid patch format of setElementOrder list".into());
    let order = order.as_array().ok_or_else(format_error)?;
    let patch = match patch {
        Some(Value::Null) | None => None,
        Some(patch) => Some(patch.as_array().ok_or_else(format_error)?),
    };
    let ids = match field_patch_strategy(schema, list) {
        PatchStrategy::MergeByKey(key) => ListItemIds { key: Some(key) },
        _ => ListItemIds { key: None },
    };
    if !patch.is_none_or(|patch| is_ordered_as(patch, order, ids)) {
        let message =
            format!("the order in the patch of {list} does not match {SET_ELEMENT_ORDER_PREFIX}{list}");
        return Err(PatchError::Malformed(message.into()));
    }
    let old = match doc.get_mut(list) {
        Some(Value::Array(old)) => std::mem::take(old),
        None if patch.is_some() => Vec::new(),
        None => return Ok(()),
        Some(_) => return Err(format_error()),
    };
    let server_positions = ids.first_positions(&old);
    let merged_items = match patch {
        Some(patch) => merge_list(old, patch, list, schema)?,
        None => old,
    };
    doc.insert(
        list.to_owned(),
        order_merged_items(merged_items, ids, &ids.first_positions(order), &server_positions).into(),
    );
    Ok(())
}

/// Whether the items of a patch have the order that `$setElementOrder` gives. `$setElementOrder` may list
/// further items between them.
fn is_ordered_as(patch: &[Value], order: &[Value], ids: ListItemIds) -> bool {
    let mut order_ids = order.iter().map(|item| ids.id_of(item));
    let is_plain = |item: &&Value| item.get(PATCH_DIRECTIVE).is_none();
    order.is_empty() || patch.iter().filter(is_plain).all(|item| order_ids.any(|id| id == ids.id_of(item)))
}

/// Identifies the items of a list: by the field `key`, or by their whole value if there is none.
#[derive(Clone, Copy)]
struct ListItemIds {
    key: Option<&'static str>,
}

impl ListItemIds {
    fn id_of(self, item: &Value) -> String {
        match self.key {
            Some(key) => item.get(key).unwrap_or(&Value::Null).to_string(),
            None => item.to_string(),
        }
    }

    /// Returns the index at which each item first appears.
    fn first_positions(self, items: &[Value]) -> HashMap<String, usize> {
        items.iter().enumerate().rev().map(|(i, item)| (self.id_of(item), i)).collect()
    }
}

/// Orders a merged list: items that are in the patch get the order of the patch. Each item that only the
/// server has stays before the patch's items that it preceded in the old list.
fn order_merged_items(
    merged_items: Vec<Value>,
    ids: ListItemIds,
    patch_positions: &HashMap<String, usize>,
    server_positions: &HashMap<String, usize>,
) -> Vec<Value> {
    let with_ids = merged_items.into_iter().map(|item| (ids.id_of(&item), item));
    let (mut patch_items, server_items): (Vec<_>, Vec<_>) =
        with_ids.partition(|(id, _)| patch_positions.contains_key(id));
    patch_items.sort_by_key(|(id, _)| patch_positions.get(id));
    let mut server_items = server_items.into_iter().peekable();
    let mut ordered_items = Vec::with_capacity(patch_items.len() + server_items.len());
    for (id, item) in patch_items {
        let precedes = |server_item: &(String, Value)| match (
            server_positions.get(&server_item.0),
            server_positions.get(&id),
        ) {
            (Some(server_position), Some(patch_position)) => server_position < patch_position,
            _ => false,
        };
        while let Some((_, server_item)) = server_items.next_if(precedes) {
            ordered_items.push(server_item);
        }
        ordered_items.push(item);
    }
    ordered_items.extend(server_items.map(|(_, item)| item));
    ordered_items
}

/// Copies a patch as the new value of a field, without directives, nulls and deleted items.
fn without_directives(patch: &JsonObject) -> JsonObject {
    let fields = patch.iter().filter(|(name, value)| !is_directive_field(name) && !value.is_null());
    fields
        .filter(|(_, value)| value.get(PATCH_DIRECTIVE).is_none())
        .map(|(name, value)| (name.clone(), value_without_directives(value)))
        .collect()
}

fn value_without_directives(value: &Value) -> Value {
    match value {
        Value::Object(fields) => Value::Object(without_directives(fields)),
        Value::Array(items) => {
            let remaining_items = items.iter().filter(|item| item.get(PATCH_DIRECTIVE).is_none());
            remaining_items.map(value_without_directives).collect()
        }
        other => other.clone(),
    }
}

/// Refuses lists that are too long to merge, because each item of one list is searched for in the other.
fn check_comparison_count(first_length: usize, second_length: usize) -> Result<(), PatchError> {
    if first_length.saturating_mul(second_length) > MAX_COMPARISONS {
        Err(PatchError::TooBig)
    } else {
        Ok(())
    }
}

/// Returns the first 200 characters of an item, for an error message.
fn item_excerpt(item: &Value) -> String {
    item.to_string().chars().take(200).collect()
}

/// Handles `$retainKeys`: removes all other fields from the old object. The patch may only set fields that it
/// lists.
fn apply_retain_keys(doc: &mut JsonObject, patch: &JsonObject) -> Result<(), PatchError> {
    let Some(keys) = patch.get(RETAIN_KEYS_DIRECTIVE) else { return Ok(()) };
    let format_error = || PatchError::Malformed("invalid patch format of retainKeys".into());
    let keys = keys.as_array().ok_or_else(format_error)?;
    let is_retained = |name: &str| keys.iter().any(|key| key == name);
    if patch.iter().any(|(name, value)| !is_directive_field(name) && !value.is_null() && !is_retained(name)) {
        return Err(format_error());
    }
    doc.retain(|name, _| is_retained(name));
    Ok(())
}

/// Handles `$deleteFromPrimitiveList/x`: removes these values from the list `x`.
fn delete_from_primitive_list(
    doc: &mut JsonObject,
    list: &str,
    deleted_values: &Value,
) -> Result<(), PatchError> {
    let Some(deleted_values) = deleted_values.as_array() else {
        return Err(PatchError::Malformed("invalid patch format of primitive list".into()));
    };
    if let Some(old) = doc.get_mut(list).and_then(Value::as_array_mut) {
        check_comparison_count(old.len(), deleted_values.len())?;
        old.retain(|value| !deleted_values.contains(value));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
