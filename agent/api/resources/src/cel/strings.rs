//! CEL functions for strings.

use std::rc::Rc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

use super::context::EvaluationContext;
use super::format_value::{MAX_STRING_LENGTH, format_value};
use super::value::{CelValue, FunctionResult, evaluation_error, saturating_int};
use super::{CelError, convert};

/// Calls a function or method for strings, or a type conversion.
pub fn call_string_function<'v>(
    context: &mut EvaluationContext,
    name: &str,
    args: &[CelValue<'v>],
) -> FunctionResult<'v> {
    let bool = |value: bool| Ok(Some(CelValue::Bool(value)));
    let text = |value: String| Ok(Some(CelValue::new_string(value)));
    match (name, args) {
        ("contains", [CelValue::String(a), CelValue::String(b)]) => bool(a.contains(b.as_ref())),
        ("startsWith", [CelValue::String(a), CelValue::String(b)]) => bool(a.starts_with(b.as_ref())),
        ("endsWith", [CelValue::String(a), CelValue::String(b)]) => bool(a.ends_with(b.as_ref())),
        ("matches", [CelValue::String(a), CelValue::String(b)]) => {
            context.charge_cost(a.len() as u64 / 10 * (b.len() as u64 / 4 + 1) + 1)?;
            bool(context.compile_pattern(b)?.is_match(a))
        }
        ("find", [CelValue::String(a), CelValue::String(b)]) => {
            context.charge_cost(a.len() as u64 / 10 * (b.len() as u64 / 4 + 1) + 1)?;
            text(context.compile_pattern(b)?.find(a).map_or("", |occurrence| occurrence.as_str()).to_owned())
        }
        ("findAll", [CelValue::String(a), CelValue::String(b), rest @ ..]) => {
            context.charge_cost(a.len() as u64 / 10 * (b.len() as u64 / 4 + 1) + 1)?;
            let limit = match rest {
                [CelValue::Int(n)] if *n >= 0 => usize::try_from(*n).unwrap_or(usize::MAX),
                _ => usize::MAX,
            };
            let pattern = context.compile_pattern(b)?;
            let mut occurrences = Vec::new();
            for occurrence in pattern.find_iter(a).take(limit) {
                context.charge_cost(1)?;
                occurrences.push(CelValue::new_string(occurrence.as_str().to_owned()));
            }
            Ok(Some(CelValue::new_list(occurrences)))
        }
        ("size", [CelValue::String(a)]) => Ok(Some(CelValue::Int(saturating_int(a.chars().count())))),
        ("size", [CelValue::Bytes(a)]) => Ok(Some(CelValue::Int(saturating_int(a.len())))),
        ("lowerAscii", [CelValue::String(a)]) => text(a.to_ascii_lowercase()),
        ("upperAscii", [CelValue::String(a)]) => text(a.to_ascii_uppercase()),
        ("trim", [CelValue::String(a)]) => text(a.trim().to_owned()),
        ("reverse", [CelValue::String(a)]) => text(a.chars().rev().collect()),
        ("charAt", [CelValue::String(a), CelValue::Int(index)]) => char_at(a, *index).map(Some),
        ("indexOf", [CelValue::String(a), CelValue::String(b), rest @ ..]) => index_of(a, b, rest).map(Some),
        ("lastIndexOf", [CelValue::String(a), CelValue::String(b), rest @ ..]) => {
            last_index_of(a, b, rest).map(Some)
        }
        ("substring", [CelValue::String(a), CelValue::Int(start), rest @ ..]) => {
            substring(a, *start, rest).map(Some)
        }
        ("replace", [CelValue::String(a), CelValue::String(old), CelValue::String(new), rest @ ..]) => {
            replace_substring(context, a, old, new, rest).map(Some)
        }
        ("split", [CelValue::String(a), CelValue::String(separator), rest @ ..]) => {
            context.charge_cost(a.matches(separator.as_ref()).count() as u64)?;
            split_string(a, separator, rest).map(Some)
        }
        ("format", [CelValue::String(a), format_arguments]) if format_arguments.is_list() => {
            format_string(context, a, &format_arguments.items_or_keys()?).map(Some)
        }
        ("string" | "int" | "uint" | "double" | "bool" | "bytes" | "dyn" | "type", [value]) => {
            convert::convert_value(name, value).map(Some)
        }
        _ => Ok(None),
    }
}

