//! CEL functions for lists, optional values, and the namespaces `math`, `sets`, `lists` and others.

use super::context::EvaluationContext;
use super::format_value::format_value;
use super::value::{CelValue, FunctionResult, evaluation_error, saturating_int};
use super::{CelError, strings, versions};
use std::cmp::Ordering;

/// Calls a method of a list or an optional value, or `size`.
pub fn call_list_function<'v>(
    context: &mut EvaluationContext,
    name: &str,
    args: &[CelValue<'v>],
) -> FunctionResult<'v> {
    let [receiver, rest @ ..] = args else { return Ok(None) };
    match (name, receiver, rest) {
        ("hasValue", CelValue::Optional(value), []) => return Ok(Some(CelValue::Bool(value.is_some()))),
        ("value", CelValue::Optional(Some(value)), []) => return Ok(Some((**value).clone())),
        ("value", CelValue::Optional(None), []) => return evaluation_error("optional.none() dereference"),
        ("size", receiver, []) if receiver.entry_count().is_some() => {
            return Ok(Some(CelValue::Int(saturating_int(receiver.entry_count().unwrap_or(0)))));
        }
        _ if !receiver.is_list() => return Ok(None),
        _ => {}
    }
    let items = receiver.items_or_keys()?;
    context.charge_cost(items.len() as u64)?;
    Ok(Some(match (name, rest) {
        ("isSorted", []) => CelValue::Bool(
            items.windows(2).all(|two| two[0].compare(&two[1]).is_some_and(|o| o != Ordering::Greater)),
        ),
        ("sum", []) => sum_items(&items)?,
        ("min", []) => find_min_or_max(&items, "min", Ordering::Less)?,
        ("max", []) => find_min_or_max(&items, "max", Ordering::Greater)?,
        ("indexOf" | "lastIndexOf", [value]) => {
            let mut position = -1;
            for (i, item) in items.iter().enumerate() {
                if context.are_equal(item, value)? {
                    position = saturating_int(i);
                    if name == "indexOf" {
                        break;
                    }
                }
            }
            CelValue::Int(position)
        }
        ("join", []) => CelValue::new_string(join_strings(context, &items, "")?),
        ("join", [CelValue::String(separator)]) => {
            CelValue::new_string(join_strings(context, &items, separator)?)
        }
        ("distinct", []) => CelValue::new_list(remove_duplicates(context, items)?),
        ("reverse", []) => CelValue::new_list(items.into_iter().rev().collect()),
        ("flatten", []) => {
            let mut flat_items = Vec::new();
            for item in items {
                context.charge_cost(item.entry_count().unwrap_or(0) as u64 + 1)?;
                if item.is_list() { flat_items.extend(item.items_or_keys()?) } else { flat_items.push(item) }
            }
            CelValue::new_list(flat_items)
        }
        ("sort", []) => {
            let mut items = items;
            context.charge_cost(items.len() as u64 * 8)?;
            items.sort_by(|a, b| a.compare(b).unwrap_or(Ordering::Equal));
            CelValue::new_list(items)
        }
        ("slice", [CelValue::Int(start), CelValue::Int(end)]) => {
            let range = usize::try_from(*start).ok().zip(usize::try_from(*end).ok());
            match range.and_then(|(start, end)| items.get(start..end)) {
                Some(part) => CelValue::new_list(part.to_vec()),
                None => {
                    return evaluation_error(format!(
                        "cannot slice({start}, {end}), list is length {}",
                        items.len()
                    ));
                }
            }
        }
        ("first", []) => CelValue::new_optional(items.into_iter().next()),
        ("last", []) => CelValue::new_optional(items.into_iter().next_back()),
        _ => return Ok(None),
    }))
}

fn sum_items<'v>(items: &[CelValue<'v>]) -> Result<CelValue<'v>, CelError> {
    let mut total = CelValue::Int(0);
    for item in items {
        total = match (&total, item) {
            (CelValue::Int(a), CelValue::Int(b)) => match a.checked_add(*b) {
                Some(n) => CelValue::Int(n),
                None => return evaluation_error("integer overflow"),
            },
            (CelValue::Int(0), CelValue::Duration(b)) => CelValue::Duration(*b),
            (CelValue::Duration(a), CelValue::Duration(b)) => CelValue::Duration(a + b),
            (a, b) => match (a.as_f64(), b.as_f64()) {
                (Some(a), Some(b)) => CelValue::Double(a + b),
                _ => return evaluation_error("no such overload"),
            },
        };
    }
    Ok(total)
}

fn find_min_or_max<'v>(
    items: &[CelValue<'v>],
    function: &str,
    ordering: Ordering,
) -> Result<CelValue<'v>, CelError> {
    let Some((first, rest)) = items.split_first() else {
        return evaluation_error(format!("{function} called on empty list"));
    };
    let mut best = first;
    for item in rest {
        match item.compare(best) {
            Some(order) if order == ordering => best = item,
            Some(_) => {}
            None => return evaluation_error("no such overload"),
        }
    }
    Ok(best.clone())
}

