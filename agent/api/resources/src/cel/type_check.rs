//! Checks a CEL expression before it is evaluated: undeclared variables and functions, undefined fields,
//! operators without a matching overload.

use super::eval::{FUNCTION_NAMESPACES, find_type};
use super::lexer::CompileError;
use super::parser::{ComprehensionKind, Expr, ExprKind, for_each_operand};
use super::value::unescape_field_name;
use crate::schema::{AdditionalProperties, StructuralSchema, ValueType};

/// Variables with their schemas if these are known, the innermost last.
type VariableSchemas<'a> = Vec<(&'a str, Option<&'a StructuralSchema>)>;

/// Checks an expression and returns the schema of its result if it is known.
pub fn check_types<'a>(
    root: &'a Expr,
    variables: &[(&'a str, Option<&'a StructuralSchema>)],
) -> Result<Option<&'a StructuralSchema>, CompileError> {
    infer_schema(root, &mut variables.to_vec())
}

/// Whether the expression can return a bool, as far as its type is known. `schema` is that of its result.
pub fn can_return_bool(expr: &Expr, schema: Option<&StructuralSchema>) -> bool {
    match &expr.kind {
        ExprKind::Null
        | ExprKind::Int(_)
        | ExprKind::Uint(_)
        | ExprKind::Double(_)
        | ExprKind::String(_)
        | ExprKind::Bytes(_)
        | ExprKind::List(_)
        | ExprKind::Map(_)
        | ExprKind::Negate(_) => false,
        ExprKind::Binary { operator, .. } => !["+", "-", "*", "/", "%"].contains(operator),
        ExprKind::Comprehension { kind, .. } => {
            matches!(kind, ComprehensionKind::All | ComprehensionKind::Exists | ComprehensionKind::ExistsOne)
        }
        ExprKind::Call { target: None, name, .. } => {
            !["size", "string", "int", "uint", "double", "bytes", "type", "timestamp", "duration"]
                .contains(&name.as_str())
        }
        ExprKind::Call { target: Some(_), name, .. } => !NON_BOOL_METHODS.contains(&name.as_str()),
        ExprKind::Conditional { if_true, if_false, .. } => {
            can_return_bool(if_true, schema) && can_return_bool(if_false, schema)
        }
        ExprKind::Bind { body, .. } => can_return_bool(body, schema),
        ExprKind::Identifier(_)
        | ExprKind::Select { is_optional: false, .. }
        | ExprKind::Index { is_optional: false, .. } => {
            schema.is_none_or(|schema| matches!(schema.value_type, ValueType::Boolean | ValueType::Any))
        }
        _ => true,
    }
}

pub fn uses_variable(expr: &Expr, name: &str) -> bool {
    let mut is_used = matches!(&expr.kind, ExprKind::Identifier(used_name) if used_name == name);
    for_each_operand(expr, &mut |inner| is_used = is_used || uses_variable(inner, name));
    is_used
}

/// Checks an expression recursively and returns the schema of its result if it is known.
fn infer_schema<'a>(
    expr: &'a Expr,
    variables: &mut VariableSchemas<'a>,
) -> Result<Option<&'a StructuralSchema>, CompileError> {
    match &expr.kind {
        ExprKind::Identifier(name) => {
            match variables.iter().rev().find(|(variable_name, _)| variable_name == name) {
                Some((_, schema)) => Ok(*schema),
                None if find_type(name).is_some() => Ok(None),
                None => Err((expr.offset, format!("undeclared reference to '{name}' (in container '')"))),
            }
        }
        ExprKind::Select { operand, field, .. } | ExprKind::HasField { operand, field } => {
            let operand = infer_schema(operand, variables)?;
            select_field_schema(expr.offset, operand, field)
        }
        ExprKind::Index { operand, index, .. } => {
            let operand = infer_schema(operand, variables)?;
            infer_schema(index, variables)?;
            Ok(operand.and_then(element_schema))
        }
        ExprKind::Call { target, name, arguments } => {
            let is_namespace = |target: &Expr| matches!(&target.kind, ExprKind::Identifier(namespace) if FUNCTION_NAMESPACES.contains(&namespace.as_str()));
            if let Some(target) = target.as_deref().filter(|target| !is_namespace(target)) {
                infer_schema(target, variables)?;
            }
            for argument in arguments {
                infer_schema(argument, variables)?;
            }
            if target.is_none() && !GLOBAL_FUNCTIONS.contains(&name.as_str()) {
                return Err((expr.offset, format!("undeclared reference to '{name}' (in container '')")));
            }
            Ok(None)
        }
        ExprKind::Comprehension { kind, range, variable_names, filter, body } => {
            let schema = infer_schema(range, variables)?;
            let outer_count = variables.len();
            let is_map = schema.is_some_and(|schema| schema.items.is_none());
            for (i, name) in variable_names.iter().enumerate() {
                let variable_schema = match kind {
                    ComprehensionKind::OptMap | ComprehensionKind::OptFlatMap => schema,
                    _ if i + 1 == variable_names.len() && !is_map => schema.and_then(element_schema),
                    _ => None,
                };
                variables.push((name, variable_schema));
            }
            let filter_error =
                filter.iter().map(|filter| infer_schema(filter, variables)).find_map(Result::err);
            let result = match filter_error {
                Some(error) => Err(error),
                None => infer_schema(body, variables),
            };
            variables.truncate(outer_count);
            result.map(|_| schema.filter(|_| *kind == ComprehensionKind::Filter && !is_map))
        }
        ExprKind::Binary { operator, left, right } => {
            let (a, b) = (infer_schema(left, variables)?, infer_schema(right, variables)?);
            match (infer_scalar_type(left, a), infer_scalar_type(right, b)) {
                (Some(a), Some(b)) if !has_overload(operator, a, b) => {
                    let message =
                        format!("found no matching overload for '_{operator}_' applied to '({a}, {b})'");
                    Err((expr.offset, message))
                }
                _ => Ok(None),
            }
        }
        ExprKind::Conditional { condition, if_true, if_false } => {
            infer_schema(condition, variables)?;
            let (if_true, if_false) = (infer_schema(if_true, variables)?, infer_schema(if_false, variables)?);
            // Both branches have the same type. The schema of an object is dropped because the other branch
            // can have other fields.
            Ok(if_true.or(if_false).filter(|schema| schema.value_type != ValueType::Object))
        }
        ExprKind::Bind { name, value, body } => {
            let schema = infer_schema(value, variables)?;
            variables.push((name, schema));
            let result = infer_schema(body, variables);
            variables.pop();
            result
        }
        _ => {
            let mut operands = Vec::new();
            for_each_operand(expr, &mut |expr| operands.push(expr));
            for expr in operands {
                infer_schema(expr, variables)?;
            }
            Ok(None)
        }
    }
}

