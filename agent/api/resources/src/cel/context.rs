//! The state that CEL functions share during an evaluation: the remaining cost and the compiled patterns.

use std::collections::HashMap;
use std::rc::Rc;

use regex::Regex;

use super::CelError;
use super::value::{CelValue, subtract_json_size};
use crate::schema::SchemaPattern;

pub(super) type EvalResult<T> = std::result::Result<T, CelError>;

/// Maximum nesting of a result. Callers traverse and drop results recursively, which must not overflow the
/// stack.
const MAX_RESULT_DEPTH: usize = 100;
/// Maximum number of compiled regular expressions per evaluation. Most need about 100 KiB, but some need
/// megabytes.
const MAX_COMPILED_PATTERNS: usize = 4;

/// The remaining cost of an evaluation and its compiled patterns.
pub struct EvaluationContext {
    remaining_cost: u64,
    /// Compiled regular expressions, because `matches` is often called for every item of a list.
    compiled_patterns: HashMap<String, Rc<Regex>>,
}

impl EvaluationContext {
    pub fn new(budget: u64) -> Self {
        Self { remaining_cost: budget, compiled_patterns: HashMap::new() }
    }

    pub fn remaining_cost(&self) -> u64 {
        self.remaining_cost
    }

    /// Subtracts a cost; fails if the limit is exceeded.
    pub fn charge_cost(&mut self, cost: u64) -> EvalResult<()> {
        match self.remaining_cost.checked_sub(cost) {
            Some(remaining_cost) => {
                self.remaining_cost = remaining_cost;
                Ok(())
            }
            None => {
                self.remaining_cost = 0;
                Err(CelError::CostLimitExceeded)
            }
        }
    }

    /// Returns the final result, or an error if it is nested too deeply for callers.
    pub fn check_result_depth<'v>(&mut self, value: CelValue<'v>) -> EvalResult<CelValue<'v>> {
        if is_within_depth(&value, MAX_RESULT_DEPTH, &mut self.remaining_cost) {
            Ok(value)
        } else {
            Err(CelError::CostLimitExceeded)
        }
    }

    pub fn compile_pattern(&mut self, text: &str) -> EvalResult<Rc<Regex>> {
        if let Some(cached_regex) = self.compiled_patterns.get(text) {
            return Ok(Rc::clone(cached_regex));
        }
        // Compile time grows with the length of the expression.
        self.charge_cost(text.len() as u64 + 10)?;
        let regex = SchemaPattern::compile_regex(text)
            .map_err(|_| CelError::EvaluationFailed(format!("error parsing regexp: {text}")))?;
        let regex = Rc::new(regex);
        if self.compiled_patterns.len() < MAX_COMPILED_PATTERNS {
            self.compiled_patterns.insert(text.to_owned(), Rc::clone(&regex));
        }
        Ok(regex)
    }

    /// Whether two values are equal. Charges the size of the smaller one.
    pub fn are_equal<'v>(&mut self, a: &CelValue<'v>, b: &CelValue<'v>) -> EvalResult<bool> {
        // The sizes are measured up to a growing limit, so that a much larger value is not traversed
        // completely.
        let mut limit = 16;
        let cost = loop {
            match (measure_size(a, limit), measure_size(b, limit)) {
                (None, None) if limit > self.remaining_cost => {
                    return self.charge_cost(limit).map(|()| false);
                }
                (None, None) => limit *= 4,
                (a, b) => break a.unwrap_or(u64::MAX).min(b.unwrap_or(u64::MAX)),
            }
        };
        self.charge_cost(cost)?;
        if !(a.is_unordered_list() && b.is_list() || b.is_unordered_list() && a.is_list()) {
            return Ok(a.equals(b));
        }
        let (a, b) = (a.items_or_keys()?, b.items_or_keys()?);
        // The product does not fit into a 32-bit `usize`.
        self.charge_cost((a.len() as u64).saturating_mul(b.len() as u64))?;
        let is_subset = |subset: &[CelValue<'v>], superset: &[CelValue<'v>]| {
            subset.iter().all(|item| superset.iter().any(|other| other.equals(item)))
        };
        Ok(a.len() == b.len() && is_subset(&a, &b) && is_subset(&b, &a))
    }

    pub fn contains_value<'v>(&mut self, container: &CelValue<'v>, value: &CelValue<'v>) -> EvalResult<bool> {
        if container.is_map() {
            return Ok(container.get_item(value)?.is_some());
        }
        for item in container.items_or_keys()? {
            if self.are_equal(&item, value)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Whether a value nests at most `depth` levels. Charges every visited part, because a shared part can occur
/// many times.
fn is_within_depth(value: &CelValue<'_>, depth: usize, budget: &mut u64) -> bool {
    let (Some(depth), Some(remaining)) = (depth.checked_sub(1), budget.checked_sub(1)) else { return false };
    *budget = remaining;
    match value {
        CelValue::List(items) => items.iter().all(|item| is_within_depth(item, depth, budget)),
        CelValue::Map(entries) => entries.iter().all(|(_, value)| is_within_depth(value, depth, budget)),
        CelValue::Optional(Some(value)) => is_within_depth(value, depth, budget),
        _ => true,
    }
}

/// Returns the approximate size of a value in cost units; `None` if it exceeds `limit`.
fn measure_size(value: &CelValue<'_>, limit: u64) -> Option<u64> {
    let mut remaining = limit;
    subtract_size(value, &mut remaining)?;
    Some(limit - remaining)
}

fn subtract_size(value: &CelValue<'_>, remaining: &mut u64) -> Option<()> {
    let cost = match value {
        CelValue::Json(json, _) => return subtract_json_size(json, remaining),
        CelValue::List(_) | CelValue::Map(_) => 1,
        other => other.traversal_cost(),
    };
    *remaining = remaining.checked_sub(cost)?;
    match value {
        CelValue::List(items) => items.iter().try_for_each(|item| subtract_size(item, remaining)),
        CelValue::Map(entries) => entries.iter().try_for_each(|(_, value)| subtract_size(value, remaining)),
        CelValue::Optional(Some(value)) => subtract_size(value, remaining),
        _ => Some(()),
    }
}