fn join_strings(
    context: &mut EvaluationContext,
    items: &[CelValue<'_>],
    separator: &str,
) -> Result<String, CelError> {
    // A shared string can occur in the list many times, so the length of the result is charged first.
    context.charge_cost(
        items.iter().map(|item| item.traversal_cost() + separator.len() as u64 / 10 + 1).sum(),
    )?;
    let texts = items.iter().map(|item| match item {
        CelValue::String(text) => Ok(text.as_ref()),
        _ => evaluation_error("no such overload"),
    });
    Ok(texts.collect::<Result<Vec<_>, _>>()?.join(separator))
}

fn remove_duplicates<'v>(
    context: &mut EvaluationContext,
    items: Vec<CelValue<'v>>,
) -> Result<Vec<CelValue<'v>>, CelError> {
    let mut distinct_items: Vec<CelValue<'v>> = Vec::new();
    for item in items {
        let mut is_duplicate = false;
        for other in &distinct_items {
            is_duplicate = is_duplicate || context.are_equal(other, &item)?;
        }
        if !is_duplicate {
            distinct_items.push(item);
        }
    }
    Ok(distinct_items)
}

/// Calls a function in a namespace, such as `optional.of`, `math.greatest` or `sets.contains`.
pub fn call_namespaced_function<'v>(
    context: &mut EvaluationContext,
    namespace: &str,
    name: &str,
    args: &[CelValue<'v>],
) -> FunctionResult<'v> {
    match (namespace, name, args) {
        ("optional", "none", []) => Ok(Some(CelValue::Optional(None))),
        ("optional", "of", [value]) => Ok(Some(CelValue::new_optional(Some(value.clone())))),
        ("optional", "ofNonZeroValue", [value]) => {
            Ok(Some(CelValue::new_optional(Some(value.clone()).filter(|value| !is_zero_value(value)))))
        }
        ("base64", ..) => strings::call_base64_function(name, args),
        ("format", ..) => versions::find_named_format(name, args),
        ("ip", "isCanonical", [CelValue::String(text)]) => match text.parse::<std::net::IpAddr>() {
            Ok(ip) => Ok(Some(CelValue::Bool(ip.to_string() == text.as_ref()))),
            Err(_) => {
                evaluation_error(format!("IP Address {text:?} parse error during conversion from string"))
            }
        },
        ("strings", "quote", [CelValue::String(text)]) => {
            Ok(Some(CelValue::new_string(strings::quote_string(text))))
        }
        ("lists", "range", [CelValue::Int(count)]) => {
            context.charge_cost(u64::try_from(*count).unwrap_or(0))?;
            Ok(Some(CelValue::new_list((0..*count).map(CelValue::Int).collect())))
        }
        ("jsonpatch", "escapeKey", [CelValue::String(key)]) => {
            Ok(Some(CelValue::new_string(key.replace('~', "~0").replace('/', "~1"))))
        }
        ("math", "greatest" | "least", args) => {
            let items = match args {
                [list] if list.is_list() => list.items_or_keys()?,
                values => values.to_vec(),
            };
            let ordering = if name == "least" { Ordering::Less } else { Ordering::Greater };
            find_min_or_max(&items, name, ordering).map(Some)
        }
        ("math", "abs", [CelValue::Int(n)]) => match n.checked_abs() {
            Some(n) => Ok(Some(CelValue::Int(n))),
            None => evaluation_error("integer overflow"),
        },
        ("math", "abs", [CelValue::Double(n)]) => Ok(Some(CelValue::Double(n.abs()))),
        ("math", "ceil", [CelValue::Double(n)]) => Ok(Some(CelValue::Double(n.ceil()))),
        ("math", "floor", [CelValue::Double(n)]) => Ok(Some(CelValue::Double(n.floor()))),
        ("math", "round", [CelValue::Double(n)]) => Ok(Some(CelValue::Double(n.round()))),
        ("sets", "contains", [a, b]) => Ok(Some(CelValue::Bool(is_subset(context, b, a)?))),
        ("sets", "equivalent", [a, b]) => {
            Ok(Some(CelValue::Bool(is_subset(context, a, b)? && is_subset(context, b, a)?)))
        }
        ("sets", "intersects", [a, b]) => {
            for item in a.items_or_keys()? {
                if context.contains_value(b, &item)? {
                    return Ok(Some(CelValue::Bool(true)));
                }
            }
            Ok(Some(CelValue::Bool(false)))
        }
        _ => Ok(None),
    }
}

/// Whether `superset` contains every item of `subset`.
fn is_subset<'v>(
    context: &mut EvaluationContext,
    subset: &CelValue<'v>,
    superset: &CelValue<'v>,
) -> Result<bool, CelError> {
    for item in subset.items_or_keys()? {
        if !context.contains_value(superset, &item)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn is_zero_value(value: &CelValue<'_>) -> bool {
    match value {
        CelValue::Null | CelValue::Optional(None) => true,
        CelValue::Bool(b) => !b,
        CelValue::String(_) => format_value(value).is_empty(),
        other => other.entry_count() == Some(0) || other.as_f64() == Some(0.0),
    }
}
