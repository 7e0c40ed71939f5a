//! Evaluates a parsed CEL expression.

use super::context::{EvalResult, EvaluationContext};
use super::format_value::format_value;
use super::parser::{ComprehensionKind, Expr, ExprKind};
use super::value::{CelValue, evaluation_error};
use super::{CelError, CelVariables, authorizer, lists, net, strings, time_functions, versions};
use crate::schema::MergeStrategy;
use std::cmp::Ordering;
use std::rc::Rc;

/// The state of one evaluation.
pub struct Evaluator<'a, 'v> {
    variables: &'a CelVariables<'v>,
    /// Variables that macros such as `all` and `cel.bind` define, the innermost last.
    macro_variables: Vec<(&'v str, CelValue<'v>)>,
    pub context: EvaluationContext,
}

impl<'a, 'v> Evaluator<'a, 'v> {
    pub fn new(variables: &'a CelVariables<'v>, budget: u64) -> Self {
        Self { variables, macro_variables: Vec::new(), context: EvaluationContext::new(budget) }
    }

    pub fn evaluate(&mut self, expr: &'v Expr) -> EvalResult<CelValue<'v>> {
        self.context.charge_cost(1)?;
        Ok(match &expr.kind {
            ExprKind::Null => CelValue::Null,
            ExprKind::Bool(b) => CelValue::Bool(*b),
            ExprKind::Int(n) => CelValue::Int(*n),
            ExprKind::Uint(n) => CelValue::Uint(*n),
            ExprKind::Double(n) => CelValue::Double(*n),
            ExprKind::String(text) => CelValue::new_string(text.as_str()),
            ExprKind::Bytes(bytes) => CelValue::Bytes(Rc::new(bytes.clone())),
            ExprKind::Identifier(name) => self.lookup_variable(name)?,
            ExprKind::List(items) => {
                let mut values = Vec::with_capacity(items.len());
                for item in items {
                    match &item.kind {
                        ExprKind::OptionalItem(inner) => match self.evaluate(inner)? {
                            CelValue::Optional(value) => values.extend(value.map(|value| (*value).clone())),
                            _ => return evaluation_error("no such overload"),
                        },
                        _ => values.push(self.evaluate(item)?),
                    }
                }
                CelValue::new_list(values)
            }
            ExprKind::OptionalItem(_) => return evaluation_error("no such overload"),
            ExprKind::Map(entries) => {
                let mut map_entries = Vec::with_capacity(entries.len());
                for entry in entries {
                    match (self.evaluate(&entry.key)?, self.evaluate(&entry.value)?) {
                        (key, CelValue::Optional(value)) if entry.is_optional => {
                            map_entries.extend(value.map(|value| (key, (*value).clone())));
                        }
                        _ if entry.is_optional => return evaluation_error("no such overload"),
                        pair => map_entries.push(pair),
                    }
                }
                CelValue::Map(Rc::new(map_entries))
            }
            ExprKind::Select { operand, field, is_optional } => {
                self.evaluate_select(operand, field, *is_optional)?
            }
            ExprKind::HasField { operand, field } => {
                CelValue::Bool(self.evaluate(operand)?.select_field(field)?.is_some())
            }
            ExprKind::Index { operand, index, is_optional } => {
                self.evaluate_index(operand, index, *is_optional)?
            }
            ExprKind::Call { target, name, arguments } => {
                self.evaluate_call(target.as_deref(), name, arguments)?
            }
            ExprKind::Not(operand) => CelValue::Bool(!expect_bool(&self.evaluate(operand)?)?),
            ExprKind::Negate(operand) => negate(&self.evaluate(operand)?)?,
            ExprKind::Binary { operator, left, right } => self.evaluate_binary(operator, left, right)?,
            ExprKind::Conditional { condition, if_true, if_false } => {
                let branch = if expect_bool(&self.evaluate(condition)?)? { if_true } else { if_false };
                self.evaluate(branch)?
            }
            ExprKind::Comprehension { kind, range, variable_names, filter, body } => {
                self.evaluate_comprehension(*kind, range, variable_names, filter.as_deref(), body)?
            }
            ExprKind::Bind { name, value, body } => {
                let value = self.evaluate(value)?;
                self.evaluate_with_variables(&[(name, value)], body)?
            }
        })
    }

    fn lookup_variable(&self, name: &str) -> EvalResult<CelValue<'v>> {
        let macro_variable = self.macro_variables.iter().rev().find(|(bound_name, _)| *bound_name == name);
        match macro_variable.or_else(|| self.variables.iter().find(|(bound_name, _)| *bound_name == name)) {
            Some((_, value)) => Ok(value.clone()),
            None => match find_type(name) {
                Some(name) => Ok(CelValue::Type(name)),
                None => evaluation_error(format!("undeclared reference to '{name}'")),
            },
        }
    }