/// Implements `strings.quote(s)`: returns the string as a CEL literal.
pub(super) fn quote_string(text: &str) -> String {
    let mut output = String::from("\"");
    for c in text.chars() {
        match c {
            '\u{7}' => output.push_str("\\a"),
            '\u{8}' => output.push_str("\\b"),
            '\u{c}' => output.push_str("\\f"),
            '\u{b}' => output.push_str("\\v"),
            '\n' => output.push_str("\\n"),
            '\r' => output.push_str("\\r"),
            '\t' => output.push_str("\\t"),
            '\\' | '"' => output.extend(['\\', c]),
            c => output.push(c),
        }
    }
    output.push('"');
    output
}

fn char_at<'v>(text: &str, index: i64) -> Result<CelValue<'v>, CelError> {
    let count = text.chars().count();
    match usize::try_from(index) {
        Ok(index) if index <= count => {
            Ok(CelValue::new_string(text.chars().nth(index).map(String::from).unwrap_or_default()))
        }
        _ => evaluation_error(format!("index out of range: {index}")),
    }
}

fn index_of<'v>(text: &str, substring: &str, rest: &[CelValue<'v>]) -> Result<CelValue<'v>, CelError> {
    let start_index = match rest {
        [] => 0,
        [CelValue::Int(index)] => usize::try_from(*index)
            .map_err(|_| CelError::EvaluationFailed(format!("index out of range: {index}")))?,
        _ => return evaluation_error("no such overload"),
    };
    let start = text.char_indices().nth(start_index).map_or(text.len(), |(offset, _)| offset);
    let position = text[start..]
        .find(substring)
        .map_or(-1, |offset| saturating_int(text[..start + offset].chars().count()));
    Ok(CelValue::Int(position))
}

/// Finds the last occurrence that begins at or before the position in `rest`.
fn last_index_of<'v>(text: &str, substring: &str, rest: &[CelValue<'v>]) -> Result<CelValue<'v>, CelError> {
    let char_count = saturating_int(text.chars().count());
    let end = match rest {
        [] => text.len(),
        [CelValue::Int(index)] if *index < 0 => {
            return evaluation_error(format!("index out of range: {index}"));
        }
        [CelValue::Int(index)] if substring.is_empty() => return Ok(CelValue::Int(*index)),
        [CelValue::Int(index)] if *index >= char_count => return Ok(CelValue::Int(-1)),
        [CelValue::Int(index)] => {
            let index = usize::try_from(*index).unwrap_or(usize::MAX);
            let start = text.char_indices().nth(index).map_or(text.len(), |(offset, _)| offset);
            // An occurrence may begin at `start`, so it can end as many characters later as `substring` has.
            let part_end = text[start..].char_indices().nth(substring.chars().count());
            part_end.map_or(text.len(), |(offset, _)| start + offset)
        }
        _ => return evaluation_error("no such overload"),
    };
    let position =
        text[..end].rfind(substring).map_or(-1, |offset| saturating_int(text[..offset].chars().count()));
    Ok(CelValue::Int(position))
}

fn substring<'v>(text: &str, start: i64, rest: &[CelValue<'v>]) -> Result<CelValue<'v>, CelError> {
    let count = saturating_int(text.chars().count());
    let end = match rest {
        [] => count,
        [CelValue::Int(end)] => *end,
        _ => return evaluation_error("no such overload"),
    };
    if start < 0 || end > count || start > end {
        return evaluation_error(format!("invalid substring range. start: {start}, end: {end}"));
    }
    let (start, end) = (usize::try_from(start).unwrap_or(0), usize::try_from(end).unwrap_or(0));
    Ok(CelValue::new_string(text.chars().skip(start).take(end - start).collect::<String>()))
}

fn replace_substring<'v>(
    context: &mut EvaluationContext,
    text: &str,
    old: &str,
    new: &str,
    rest: &[CelValue<'v>],
) -> Result<CelValue<'v>, CelError> {
    let limit = match rest {
        [CelValue::Int(n)] if *n >= 0 => usize::try_from(*n).unwrap_or(usize::MAX),
        [] | [CelValue::Int(_)] => usize::MAX,
        _ => return evaluation_error("no such overload"),
    };
    let occurrences = if old.is_empty() { text.chars().count() + 1 } else { text.matches(old).count() };
    let size = text.len().saturating_add(occurrences.min(limit).saturating_mul(new.len()));
    context.charge_cost(size as u64 / 10 + 1)?;
    if size > MAX_STRING_LENGTH {
        return Err(CelError::CostLimitExceeded);
    }
    Ok(CelValue::new_string(text.replacen(old, new, limit)))
}