/// Returns the CEL type of a scalar expression if it is known.
fn infer_scalar_type(expr: &Expr, schema: Option<&StructuralSchema>) -> Option<&'static str> {
    match &expr.kind {
        ExprKind::Bool(_) | ExprKind::Not(_) => Some("bool"),
        ExprKind::Int(_) => Some("int"),
        ExprKind::Double(_) => Some("double"),
        ExprKind::String(_) => Some("string"),
        ExprKind::Identifier(_)
        | ExprKind::Select { is_optional: false, .. }
        | ExprKind::Index { is_optional: false, .. } => {
            let schema = schema.filter(|schema| !schema.nullable && !schema.is_int_or_string)?;
            match schema.value_type {
                ValueType::Boolean => Some("bool"),
                ValueType::Integer | ValueType::Int32 | ValueType::Int64 => Some("int"),
                ValueType::Number => Some("double"),
                // Strings with a format can become timestamps, durations or bytes.
                ValueType::String
                    if schema.constraints.as_ref().is_none_or(|limits| limits.format.is_empty()) =>
                {
                    Some("string")
                }
                _ => None,
            }
        }
        _ => None,
    }
}

/// Whether the operator accepts these types. Numbers of different types can only be compared.
fn has_overload(operator: &str, left: &str, right: &str) -> bool {
    let is_number = |name: &str| ["int", "double"].contains(&name);
    match operator {
        "==" | "!=" | "<" | "<=" | ">" | ">=" => left == right || (is_number(left) && is_number(right)),
        "+" | "-" | "*" | "/" | "%" => left == right,
        _ => true,
    }
}

/// Methods that never return a bool.
const NON_BOOL_METHODS: [&str; 18] = [
    "size",
    "trim",
    "lowerAscii",
    "upperAscii",
    "replace",
    "split",
    "substring",
    "charAt",
    "indexOf",
    "lastIndexOf",
    "join",
    "format",
    "reverse",
    "find",
    "findAll",
    "sum",
    "asInteger",
    "asApproximateFloat",
];

/// Functions that are called without a receiver.
const GLOBAL_FUNCTIONS: [&str; 22] = [
    "isSemver",
    "semver",
    "size",
    "string",
    "int",
    "uint",
    "double",
    "bool",
    "bytes",
    "dyn",
    "type",
    "timestamp",
    "duration",
    "matches",
    "isQuantity",
    "quantity",
    "isURL",
    "url",
    "isIP",
    "ip",
    "isCIDR",
    "cidr",
];

fn select_field_schema<'a>(
    offset: usize,
    schema: Option<&'a StructuralSchema>,
    field: &str,
) -> Result<Option<&'a StructuralSchema>, CompileError> {
    let Some(schema) = schema else { return Ok(None) };
    // The metadata of an embedded object has more fields than its schema declares.
    if schema.is_embedded_resource && field == "metadata" {
        return Ok(None);
    }
    if let Some(property) = schema.property(field).or_else(|| schema.property(&unescape_field_name(field))) {
        return Ok(Some(property));
    }
    match &schema.additional_properties {
        Some(AdditionalProperties::Schema(schema)) => Ok(Some(schema)),
        Some(AdditionalProperties::Any | AdditionalProperties::Forbidden) => Ok(None),
        None if schema.value_type == ValueType::Object
            && !schema.preserves_unknown_fields
            && !schema.fields().is_empty()
            && !schema.is_embedded_resource =>
        {
            Err((offset, format!("undefined field '{field}'")))
        }
        None => Ok(None),
    }
}

/// Returns the schema of a list's items or a map's values.
fn element_schema(schema: &StructuralSchema) -> Option<&StructuralSchema> {
    schema.items.as_deref().or_else(|| schema.additional_schema())
}