    fn evaluate_with_variables(
        &mut self,
        bindings: &[(&'v String, CelValue<'v>)],
        body: &'v Expr,
    ) -> EvalResult<CelValue<'v>> {
        let outer_count = self.macro_variables.len();
        self.macro_variables.extend(bindings.iter().map(|(name, value)| (name.as_str(), value.clone())));
        let result = self.evaluate(body);
        self.macro_variables.truncate(outer_count);
        result
    }

    fn evaluate_select(
        &mut self,
        operand: &'v Expr,
        field: &'v str,
        is_optional: bool,
    ) -> EvalResult<CelValue<'v>> {
        let operand = self.evaluate(operand)?;
        let field_value = match &operand {
            // Selecting a field of an optional value returns an optional value.
            CelValue::Optional(_) => return Ok(CelValue::new_optional(operand.select_field(field)?)),
            _ => operand.select_field(field)?,
        };
        match field_value {
            field_value if is_optional => Ok(CelValue::new_optional(field_value)),
            Some(value) => Ok(value),
            None => evaluation_error(format!("no such key: {field}")),
        }
    }

    fn evaluate_index(
        &mut self,
        operand: &'v Expr,
        index: &'v Expr,
        is_optional: bool,
    ) -> EvalResult<CelValue<'v>> {
        let (operand, index) = (self.evaluate(operand)?, self.evaluate(index)?);
        let element = operand.get_item(&index)?;
        match element {
            element if is_optional || matches!(operand, CelValue::Optional(_)) => {
                Ok(CelValue::new_optional(element))
            }
            Some(value) => Ok(value),
            None if operand.is_list() => {
                evaluation_error(format!("index out of bounds: {}", format_value(&index)))
            }
            None => evaluation_error(format!("no such key: {}", format_value(&index))),
        }
    }

    fn evaluate_binary(
        &mut self,
        operator: &str,
        left: &'v Expr,
        right: &'v Expr,
    ) -> EvalResult<CelValue<'v>> {
        if matches!(operator, "&&" | "||") {
            return self.evaluate_logical(operator == "||", left, right);
        }
        let (a, b) = (self.evaluate(left)?, self.evaluate(right)?);
        self.context.charge_cost(a.traversal_cost().min(b.traversal_cost()))?;
        Ok(match operator {
            "==" => CelValue::Bool(self.context.are_equal(&a, &b)?),
            "!=" => CelValue::Bool(!self.context.are_equal(&a, &b)?),
            "in" => CelValue::Bool(self.context.contains_value(&b, &a)?),
            "<" | "<=" | ">" | ">=" => {
                let Some(order) = a.compare(&b) else { return evaluation_error("no such overload") };
                CelValue::Bool(match operator {
                    "<" => order == Ordering::Less,
                    "<=" => order != Ordering::Greater,
                    ">" => order == Ordering::Greater,
                    _ => order != Ordering::Less,
                })
            }
            "+" => self.add_values(a, b)?,
            _ => evaluate_arithmetic(operator, &a, &b)?,
        })
    }

    /// Evaluates `&&` and `||`. If one side decides the result, errors in the other side are ignored.
    fn evaluate_logical(
        &mut self,
        deciding_value: bool,
        left: &'v Expr,
        right: &'v Expr,
    ) -> EvalResult<CelValue<'v>> {
        let first = self.evaluate(left).and_then(|value| expect_bool(&value));
        if first == Ok(deciding_value) || first == Err(CelError::CostLimitExceeded) {
            return first.map(CelValue::Bool);
        }
        let second = self.evaluate(right).and_then(|value| expect_bool(&value));
        match (first, second) {
            (_, Ok(value)) if value == deciding_value => Ok(CelValue::Bool(deciding_value)),
            (_, Err(CelError::CostLimitExceeded)) => Err(CelError::CostLimitExceeded),
            (Err(error), _) => Err(error),
            (_, second) => second.map(CelValue::Bool),
        }
    }

    fn add_values(&mut self, a: CelValue<'v>, b: CelValue<'v>) -> EvalResult<CelValue<'v>> {
        self.context.charge_cost(a.traversal_cost() + b.traversal_cost())?;
        match (&a, &b) {
            (CelValue::String(a), CelValue::String(b)) => Ok(CelValue::new_string(format!("{a}{b}"))),
            (CelValue::Bytes(a), CelValue::Bytes(b)) => {
                Ok(CelValue::Bytes(Rc::new([a.as_slice(), b.as_slice()].concat())))
            }
            _ if a.is_list() && b.is_list() => self.concat_lists(&a, &b),
            _ => evaluate_arithmetic("+", &a, &b),
        }
    }

    /// Concatenates two lists. If the schema of the first one makes it a set or map, an item with an existing
    /// value or key replaces the old item.
    fn concat_lists(&mut self, a: &CelValue<'v>, b: &CelValue<'v>) -> EvalResult<CelValue<'v>> {
        let mut items = a.items_or_keys()?;
        let original_count = items.len();
        for item in b.items_or_keys()? {
            let index = match a.list_type() {
                MergeStrategy::Set => {
                    items[..original_count].iter().position(|existing| existing.equals(&item))
                }
                MergeStrategy::Map(keys) => {
                    items[..original_count].iter().position(|existing| existing.has_equal_keys(&item, keys))
                }
                _ => None,
            };
            match index {
                Some(index) => items[index] = item,
                None => items.push(item),
            }
            if a.is_unordered_list() {
                self.context.charge_cost(original_count as u64)?;
            }
        }
        Ok(CelValue::new_list(items))
    }

    fn evaluate_comprehension(
        &mut self,
        kind: ComprehensionKind,
        range: &'v Expr,
        variable_names: &'v [String],
        filter: Option<&'v Expr>,
        body: &'v Expr,
    ) -> EvalResult<CelValue<'v>> {
        let range = self.evaluate(range)?;
        self.context.charge_cost(range.traversal_cost())?;
        if matches!(kind, ComprehensionKind::OptMap | ComprehensionKind::OptFlatMap) {
            return self.evaluate_optional_map(kind, &range, variable_names, body);
        }
        let (mut results, mut entries, mut true_count, mut first_error) = (Vec::new(), Vec::new(), 0, None);
        for (i, item) in range.items_or_keys()?.into_iter().enumerate() {
            self.context.charge_cost(1)?;
            let bindings: Vec<(&'v String, CelValue<'v>)> = match variable_names {
                [name] => vec![(name, item.clone())],
                [key, value] if range.is_map() => {
                    vec![(key, item.clone()), (value, range.get_item(&item)?.unwrap_or(CelValue::Null))]
                }
                [index, value] => {
                    vec![(index, CelValue::Int(i64::try_from(i).unwrap_or(i64::MAX))), (value, item.clone())]
                }
                _ => return evaluation_error("no such overload"),
            };
            if let Some(filter) = filter
                && !expect_bool(&self.evaluate_with_variables(&bindings, filter)?)?
            {
                continue;
            }
            let value = self.evaluate_with_variables(&bindings, body);
            match kind {
                ComprehensionKind::Map => results.push(value?),
                ComprehensionKind::TransformMap => entries.push((bindings[0].1.clone(), value?)),
                ComprehensionKind::TransformMapEntry => {
                    let value = value?;
                    for key in value.items_or_keys()? {
                        self.context.charge_cost(1 + entries.len() as u64 / 10)?;
                        if entries
                            .iter()
                            .any(|(existing, _): &(CelValue<'v>, CelValue<'v>)| existing.equals(&key))
                        {
                            return evaluation_error(format!(
                                "insert failed: key {} already exists",
                                format_value(&key)
                            ));
                        }
                        let entry_value = value.get_item(&key)?.unwrap_or(CelValue::Null);
                        entries.push((key, entry_value));
                    }
                }
                ComprehensionKind::SortBy => entries.push((value?, item)),
                ComprehensionKind::OptMap | ComprehensionKind::OptFlatMap => {}
                ComprehensionKind::Filter => results.extend(expect_bool(&value?)?.then_some(item)),
                ComprehensionKind::ExistsOne => true_count += usize::from(expect_bool(&value?)?),
                // As in CEL, an item that decides the result wins over errors of other items.
                ComprehensionKind::All | ComprehensionKind::Exists => {
                    match value.and_then(|value| expect_bool(&value)) {
                        Ok(value) if value == (kind == ComprehensionKind::Exists) => {
                            return Ok(CelValue::Bool(value));
                        }
                        Ok(_) => {}
                        Err(CelError::CostLimitExceeded) => return Err(CelError::CostLimitExceeded),
                        Err(error) => first_error = first_error.or(Some(error)),
                    }
                }
            }
        }
        match (kind, first_error) {
            (_, Some(error)) => Err(error),
            (ComprehensionKind::All, None) => Ok(CelValue::Bool(true)),
            (ComprehensionKind::Exists, None) => Ok(CelValue::Bool(false)),
            (ComprehensionKind::ExistsOne, None) => Ok(CelValue::Bool(true_count == 1)),
            (ComprehensionKind::TransformMap | ComprehensionKind::TransformMapEntry, None) => {
                Ok(CelValue::Map(Rc::new(entries)))
            }
            (ComprehensionKind::SortBy, None) => {
                self.context.charge_cost(entries.len() as u64 * 8)?;
                entries.sort_by(|(a, _), (b, _)| a.compare(b).unwrap_or(Ordering::Equal));
                Ok(CelValue::new_list(entries.into_iter().map(|(_, item)| item).collect()))
            }
            (_, None) => Ok(CelValue::new_list(results)),
        }
    }

    /// Evaluates `optMap` and `optFlatMap`: applies `body` to the contained value, if there is one.
    fn evaluate_optional_map(
        &mut self,
        kind: ComprehensionKind,
        optional: &CelValue<'v>,
        variable_names: &'v [String],
        body: &'v Expr,
    ) -> EvalResult<CelValue<'v>> {
        match (optional, variable_names) {
            (CelValue::Optional(None), _) => Ok(CelValue::Optional(None)),
            (CelValue::Optional(Some(value)), [name]) => {
                let result = self.evaluate_with_variables(&[(name, (**value).clone())], body)?;
                Ok(if kind == ComprehensionKind::OptFlatMap {
                    result
                } else {
                    CelValue::new_optional(Some(result))
                })
            }
            _ => evaluation_error("no such overload"),
        }
    }

    fn evaluate_call(
        &mut self,
        target: Option<&'v Expr>,
        name: &'v str,
        arguments: &'v [Expr],
    ) -> EvalResult<CelValue<'v>> {
        // The name before the dot can be a namespace of functions instead of a value: `math.greatest(a, b)`.
        let namespace = match target {
            Some(Expr { kind: ExprKind::Identifier(namespace), .. })
                if FUNCTION_NAMESPACES.contains(&namespace.as_str())
                    && !self.macro_variables.iter().any(|(bound_name, _)| bound_name == namespace) =>
            {
                Some(namespace.as_str())
            }
            _ => None,
        };
        if let (Some(receiver), "orValue" | "or", [alternative], None) = (target, name, arguments, namespace)
        {
            return match self.evaluate(receiver)? {
                CelValue::Optional(Some(value)) if name == "orValue" => Ok((*value).clone()),
                optional @ CelValue::Optional(Some(_)) => Ok(optional),
                CelValue::Optional(None) => self.evaluate(alternative),
                _ => evaluation_error("no such overload"),
            };
        }
        let mut args = Vec::with_capacity(arguments.len() + 1);
        if let (Some(receiver), None) = (target, namespace) {
            args.push(self.evaluate(receiver)?);
        }
        for argument in arguments {
            args.push(self.evaluate(argument)?);
        }
        let cost: u64 = args.iter().map(CelValue::traversal_cost).sum();
        self.context.charge_cost(cost)?;
        let result = match namespace {
            Some(namespace) => lists::call_namespaced_function(&mut self.context, namespace, name, &args)?,
            None => self.call_function(name, &args)?,
        };
        result.map_or_else(|| evaluation_error(format!("no such overload: {name}")), Ok)
    }

    /// Calls the first function with this name that accepts the arguments.
    fn call_function(&mut self, name: &str, args: &[CelValue<'v>]) -> EvalResult<Option<CelValue<'v>>> {
        if let Some(value) = strings::call_string_function(&mut self.context, name, args)? {
            return Ok(Some(value));
        }
        if let Some(value) = lists::call_list_function(&mut self.context, name, args)? {
            return Ok(Some(value));
        }
        if let Some(value) = time_functions::call_time_function(name, args)? {
            return Ok(Some(value));
        }
        if let Some(value) = authorizer::call_authorizer_method(&mut self.context, name, args)? {
            return Ok(Some(value));
        }
        if let Some(value) = versions::call_format_or_semver_function(name, args)? {
            return Ok(Some(value));
        }
        net::call_kubernetes_function(name, args)
    }
}

/// Names before a dot that are namespaces of functions and not variables.
pub const FUNCTION_NAMESPACES: [&str; 10] =
    ["optional", "math", "sets", "cel", "base64", "jsonpatch", "format", "strings", "lists", "ip"];

/// Returns the CEL type with this name, which can be used as a value: `type(x) == int`.
pub fn find_type(name: &str) -> Option<&'static str> {
    ["bool", "int", "uint", "double", "string", "bytes", "list", "map", "null_type", "type"]
        .into_iter()
        .find(|type_name| *type_name == name)
}