fn split_string<'v>(text: &str, separator: &str, rest: &[CelValue<'v>]) -> Result<CelValue<'v>, CelError> {
    let to_text = |part: &str| CelValue::new_string(part.to_owned());
    let parts = match rest {
        [CelValue::Int(0)] => Vec::new(),
        [CelValue::Int(n)] if *n > 0 && separator.is_empty() => {
            let limit = usize::try_from(*n).unwrap_or(usize::MAX).min(text.chars().count().max(1));
            let rest_start = text.char_indices().nth(limit - 1).map_or(text.len(), |(offset, _)| offset);
            let (single_chars, rest) = text.split_at(rest_start);
            single_chars
                .chars()
                .map(|c| CelValue::new_string(c.to_string()))
                .chain((!rest.is_empty()).then(|| to_text(rest)))
                .collect()
        }
        [CelValue::Int(n)] if *n > 0 => {
            text.splitn(usize::try_from(*n).unwrap_or(usize::MAX), separator).map(to_text).collect()
        }
        [] | [CelValue::Int(_)] if separator.is_empty() => {
            text.chars().map(|c| CelValue::new_string(c.to_string())).collect()
        }
        [] | [CelValue::Int(_)] => text.split(separator).map(to_text).collect(),
        _ => return evaluation_error("no such overload"),
    };
    Ok(CelValue::new_list(parts))
}

/// Implements `"%s is %d".format([a, b])`.
fn format_string<'v>(
    context: &mut EvaluationContext,
    text: &str,
    arguments: &[CelValue<'v>],
) -> Result<CelValue<'v>, CelError> {
    let mut output = String::new();
    let mut remaining_arguments = arguments.iter();
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        if c != '%' {
            output.push(c);
            continue;
        }
        if chars.next_if_eq(&'%').is_some() {
            output.push('%');
            continue;
        }
        let mut precision = None;
        if chars.next_if_eq(&'.').is_some() {
            let mut count = String::new();
            while let Some(digit) = chars.next_if(char::is_ascii_digit) {
                count.push(digit);
            }
            precision = count.parse::<usize>().ok().filter(|n| *n <= 20);
        }
        let (Some(verb), Some(value)) = (chars.next(), remaining_arguments.next()) else {
            return evaluation_error(format!("index {} out of range", arguments.len()));
        };
        let part = match (verb, value) {
            ('f' | 'e', value) => {
                let Some(number) = value.as_f64() else {
                    let kind = value.type_name();
                    return evaluation_error(format!(
                        "error during formatting: {verb} clause can only be used on doubles, ints and uints, was given {kind}"
                    ));
                };
                let write = if verb == 'f' { convert::format_fixed } else { convert::format_scientific };
                write(number, precision.unwrap_or(6))
            }
            ('x' | 'X' | 'b' | 'o', CelValue::Int(n)) => {
                format!("{}{}", if *n < 0 { "-" } else { "" }, format_radix(verb, n.unsigned_abs()))
            }
            ('x' | 'X' | 'b' | 'o', CelValue::Uint(n)) => format_radix(verb, *n),
            ('b', CelValue::Bool(b)) => u8::from(*b).to_string(),
            ('x' | 'X', CelValue::String(text)) => format_hex(verb, text.as_bytes()),
            ('x' | 'X', CelValue::Bytes(bytes)) => format_hex(verb, bytes),
            ('s' | 'd', value) => format_value(value),
            _ => {
                return evaluation_error(format!(
                    "could not parse formatting clause: unrecognized formatting clause \"{verb}\""
                ));
            }
        };
        context.charge_cost(part.len() as u64 / 10 + 1)?;
        output.push_str(&part);
        if output.len() > MAX_STRING_LENGTH {
            return Err(CelError::CostLimitExceeded);
        }
    }
    Ok(CelValue::new_string(output))
}

fn format_radix(verb: char, n: u64) -> String {
    match verb {
        'x' => format!("{n:x}"),
        'X' => format!("{n:X}"),
        'b' => format!("{n:b}"),
        _ => format!("{n:o}"),
    }
}

fn format_hex(verb: char, bytes: &[u8]) -> String {
    if verb == 'x' { hex::encode(bytes) } else { hex::encode_upper(bytes) }
}

/// Implements `base64.encode(bytes)` and `base64.decode(string)`.
pub fn call_base64_function<'v>(name: &str, args: &[CelValue<'v>]) -> FunctionResult<'v> {
    match (name, args) {
        ("encode", [CelValue::Bytes(bytes)]) => {
            Ok(Some(CelValue::new_string(BASE64_STANDARD.encode(bytes.as_slice()))))
        }
        ("decode", [CelValue::String(text)]) => match BASE64_STANDARD.decode(text.as_bytes()) {
            Ok(bytes) => Ok(Some(CelValue::Bytes(Rc::new(bytes)))),
            Err(error) => evaluation_error(error.to_string()),
        },
        _ => Ok(None),
    }
}
