//! Gives scalars the types that Kubernetes' YAML library (go-yaml 2) gives them, and converts them to JSON.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::Value;

#[derive(Debug, thiserror::Error)]
pub(super) enum ScalarError {
    #[error("the value is not a valid !!{0}")]
    WrongType(String),
    #[error("JSON has no infinite or undefined numbers: put the value in quotes")]
    NotFinite,
}

/// Converts a scalar. `tag` is the name in a tag such as `!!str`; other tags are passed as an empty name.
pub(super) fn resolve_scalar(text: &str, is_plain: bool, tag: Option<&str>) -> Result<Value, ScalarError> {
    let Some(tag) = tag else { return if is_plain { resolve_plain(text) } else { Ok(text.into()) } };
    let wrong_type = || ScalarError::WrongType(tag.to_owned());
    let has_type: fn(&Value) -> bool = match tag {
        "null" => Value::is_null,
        "bool" => Value::is_boolean,
        "int" => |value| value.is_i64() || value.is_u64(),
        "float" => Value::is_number,
        "binary" => {
            let base64: String = text.split_ascii_whitespace().collect();
            let bytes = BASE64_STANDARD.decode(base64).map_err(|_| wrong_type())?;
            return Ok(String::from_utf8_lossy(&bytes).into());
        }
        _ => return Ok(text.into()),
    };
    Some(resolve_plain(text)?).filter(has_type).ok_or_else(wrong_type)
}

/// Whether `text`, which YAML 1.1 reads as `value`, is a string to readers of YAML 1.2: `yes`, `0644` or `1_000`.
pub(super) fn is_ambiguous_scalar(text: &str, value: &Value) -> bool {
    match value {
        Value::Bool(_) => !text.eq_ignore_ascii_case("true") && !text.eq_ignore_ascii_case("false"),
        Value::Number(_) => {
            let digits = split_sign(text).1;
            let has_leading_zero = digits.len() > 1 && digits.starts_with('0');
            text.contains('_') || (has_leading_zero && digits.bytes().all(|byte| byte.is_ascii_digit()))
        }
        _ => false,
    }
}

fn resolve_plain(text: &str) -> Result<Value, ScalarError> {
    Ok(match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" | "true" | "True" | "TRUE" => true.into(),
        "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" | "false" | "False" | "FALSE" => false.into(),
        ".nan" | ".NaN" | ".NAN" => return Err(ScalarError::NotFinite),
        _ if matches!(split_sign(text).1, ".inf" | ".Inf" | ".INF") => return Err(ScalarError::NotFinite),
        _ => parse_number(text).unwrap_or_else(|| text.into()),
    })
}

/// Returns whether a number is negative, and its text without the sign.
fn split_sign(text: &str) -> (bool, &str) {
    (text.starts_with('-'), text.strip_prefix(['+', '-']).unwrap_or(text))
}

fn parse_number(text: &str) -> Option<Value> {
    if !text.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '+' | '-' | '.'))
        || text.starts_with("._")
    {
        return None;
    }
    let text = text.replace('_', "");
    parse_integer(&text).or_else(|| parse_float(&text))
}

fn parse_integer(text: &str) -> Option<Value> {
    let (is_negative, unsigned) = split_sign(text);
    let (radix, digits) = match unsigned.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, unsigned.get(2..)?),
        [b'0', b'o' | b'O', ..] => (8, unsigned.get(2..)?),
        [b'0', b'b' | b'B', ..] => (2, unsigned.get(2..)?),
        [b'0', ..] => (8, unsigned),
        _ => (10, unsigned),
    };
    let magnitude = u64::from_str_radix(digits, radix).ok().filter(|_| !digits.starts_with('+'))?;
    if is_negative { 0_i64.checked_sub_unsigned(magnitude).map(Value::from) } else { Some(magnitude.into()) }
}

fn parse_float(text: &str) -> Option<Value> {
    let number = text.parse::<f64>().ok().filter(|number| number.is_finite())?;
    // Go writes whole numbers without a fraction, so `1.0` and `1e3` are valid in integer fields.
    let is_integer = number.fract() == 0.0 && number.abs() < i64::MAX as f64;
    Some(if is_integer { (number as i64).into() } else { number.into() })
}
