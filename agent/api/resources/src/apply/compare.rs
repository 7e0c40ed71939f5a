//! Lists the fields of an object, compares two objects, and validates an applied object against its schema.

use std::collections::HashMap;

use serde_json::{Map, Value};

use super::field_set::{FieldSet, field_path_element};
use super::merge_schema::{MergeSchema, MergeType};

/// The fields that differ between two states of an object.
#[derive(Debug, Default)]
pub struct FieldDifference {
    pub added: FieldSet,
    pub removed: FieldSet,
    pub modified: FieldSet,
}

/// A part of an applied object that does not match its schema.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldError {
    /// Path elements, as in `FieldSet`.
    pub path: Vec<String>,
    pub message: String,
}

/// Returns the path element of an item in a list whose items are identified by keys; `None` if the item has
/// none of the keys.
pub(super) fn keyed_item_path_element(list_schema: MergeSchema<'_>, item: &Value) -> Option<String> {
    let mut key_values = Map::new();
    for (key, default) in list_schema.list_keys() {
        // An applied port with `protocol: ""` is stored with TCP, and the next apply has to find that port.
        let is_defaulted = |value: &Value| default.is_some() && list_schema.is_unset_item_field(key, value);
        let explicit_value = item.get(key).filter(|value| !value.is_null() && !is_defaulted(value));
        if let Some(value) = explicit_value.or(default.as_deref()) {
            key_values.insert(key.to_owned(), value.clone());
        }
    }
    (!key_values.is_empty()).then(|| format!("k:{}", Value::Object(key_values)))
}

/// Returns the path element of a value in a list of distinct values.
pub(super) fn value_path_element(value: &Value) -> String {
    format!("v:{value}")
}

/// Returns the items with their path elements; `None` if the list is atomic or an item has no key.
pub(super) fn items_by_path_element<'v>(
    schema: MergeSchema<'_>,
    list: &'v [Value],
) -> Option<Vec<(String, &'v Value)>> {
    match schema.merge_type() {
        MergeType::Set => Some(list.iter().map(|item| (value_path_element(item), item)).collect()),
        MergeType::ListMap => list
            .iter()
            .map(|item| keyed_item_path_element(schema, item).map(|element| (element, item)))
            .collect(),
        _ => None,
    }
}

/// Whether parts of this value can be managed separately.
pub(super) fn has_managed_parts(schema: MergeSchema<'_>, value: &Value) -> bool {
    match value {
        Value::Object(fields) => {
            !fields.is_empty()
                && matches!(schema.merge_type(), MergeType::Untyped | MergeType::Struct | MergeType::Map)
        }
        Value::Array(list) => !list.is_empty() && has_identifiable_items(schema, list),
        _ => false,
    }
}

/// Whether `items_by_path_element` returns items for this list. Does not allocate.
fn has_identifiable_items(schema: MergeSchema<'_>, list: &[Value]) -> bool {
    let has_key = |item: &Value| {
        schema
            .list_keys()
            .any(|(key, default)| default.is_some() || item.get(key).is_some_and(|value| !value.is_null()))
    };
    match schema.merge_type() {
        MergeType::Set => true,
        MergeType::ListMap => list.iter().all(has_key),
        _ => false,
    }
}

/// Returns the paths of all fields that an object sets.
pub(super) fn collect_fields(schema: MergeSchema<'_>, value: &Value) -> FieldSet {
    let mut set = FieldSet::default();
    match value {
        Value::Object(map) if has_managed_parts(schema, value) => {
            for (name, value) in map {
                let Some(inner) = schema.field_schema(name) else { continue };
                // As upstream, an empty list of separately managed items sets nothing, unlike an empty map.
                let has_parts = has_managed_parts(inner, value)
                    || value.as_array().is_some_and(|list| has_identifiable_items(inner, list));
                let nested_fields =
                    if has_parts { collect_fields(inner, value) } else { FieldSet::default() };
                set.insert_subtree(
                    field_path_element(name),
                    // A declared field with managed parts is not in the set itself, only its parts are. A map
                    // entry is in the set together with its parts.
                    !has_parts || !schema.declares_field(name),
                    nested_fields,
                );
            }
        }
        Value::Array(list) => {
            let item_schema = schema.item_schema();
            for (element, item) in items_by_path_element(schema, list).into_iter().flatten() {
                set.insert_subtree(element, true, collect_fields(item_schema, item));
            }
        }
        _ => {}
    }
    set
}

