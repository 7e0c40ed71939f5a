//! Estimates the cost of a validation rule for the largest object that its schema allows.
//!
//! The result is a lower bound of upstream's estimate, so that no definition is refused that upstream accepts.
//! It counts variables, fields and the iterations over fields of `self`. Operators, functions and iterations over
//! other values count as 0.

use super::parser::{ComprehensionKind, Expr, ExprKind, for_each_operand};
use crate::schema::{StructuralSchema, ValueType};

/// Upstream's limit for a request, which limits the lists and maps without a limit of their own.
const MAX_REQUEST_BYTES: u64 = 3 << 20;
/// The brackets of a list or object, or the quotes of a string.
const DELIMITER_BYTES: u64 = 2;

/// Returns the cost of all evaluations of a rule for one object.
pub fn estimate_rule_cost(rule: &Expr, schema: &StructuralSchema, max_occurrences: Option<u64>) -> u64 {
    let occurrences = max_occurrences.unwrap_or_else(|| MAX_REQUEST_BYTES / (min_json_bytes(schema) + 1));
    CostEstimator { schema, macro_variables: Vec::new() }.cost(rule).saturating_mul(occurrences)
}

struct CostEstimator<'a> {
    /// The schema of `self`. `oldSelf` is not counted, because it can be an optional value.
    schema: &'a StructuralSchema,
    macro_variables: Vec<&'a String>,
}

impl<'a> CostEstimator<'a> {
    fn cost(&mut self, expr: &'a Expr) -> u64 {
        match &expr.kind {
            ExprKind::Identifier(name) => {
                u64::from(self.macro_variables.contains(&name) || self.field_schema(expr).is_some())
            }
            ExprKind::Select { operand, .. } => {
                self.cost(operand).saturating_add(u64::from(self.field_schema(expr).is_some()))
            }
            ExprKind::Conditional { condition, if_true, if_false } => {
                self.cost(condition).saturating_add(self.cost(if_true).max(self.cost(if_false)))
            }
            ExprKind::Comprehension { kind, range, variable_names, filter, body } => {
                // Each iteration also reads and updates the result so far.
                let accumulator_cost =
                    if matches!(kind, ComprehensionKind::All | ComprehensionKind::Exists) { 3 } else { 2 };
                let iterations = self.field_schema(range).map_or(0, max_elements);
                let filter_cost =
                    filter.as_deref().map_or(0, |filter| self.cost_with_variables(variable_names, filter));
                let step_cost = self.cost_with_variables(variable_names, body).saturating_add(filter_cost);
                let loop_cost = step_cost.saturating_add(accumulator_cost).saturating_mul(iterations);
                self.cost(range).saturating_add(loop_cost)
            }
            ExprKind::Bind { name, value, body } => {
                self.cost(value).saturating_add(self.cost_with_variables(std::slice::from_ref(name), body))
            }
            _ => {
                let mut sum = 0_u64;
                for_each_operand(expr, &mut |operand| sum = sum.saturating_add(self.cost(operand)));
                sum
            }
        }
    }

    fn cost_with_variables(&mut self, names: &'a [String], body: &'a Expr) -> u64 {
        let outer_count = self.macro_variables.len();
        self.macro_variables.extend(names);
        let cost = self.cost(body);
        self.macro_variables.truncate(outer_count);
        cost
    }

    /// Returns the schema of a path such as `self.spec.ports`, or `None` for other expressions.
    fn field_schema(&self, expr: &Expr) -> Option<&'a StructuralSchema> {
        match &expr.kind {
            ExprKind::Identifier(name) if name == "self" && !self.macro_variables.contains(&name) => {
                Some(self.schema)
            }
            ExprKind::Select { operand, field, is_optional: false } => {
                self.field_schema(operand)?.property(field)
            }
            _ => None,
        }
    }
}

/// Returns the maximum number of items in a list or entries in a map, and 0 for other values.
fn max_elements(schema: &StructuralSchema) -> u64 {
    // Upstream assumes a comma after each item, and six bytes for the key and punctuation of an entry.
    let (element, overhead_bytes) = match (schema.items.as_deref(), schema.additional_schema()) {
        (Some(item), _) => (item, 1),
        (None, Some(value)) => (value, 6),
        (None, None) => return 0,
    };
    let limit = schema.constraints.as_ref().and_then(|limits| {
        if schema.items.is_some() { limits.item_count.1 } else { limits.property_count.1 }
    });
    limit
        .unwrap_or_else(|| (MAX_REQUEST_BYTES - DELIMITER_BYTES) / (min_json_bytes(element) + overhead_bytes))
}

/// Returns the size of the shortest valid value. It is never less than the size that upstream assumes.
fn min_json_bytes(schema: &StructuralSchema) -> u64 {
    let limits = schema.constraints.as_deref();
    match schema.value_type {
        ValueType::Integer | ValueType::Number => 1,
        ValueType::Boolean => 4,
        ValueType::String => match limits.map(|limits| limits.format.as_str()) {
            Some("duration") => 3,
            Some("date") => 12,
            Some("date-time") => 21,
            _ => DELIMITER_BYTES,
        },
        _ => {
            // A field has two quotes, a colon and a comma.
            let field_bytes = |name: &String| {
                name.len() as u64 + 4 + schema.property(name).map_or(0, min_json_bytes).max(DELIMITER_BYTES)
            };
            let mut required: Vec<&String> = limits.iter().flat_map(|limits| &limits.required).collect();
            // Duplicates in `required` would make this recursion take exponential time in nested objects.
            required.sort_unstable();
            required.dedup();
            DELIMITER_BYTES + required.into_iter().map(field_bytes).sum::<u64>()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::parser::parse_expression;
    use super::*;
    use serde_json::json;

    #[test]
    fn iterations_over_fields_multiply_the_cost() {
        let schema = StructuralSchema::from_json(&json!({"type": "object", "properties": {
            "few": {"type": "array", "maxItems": 10, "items": {"type": "string"}},
            "map": {"type": "object", "maxProperties": 5, "additionalProperties": {"type": "string"}},
            "many": {"type": "array", "items": {"type": "object", "required": ["name"],
                "properties": {"name": {"type": "string"}}}}}}));
        for (rule, expected) in [
            ("has(self.few) ? self.few.size() > 1 : true", 3),
            ("self.few.all(a, a != '')", 2 + 10 * 4),
            ("self.few.all(a, self.map.exists_one(b, a == b))", 2 + 10 * (3 + 2 + 5 * 4)),
            ("self.many.all(a, true)", 2 + 3 * ((MAX_REQUEST_BYTES - 2) / 13)),
            ("self.few.all(self, self.many.all(a, true))", 2 + 10 * 4),
            ("[1, 2].all(a, a > 0)", 0),
        ] {
            let expr = parse_expression(rule).unwrap();
            assert_eq!(estimate_rule_cost(&expr, &schema, Some(2)), 2 * expected, "{rule}");
        }
    }
}
