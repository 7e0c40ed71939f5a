//! CEL functions for named formats (`format.dns1123Label().validate(x)`) and semantic versions.

use std::cmp::Ordering;
use std::rc::Rc;

use semver::Version;

use super::CelError;
use super::value::{CelValue, FunctionResult, evaluation_error, saturating_int};
use crate::validation::{formats, names};

/// Returns an error message for each violation of the format; empty if the string is valid.
type FormatValidator = fn(&str) -> Vec<String>;

/// The named formats with their validators.
const NAMED_FORMATS: [(&str, FormatValidator); 13] = [
    ("byte", |text| validate_schema_format("byte", text, "invalid base64")),
    ("date", |text| validate_schema_format("date", text, "invalid date")),
    ("datetime", |text| validate_schema_format("datetime", text, "invalid datetime")),
    ("dns1035Label", names::validate_dns_1035_label),
    ("dns1035LabelPrefix", |text| names::validate_dns_1035_label(&complete_prefix(text))),
    ("dns1123Label", names::validate_dns_label),
    ("dns1123LabelPrefix", |text| names::validate_dns_label(&complete_prefix(text))),
    ("dns1123Subdomain", names::validate_dns_subdomain),
    ("dns1123SubdomainPrefix", |text| names::validate_dns_subdomain(&complete_prefix(text))),
    ("labelValue", names::validate_label_value),
    ("qualifiedName", names::validate_qualified_name),
    ("uri", |text| validate_schema_format("uri", text, "invalid URI")),
    ("uuid", |text| validate_schema_format("uuid", text, "does not match the UUID format")),
];

fn validate_schema_format(format: &str, text: &str, message: &str) -> Vec<String> {
    if formats::has_format(format, text) { Vec::new() } else { vec![message.to_owned()] }
}

/// Replaces a trailing dash: it is allowed in a prefix because more characters follow.
fn complete_prefix(text: &str) -> String {
    match text.strip_suffix('-') {
        Some(rest) if !rest.is_empty() => format!("{rest}a"),
        _ => text.to_owned(),
    }
}

/// Returns a format by name: `format.named('dns1123Label')` or `format.dns1123Label()`.
pub fn find_named_format<'v>(name: &str, args: &[CelValue<'v>]) -> FunctionResult<'v> {
    let find = |name: &str| {
        NAMED_FORMATS.iter().find(|(format, _)| *format == name).map(|(format, _)| CelValue::Format(format))
    };
    Ok(match (name, args) {
        ("named", [CelValue::String(name)]) => Some(CelValue::new_optional(find(name))),
        (name, []) => find(name),
        _ => None,
    })
}

/// Calls a function or method for named formats or semantic versions.
pub fn call_format_or_semver_function<'v>(name: &str, args: &[CelValue<'v>]) -> FunctionResult<'v> {
    Ok(Some(match (name, args) {
        ("validate", [CelValue::Format(format), CelValue::String(text)]) => {
            let validate = NAMED_FORMATS.iter().find(|(format_name, _)| format_name == format);
            let messages = validate.map(|(_, validate)| validate(text)).unwrap_or_default();
            let messages: Vec<CelValue<'v>> = messages.into_iter().map(CelValue::new_string).collect();
            CelValue::new_optional(
                Some(messages).filter(|messages| !messages.is_empty()).map(CelValue::new_list),
            )
        }
        ("isSemver", [CelValue::String(text)]) => CelValue::Bool(Version::parse(text).is_ok()),
        ("isSemver", [CelValue::String(text), CelValue::Bool(lenient)]) => {
            CelValue::Bool(parse_semver(text, *lenient).is_ok())
        }
        ("semver", [CelValue::String(text)]) => CelValue::Semver(Rc::new(parse_semver(text, false)?)),
        ("semver", [CelValue::String(text), CelValue::Bool(lenient)]) => {
            CelValue::Semver(Rc::new(parse_semver(text, *lenient)?))
        }
        (name, [CelValue::Semver(a), CelValue::Semver(b)]) => match (name, a.cmp_precedence(b)) {
            ("isLessThan", order) => CelValue::Bool(order == Ordering::Less),
            ("isGreaterThan", order) => CelValue::Bool(order == Ordering::Greater),
            ("compareTo", order) => CelValue::Int(order as i64),
            _ => return Ok(None),
        },
        (name, [CelValue::Semver(version)]) => match name {
            "major" => CelValue::Int(saturating_int(version.major)),
            "minor" => CelValue::Int(saturating_int(version.minor)),
            "patch" => CelValue::Int(saturating_int(version.patch)),
            _ => return Ok(None),
        },
        _ => return Ok(None),
    }))
}

/// Parses a semantic version. `lenient` also accepts a `v`, missing parts and leading zeros: `v1.02` is
/// 1.2.0.
fn parse_semver(text: &str, lenient: bool) -> Result<Version, CelError> {
    if !lenient {
        return Version::parse(text).or_else(|error| evaluation_error(error.to_string()));
    }
    let text = text.strip_prefix('v').unwrap_or(text);
    if text.split('.').count() < 3 && text.contains(['-', '+']) {
        return evaluation_error("short version cannot contain PreRelease/Build meta data");
    }
    Version::parse(&normalize_semver(text)).or_else(|error| evaluation_error(error.to_string()))
}

fn normalize_semver(text: &str) -> String {
    let (numbers, suffix) = text.split_at(text.find(['-', '+']).unwrap_or(text.len()));
    let mut parts: Vec<&str> = numbers.split('.').collect();
    parts.resize(parts.len().max(3), "0");
    let normalized = parts.iter().map(|part| match part.trim_start_matches('0') {
        "" if !part.is_empty() => "0",
        digits => digits,
    });
    normalized.collect::<Vec<_>>().join(".") + suffix
}
