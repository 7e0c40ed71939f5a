//! Type conversions and number formats of CEL, with the rules of Go's `strconv` package.

use super::format_value::format_value;
use super::value::{CelValue, evaluation_error};
use super::{CelError, time};
use std::rc::Rc;

/// 2^63 and 2^64: the smallest doubles that overflow `int` and `uint`.
const INT_OVERFLOW: f64 = 9_223_372_036_854_775_808.0;
const UINT_OVERFLOW: f64 = 18_446_744_073_709_551_616.0;

/// Implements the conversion functions of CEL, such as `int("5")` and `string(1.5)`.
#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "ranges are checked")]
pub fn convert_value<'v>(target_type: &str, value: &CelValue<'v>) -> Result<CelValue<'v>, CelError> {
    let int_overflow = || CelError::EvaluationFailed("integer overflow".to_owned());
    let uint_overflow = || CelError::EvaluationFailed("unsigned integer overflow".to_owned());
    let conversion_error = || {
        CelError::EvaluationFailed(format!(
            "type conversion error from '{}' to '{target_type}'",
            value.type_name()
        ))
    };
    Ok(match (target_type, value) {
        ("dyn", value) => value.clone(),
        ("type", value) => CelValue::Type(value.type_name()),
        ("string", CelValue::Bytes(bytes)) => match String::from_utf8(bytes.to_vec()) {
            Ok(text) => CelValue::new_string(text),
            Err(_) => return evaluation_error("invalid UTF-8 in bytes, cannot convert to string"),
        },
        ("string", CelValue::Null | CelValue::Json(..) | CelValue::List(_) | CelValue::Map(_)) => {
            return evaluation_error("no such overload");
        }
        ("string", CelValue::Double(number)) => CelValue::new_string(format_shortest(*number)),
        ("string", value) => CelValue::new_string(format_value(value)),
        ("int", CelValue::Int(n)) => CelValue::Int(*n),
        ("int", CelValue::Uint(n)) => CelValue::Int(i64::try_from(*n).map_err(|_| int_overflow())?),
        ("int", CelValue::Double(n)) if *n > -INT_OVERFLOW && *n < INT_OVERFLOW => CelValue::Int(*n as i64),
        ("int", CelValue::Double(_)) => return Err(int_overflow()),
        ("int", CelValue::String(text)) => CelValue::Int(text.parse().map_err(|_| conversion_error())?),
        ("int", CelValue::Timestamp(timestamp)) => CelValue::Int(timestamp.as_second()),
        ("int", CelValue::Duration(span)) => CelValue::Int(i64::try_from(*span).map_err(|_| int_overflow())?),
        ("uint", CelValue::Uint(n)) => CelValue::Uint(*n),
        ("uint", CelValue::Int(n)) => CelValue::Uint(u64::try_from(*n).map_err(|_| uint_overflow())?),
        ("uint", CelValue::Double(n)) if *n >= 0.0 && *n < UINT_OVERFLOW => CelValue::Uint(*n as u64),
        ("uint", CelValue::Double(_)) => return Err(uint_overflow()),
        // Unlike Rust, Go accepts no sign here.
        ("uint", CelValue::String(text)) if text.starts_with('+') => return Err(conversion_error()),
        ("uint", CelValue::String(text)) => CelValue::Uint(text.parse().map_err(|_| conversion_error())?),
        ("double", CelValue::String(text)) => {
            CelValue::Double(parse_double(text).ok_or_else(conversion_error)?)
        }
        ("double", value) if value.as_f64().is_some() => CelValue::Double(value.as_f64().unwrap_or(0.0)),
        ("bool", CelValue::Bool(b)) => CelValue::Bool(*b),
        ("bool", CelValue::String(text)) => match text.as_ref() {
            "1" | "t" | "T" | "true" | "TRUE" | "True" => CelValue::Bool(true),
            "0" | "f" | "F" | "false" | "FALSE" | "False" => CelValue::Bool(false),
            _ => return Err(conversion_error()),
        },
        ("bytes", CelValue::String(text)) => CelValue::Bytes(Rc::new(text.as_bytes().to_vec())),
        ("bytes", CelValue::Bytes(bytes)) => CelValue::Bytes(Rc::clone(bytes)),
        ("duration", CelValue::String(text)) => CelValue::Duration(time::parse_duration(text)?),
        _ => return evaluation_error("no such overload"),
    })
}

/// Parses a decimal number as `strconv.ParseFloat` does: refuses numbers that overflow, and allows
/// underscores between digits.
fn parse_double(text: &str) -> Option<f64> {
    let bytes = text.as_bytes();
    let is_digit =
        |index: Option<usize>| index.and_then(|index| bytes.get(index)).is_some_and(u8::is_ascii_digit);
    let mut underscores = text.match_indices('_').map(|(index, _)| index);
    if !underscores.all(|index| is_digit(index.checked_sub(1)) && is_digit(Some(index + 1))) {
        return None;
    }
    let number: f64 = text.replace('_', "").parse().ok()?;
    let is_word = text.bytes().any(|byte| b"nN".contains(&byte));
    let has_sign = text.starts_with(['+', '-']);
    let is_valid = if number.is_nan() { !has_sign } else { number.is_finite() || is_word };
    is_valid.then_some(number)
}

/// Formats a number as Go's `%g` does: `1.5`, or `1e+06` for a million or more.
fn format_shortest(number: f64) -> String {
    if !number.is_finite() {
        return format_non_finite(number, "+Inf", "-Inf");
    }
    let scientific = format!("{number:e}");
    let (digits, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    if (-4..6).contains(&exponent) { number.to_string() } else { format_with_exponent(digits, exponent) }
}

/// Formats an exponent as Go does, with a sign and at least two digits: `1.5e+06`.
fn format_with_exponent(digits: &str, exponent: i32) -> String {
    let sign = if exponent < 0 { '-' } else { '+' };
    format!("{digits}e{sign}{:02}", exponent.abs())
}

/// Formats a number in scientific notation with `precision` digits after the point.
pub fn format_scientific(number: f64, precision: usize) -> String {
    if !number.is_finite() {
        return format_non_finite(number, "Infinity", "-Infinity");
    }
    let text = format!("{number:.precision$e}");
    let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    format_with_exponent(digits, exponent.parse().unwrap_or(0))
}

/// Formats a number with `precision` digits after the point.
pub fn format_fixed(number: f64, precision: usize) -> String {
    if number.is_finite() {
        format!("{number:.precision$}")
    } else {
        format_non_finite(number, "Infinity", "-Infinity")
    }
}

fn format_non_finite(number: f64, infinity: &str, negative_infinity: &str) -> String {
    let text = if number.is_nan() {
        "NaN"
    } else if number > 0.0 {
        infinity
    } else {
        negative_infinity
    };
    text.to_owned()
}