pub fn expect_bool(value: &CelValue<'_>) -> EvalResult<bool> {
    match value {
        CelValue::Bool(b) => Ok(*b),
        _ => evaluation_error("no such overload"),
    }
}

fn negate<'v>(value: &CelValue<'v>) -> EvalResult<CelValue<'v>> {
    match value {
        CelValue::Int(n) => {
            n.checked_neg().map_or_else(|| evaluation_error("integer overflow"), |n| Ok(CelValue::Int(n)))
        }
        CelValue::Double(n) => Ok(CelValue::Double(-n)),
        CelValue::Duration(n) => Ok(CelValue::Duration(-n)),
        _ => evaluation_error("no such overload"),
    }
}

fn evaluate_arithmetic<'v>(operator: &str, a: &CelValue<'v>, b: &CelValue<'v>) -> EvalResult<CelValue<'v>> {
    let int_result =
        |n: Option<i64>| n.map_or_else(|| evaluation_error("integer overflow"), |n| Ok(CelValue::Int(n)));
    let uint_result = |n: Option<u64>| {
        n.map_or_else(|| evaluation_error("unsigned integer overflow"), |n| Ok(CelValue::Uint(n)))
    };
    let divides_by_zero = matches!(b, CelValue::Int(0) | CelValue::Uint(0));
    match (operator, a, b) {
        ("/", CelValue::Int(_), _) | ("/", CelValue::Uint(_), _) if divides_by_zero => {
            evaluation_error("division by zero")
        }
        ("%", _, _) if divides_by_zero => evaluation_error("modulus by zero"),
        ("+", CelValue::Int(a), CelValue::Int(b)) => int_result(a.checked_add(*b)),
        ("-", CelValue::Int(a), CelValue::Int(b)) => int_result(a.checked_sub(*b)),
        ("*", CelValue::Int(a), CelValue::Int(b)) => int_result(a.checked_mul(*b)),
        ("/", CelValue::Int(a), CelValue::Int(b)) => int_result(a.checked_div(*b)),
        ("%", CelValue::Int(a), CelValue::Int(b)) => int_result(a.checked_rem(*b)),
        ("+", CelValue::Uint(a), CelValue::Uint(b)) => uint_result(a.checked_add(*b)),
        ("-", CelValue::Uint(a), CelValue::Uint(b)) => uint_result(a.checked_sub(*b)),
        ("*", CelValue::Uint(a), CelValue::Uint(b)) => uint_result(a.checked_mul(*b)),
        ("/", CelValue::Uint(a), CelValue::Uint(b)) => uint_result(a.checked_div(*b)),
        ("%", CelValue::Uint(a), CelValue::Uint(b)) => uint_result(a.checked_rem(*b)),
        ("+", CelValue::Duration(a), CelValue::Duration(b)) => Ok(CelValue::Duration(a + b)),
        ("-", CelValue::Duration(a), CelValue::Duration(b)) => Ok(CelValue::Duration(a - b)),
        ("+", CelValue::Timestamp(timestamp), CelValue::Duration(span))
        | ("+", CelValue::Duration(span), CelValue::Timestamp(timestamp)) => {
            time_functions::add_duration(*timestamp, *span)
        }
        ("-", CelValue::Timestamp(timestamp), CelValue::Duration(span)) => {
            time_functions::add_duration(*timestamp, -span)
        }
        ("-", CelValue::Timestamp(a), CelValue::Timestamp(b)) => {
            Ok(CelValue::Duration(a.as_nanosecond() - b.as_nanosecond()))
        }
        // Unlike upstream, int and double can be mixed: a whole JSON number without a schema is always an
        // int.
        (_, CelValue::Double(_), CelValue::Double(_) | CelValue::Int(_))
        | (_, CelValue::Int(_), CelValue::Double(_)) => {
            let (a, b) = (a.as_f64().unwrap_or(0.0), b.as_f64().unwrap_or(0.0));
            match operator {
                "+" => Ok(CelValue::Double(a + b)),
                "-" => Ok(CelValue::Double(a - b)),
                "*" => Ok(CelValue::Double(a * b)),
                "/" => Ok(CelValue::Double(a / b)),
                _ => evaluation_error("no such overload"),
            }
        }
        _ => evaluation_error("no such overload"),
    }
}