pub(super) fn compare_objects(schema: MergeSchema<'_>, old: &Value, new: &Value) -> FieldDifference {
    compare_values(schema, Some(old), Some(new)).parts
}

/// The difference between two states of a value: its own, and that of its parts.
#[derive(Default)]
struct ValueDifference {
    is_added: bool,
    is_removed: bool,
    is_modified: bool,
    parts: FieldDifference,
}

impl FieldDifference {
    /// Adds the difference of the part with this path element.
    fn insert_part(&mut self, element: &str, part: ValueDifference) {
        for (set, is_member, children) in [
            (&mut self.added, part.is_added, part.parts.added),
            (&mut self.removed, part.is_removed, part.parts.removed),
            (&mut self.modified, part.is_modified, part.parts.modified),
        ] {
            if is_member || !children.is_empty() {
                set.insert_subtree(element.to_owned(), is_member, children);
            }
        }
    }
}

fn compare_values(schema: MergeSchema<'_>, old: Option<&Value>, new: Option<&Value>) -> ValueDifference {
    let has_zero_fields =
        |value: &Value| value.is_object() && schema.always_written_fields().next().is_some();
    let has_parts = |value: Option<&Value>| {
        value.is_some_and(|value| has_managed_parts(schema, value) || has_zero_fields(value))
    };
    let (old_has_parts, new_has_parts) = (has_parts(old), has_parts(new));
    let mut difference = ValueDifference::default();
    if old_has_parts || new_has_parts {
        match (old, new) {
            (None | Some(Value::Object(_)), None | Some(Value::Object(_))) => {
                let (old, new) = (old.and_then(Value::as_object), new.and_then(Value::as_object));
                difference.parts = compare_fields(schema, old, new);
            }
            (None | Some(Value::Array(_)), None | Some(Value::Array(_))) => {
                let (old, new) = (old.and_then(Value::as_array), new.and_then(Value::as_array));
                match compare_lists(schema, old, new) {
                    Some(parts) => difference.parts = parts,
                    // A list with items that cannot be identified is compared as a whole.
                    None => difference.is_modified = old.is_some() && new.is_some() && old != new,
                }
            }
            (Some(_), Some(_)) => {
                difference.parts.removed = compare_values(schema, old, None).parts.removed;
                difference.parts.added = compare_values(schema, None, new).parts.added;
                (difference.is_removed, difference.is_added, difference.is_modified) = (true, true, true);
            }
            _ => {}
        }
    }
    match (old, new) {
        (None, Some(_)) => difference.is_added = true,
        (Some(_), None) => difference.is_removed = true,
        (Some(old), Some(new)) if !old_has_parts && !new_has_parts && !schema.is_same_value(old, new) => {
            difference.is_modified = true;
        }
        _ => {}
    }
    difference
}

fn compare_fields(
    schema: MergeSchema<'_>,
    old: Option<&Map<String, Value>>,
    new: Option<&Map<String, Value>>,
) -> FieldDifference {
    let mut difference = FieldDifference::default();
    let mut compare_field = |name: &str, old: Option<&Value>, new: Option<&Value>| {
        if let Some(inner) = schema.field_schema(name).filter(|_| old != new) {
            difference.insert_part(&field_path_element(name), compare_values(inner, old, new));
        }
    };
    let always_written: Vec<_> = schema.always_written_fields().collect();
    for field in &always_written {
        let [old, new] = [old, new].map(|object| field.value_or_zero(object?.get(&*field.name)));
        compare_field(&field.name, old.as_deref(), new.as_deref());
    }
    let is_optional = |name: &str| always_written.iter().all(|field| field.name != name);
    for (name, value) in old.into_iter().flatten().filter(|(name, _)| is_optional(name)) {
        compare_field(name, Some(value), new.and_then(|new| new.get(name)));
    }
    for (name, value) in new.into_iter().flatten().filter(|(name, _)| is_optional(name)) {
        if old.is_none_or(|old| !old.contains_key(name)) {
            compare_field(name, None, Some(value));
        }
    }
    difference
}

