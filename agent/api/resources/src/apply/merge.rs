//! Merges an applied configuration into a live object, and removes sets of fields from it.

use std::collections::HashMap;

use serde_json::{Map, Value};

use super::compare::{has_managed_parts, items_by_path_element, keyed_item_path_element, value_path_element};
use super::field_set::{FieldSet, field_path_element};
use super::merge_schema::{MergeSchema, MergeType};

/// Returns the live value with all applied fields. Fields that are only in the live value stay.
pub(super) fn merge_values(schema: MergeSchema<'_>, live: &Value, applied: &Value) -> Value {
    match (live, applied) {
        (Value::Object(live), Value::Object(applied)) if schema.merge_type() != MergeType::Atomic => {
            let mut merged_fields = live.clone();
            for (name, value) in applied {
                let value = match (live.get(name), schema.field_schema(name)) {
                    (Some(old), Some(inner)) => merge_values(inner, old, value),
                    _ => value.clone(),
                };
                merged_fields.insert(name.clone(), value);
            }
            Value::Object(merged_fields)
        }
        (Value::Array(live), Value::Array(list)) => {
            match (items_by_path_element(schema, live), items_by_path_element(schema, list)) {
                (Some(live), Some(applied)) => merge_list_items(schema.item_schema(), &live, &applied).into(),
                _ => applied.clone(),
            }
        }
        // Like an empty map or list, null sets no parts. The parts of other managers stay.
        (_, Value::Null) if has_managed_parts(schema, live) => live.clone(),
        _ => applied.clone(),
    }
}

/// Returns whether `applied` sets an atomic map, list or struct. If so, `path` becomes the path of the first
/// one.
pub(super) fn find_atomic_field(schema: MergeSchema<'_>, applied: &Value, path: &mut Vec<String>) -> bool {
    let mut check_nested = |element: &str, schema: MergeSchema<'_>, value: &Value| {
        path.push(element.to_owned());
        let is_atomic = find_atomic_field(schema, value, path);
        if !is_atomic {
            path.pop();
        }
        is_atomic
    };
    match applied {
        Value::Object(_) if schema.merge_type() == MergeType::Atomic => true,
        Value::Object(fields) => fields.iter().any(|(name, value)| {
            schema
                .field_schema(name)
                .is_some_and(|field_schema| check_nested(&field_path_element(name), field_schema, value))
        }),
        Value::Array(list) => match items_by_path_element(schema, list) {
            Some(items) => {
                let item_schema = schema.item_schema();
                schema.merge_type() == MergeType::ListMap
                    && items.iter().any(|(element, item)| check_nested(element, item_schema, item))
            }
            None => schema.merge_type() != MergeType::Untyped,
        },
        _ => false,
    }
}

/// Applied items keep their order; a live-only item stays after its predecessor.
fn merge_list_items(
    schema: MergeSchema<'_>,
    live: &[(String, &Value)],
    applied: &[(String, &Value)],
) -> Vec<Value> {
    let live_positions: HashMap<&str, usize> =
        live.iter().enumerate().rev().map(|(i, (element, _))| (element.as_str(), i)).collect();
    let applied_elements: HashMap<&str, ()> =
        applied.iter().map(|(element, _)| (element.as_str(), ())).collect();
    let mut merged_items = Vec::with_capacity(live.len() + applied.len());
    let mut merged_elements: HashMap<&str, ()> = HashMap::new();
    let mut remaining_live = live.iter().peekable();
    for (element, item) in applied {
        while let Some((other, value)) = remaining_live.next_if(|(other, _)| {
            !applied_elements.contains_key(other.as_str()) || merged_elements.contains_key(other.as_str())
        }) {
            if !applied_elements.contains_key(other.as_str()) {
                merged_items.push((*value).clone());
            }
        }
        if merged_elements.insert(element, ()).is_none() {
            merged_items.push(match live_positions.get(element.as_str()) {
                Some(index) => merge_values(schema, live[*index].1, item),
                None => (*item).clone(),
            });
        }
    }
    merged_items.extend(
        remaining_live
            .filter(|(other, _)| !applied_elements.contains_key(other.as_str()))
            .map(|(_, value)| (*value).clone()),
    );
    merged_items
}

/// Removes the fields and list items in `set`, and objects and lists that are empty afterwards.
pub(super) fn remove_field_set(schema: MergeSchema<'_>, value: &mut Value, set: &FieldSet) {
    match value {
        Value::Object(fields) if schema.merge_type() != MergeType::Atomic => {
            remove_object_fields(schema, fields, set)
        }
        Value::Array(list) => {
            let inner = schema.item_schema();
            list.retain_mut(|item| {
                let element = match schema.merge_type() {
                    MergeType::Set => Some(value_path_element(item)),
                    MergeType::ListMap => keyed_item_path_element(schema, item),
                    _ => None,
                };
                match element.and_then(|element| set.get_path_element(&element)) {
                    Some((true, _)) => false,
                    Some((false, nested_set)) => {
                        remove_field_set(inner, item, nested_set);
                        true
                    }
                    None => true,
                }
            });
        }
        _ => {}
    }
}

fn remove_object_fields(schema: MergeSchema<'_>, fields: &mut Map<String, Value>, set: &FieldSet) {
    fields.retain(|name, value| {
        let Some(inner) = schema.field_schema(name) else { return true };
        match set.get_path_element(&field_path_element(name)) {
            Some((true, _)) => false,
            Some((false, nested_set)) => {
                remove_field_set(inner, value, nested_set);
                !is_empty_container(value)
            }
            None => true,
        }
    });
}

fn is_empty_container(value: &Value) -> bool {
    match value {
        Value::Object(fields) => fields.is_empty(),
        Value::Array(list) => list.is_empty(),
        _ => false,
    }
}