/// Returns `None` if the items of a list cannot be identified.
fn compare_lists(
    schema: MergeSchema<'_>,
    old: Option<&Vec<Value>>,
    new: Option<&Vec<Value>>,
) -> Option<FieldDifference> {
    let old_items = items_by_path_element(schema, old.map_or(&[], Vec::as_slice))?;
    let new_items = items_by_path_element(schema, new.map_or(&[], Vec::as_slice))?;
    let item_schema = schema.item_schema();
    let (old_positions, new_positions) = (first_positions(&old_items), first_positions(&new_items));
    let mut difference = FieldDifference::default();
    for (i, (element, item)) in old_items.iter().enumerate() {
        if old_positions.get(element.as_str()) == Some(&i) {
            let new_item = new_positions.get(element.as_str()).map(|index| new_items[*index].1);
            difference.insert_part(element, compare_values(item_schema, Some(item), new_item));
        }
    }
    for (i, (element, item)) in new_items.iter().enumerate() {
        if new_positions.get(element.as_str()) == Some(&i) && !old_positions.contains_key(element.as_str()) {
            difference.insert_part(element, compare_values(item_schema, None, Some(item)));
        }
    }
    Some(difference)
}

/// Returns the index of the first item with each path element.
fn first_positions<'i>(items: &'i [(String, &Value)]) -> HashMap<&'i str, usize> {
    items.iter().enumerate().rev().map(|(i, (element, _))| (element.as_str(), i)).collect()
}

/// Returns unknown fields, values of the wrong type, and list items without a key or with a duplicate key.
pub(super) fn validate_value(schema: MergeSchema<'_>, value: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    collect_field_errors(schema, value, &mut Vec::new(), &mut errors);
    errors
}

/// Maximum number of reported errors.
const MAX_FIELD_ERRORS: usize = 32;

fn collect_field_errors(
    schema: MergeSchema<'_>,
    value: &Value,
    path: &mut Vec<String>,
    errors: &mut Vec<FieldError>,
) {
    if errors.len() >= MAX_FIELD_ERRORS {
        return;
    }
    let mut report =
        |path: &[String], message: String| errors.push(FieldError { path: path.to_vec(), message });
    match (schema.merge_type(), value) {
        (MergeType::Struct | MergeType::Map, Value::Object(fields)) => {
            for (name, value) in fields {
                path.push(field_path_element(name));
                match schema.field_schema(name) {
                    Some(inner) => collect_field_errors(inner, value, path, errors),
                    None => errors.push(FieldError {
                        path: path.clone(),
                        message: "field not declared in schema".into(),
                    }),
                }
                path.pop();
            }
        }
        (MergeType::Struct | MergeType::Map, other) if !other.is_null() => {
            report(path, format!("expected map, got {other}"));
        }
        (MergeType::Set | MergeType::ListMap, Value::Array(list)) => {
            collect_list_errors(schema, list, path, errors)
        }
        (MergeType::Set | MergeType::ListMap, other) if !other.is_null() => {
            report(path, format!("expected list, got {other}"));
        }
        _ => {}
    }
}

fn collect_list_errors(
    schema: MergeSchema<'_>,
    list: &[Value],
    path: &mut Vec<String>,
    errors: &mut Vec<FieldError>,
) {
    let inner = schema.item_schema();
    let mut seen_elements = std::collections::HashSet::new();
    for (i, item) in list.iter().enumerate() {
        let element = match schema.merge_type() {
            MergeType::ListMap => keyed_item_path_element(schema, item).ok_or_else(|| {
                let names: Vec<String> = schema.list_keys().map(|(key, _)| format!("{key:?}")).collect();
                format!(
                    "element {i}: associative list with keys has an element that omits all key fields [{}] \
                     (and doesn't have default values for any key fields)",
                    names.join(" ")
                )
            }),
            _ => Ok(value_path_element(item)),
        };
        match element {
            Ok(element) => {
                path.push(element.clone());
                if !seen_elements.insert(element.clone()) {
                    let message = format!(
                        "duplicate entries for key {}",
                        super::field_set::format_field_path(&[element])
                    );
                    errors.push(FieldError { path: path[..path.len() - 1].to_vec(), message });
                } else if schema.merge_type() == MergeType::ListMap {
                    collect_field_errors(inner, item, path, errors);
                }
                path.pop();
            }
            Err(message) => errors.push(FieldError { path: path.clone(), message }),
        }
    }
}
