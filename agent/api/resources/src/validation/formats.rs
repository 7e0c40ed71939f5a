//! The `format` of strings and numbers in schemas. As upstream, unknown formats are ignored.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::Value;

use crate::encoding::json::{array_at, object_at, str_at};
use crate::validation::names;
use crate::values::go_url::GoUrl;

/// Maximum nesting of schemas that is searched.
const MAX_SCHEMA_DEPTH: usize = 64;

/// String formats that upstream knows. They are compared without dashes, so `date-time` is `datetime`.
const STRING_FORMATS: [&str; 27] = [
    "bsonobjectid",
    "byte",
    "cidr",
    "creditcard",
    "date",
    "datetime",
    "duration",
    "email",
    "hexcolor",
    "hostname",
    "ipv4",
    "ipv6",
    "isbn",
    "isbn10",
    "isbn13",
    "k8slongname",
    "k8sshortname",
    "mac",
    "password",
    "rgbcolor",
    "ssn",
    "uri",
    "uuid",
    "uuid3",
    "uuid4",
    "uuid5",
    "",
];

/// Returns the formats in a CRD's schemas that are unknown and therefore ignored.
pub fn unrecognized_formats(definition: &Value) -> Vec<String> {
    let mut unknown_formats = Vec::new();
    for version in array_at(definition, "/spec/versions") {
        collect_unrecognized_formats(&version["schema"]["openAPIV3Schema"], 0, &mut unknown_formats);
    }
    unknown_formats
}

fn collect_unrecognized_formats(schema: &Value, depth: usize, unknown_formats: &mut Vec<String>) {
    if depth > MAX_SCHEMA_DEPTH {
        return;
    }
    let format = str_at(schema, "/format");
    let is_known = match str_at(schema, "/type") {
        "" | "string" => STRING_FORMATS.contains(&format.replace('-', "").as_str()),
        "integer" => ["", "int32", "int64"].contains(&format),
        "number" => ["", "float", "double"].contains(&format),
        _ => format.is_empty(),
    };
    if !is_known && !unknown_formats.iter().any(|existing| existing == format) {
        unknown_formats.push(format.to_owned());
    }
    let composed_schemas = ["/allOf", "/anyOf", "/oneOf"].into_iter().flat_map(|list| array_at(schema, list));
    let single_schemas =
        ["items", "not", "additionalProperties"].into_iter().filter_map(|name| schema.get(name));
    let properties = object_at(schema, "/properties").into_iter().flat_map(|properties| properties.values());
    for inner in composed_schemas.chain(single_schemas).chain(properties) {
        collect_unrecognized_formats(inner, depth + 1, unknown_formats);
    }
}

/// Whether a string has the format. Always true for unknown formats.
pub fn has_format(format: &str, text: &str) -> bool {
    match format {
        "ipv4" => text.parse::<Ipv4Addr>().is_ok(),
        "ipv6" => text.parse::<Ipv6Addr>().is_ok(),
        "cidr" => text.parse::<ipnet::IpNet>().is_ok(),
        "mac" => is_mac(text),
        "uuid" | "uuid3" | "uuid4" | "uuid5" => is_uuid(format, text),
        "byte" => BASE64_STANDARD.decode(text).is_ok(),
        "date" => text.parse::<jiff::civil::Date>().is_ok() && text.len() == 10,
        "date-time" | "datetime" => text.parse::<jiff::Timestamp>().is_ok(),
        "duration" => is_duration(text),
        "email" => is_email(text),
        "hostname" => !text.is_empty() && text.len() <= 253 && text.split('.').all(is_host_label),
        "uri" => GoUrl::parse_request_uri(text).is_ok(),
        "hexcolor" => is_hex_color(text),
        "k8s-short-name" => names::validate_dns_label(text).is_empty(),
        "k8s-long-name" => names::validate_dns_subdomain(text).is_empty(),
        _ => true,
    }
}

/// Whether a number has the format. Always true for unknown formats.
pub fn number_has_format(format: &str, number: &Value) -> bool {
    let in_range = |min: f64, max: f64| number.as_f64().is_some_and(|n| (min..=max).contains(&n));
    match format {
        "int32" => in_range(f64::from(i32::MIN), f64::from(i32::MAX)),
        "int64" => number.as_u64().is_none_or(|n| i64::try_from(n).is_ok()),
        "float" => in_range(f64::from(f32::MIN), f64::from(f32::MAX)),
        _ => true,
    }
}

fn is_mac(text: &str) -> bool {
    let parts: Vec<&str> = text.split([':', '-']).collect();
    matches!(parts.len(), 6 | 8 | 20)
        && parts.iter().all(|p| p.len() == 2 && p.bytes().all(|b| b.is_ascii_hexdigit()))
}

fn is_uuid(format: &str, text: &str) -> bool {
    let hex: String = text.chars().filter(|c| *c != '-').collect();
    if hex.len() != 32 || !hex.bytes().all(|b| b.is_ascii_hexdigit()) || text.len() > 36 {
        return false;
    }
    match format.strip_prefix("uuid") {
        Some("") | None => true,
        Some(version) => hex.get(12..13) == Some(version),
    }
}

/// Whether this is a Go duration such as `1h30m`. As upstream, days (`d`) and weeks (`w`) are also allowed.
fn is_duration(text: &str) -> bool {
    const UNITS: [&str; 9] = ["ns", "us", "µs", "ms", "s", "m", "h", "d", "w"];
    let mut rest = text.trim_start_matches(['+', '-']);
    if rest.is_empty() {
        return false;
    }
    while !rest.is_empty() {
        let number_end = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        if number_end == 0 {
            return false;
        }
        let unit_start = rest[number_end..].trim_start();
        let end = unit_start.find(|c: char| c.is_ascii_digit()).unwrap_or(unit_start.len());
        let unit = unit_start[..end].trim();
        let is_zero = unit.is_empty() && &rest[..number_end] == "0";
        if !is_zero && !UNITS.contains(&unit) {
            return false;
        }
        rest = unit_start[end..].trim_start();
    }
    true
}

fn is_email(text: &str) -> bool {
    let Some((local, host)) = text.rsplit_once('@') else { return false };
    !local.is_empty()
        && !local.contains(char::is_whitespace)
        && (host.split('.').all(is_host_label) || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok())
}

fn is_host_label(label: &str) -> bool {
    let bytes = label.as_bytes();
    (1..=63).contains(&bytes.len())
        && bytes.iter().all(|b| b.is_ascii_alphanumeric() || *b == b'-')
        && bytes.first() != Some(&b'-')
        && bytes.last() != Some(&b'-')
}

fn is_hex_color(text: &str) -> bool {
    let digits = text.strip_prefix('#').unwrap_or(text);
    matches!(digits.len(), 3 | 6) && digits.bytes().all(|b| b.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_accept_only_valid_values() {
        for (format, valid_text, invalid_text) in [
            ("ipv4", "10.0.0.1", "10.0.0"),
            ("ipv6", "fe80::1", "10.0.0.1"),
            ("cidr", "10.0.0.0/8", "10.0.0.0"),
            ("mac", "00:11:22:33:44:55", "00:11"),
            ("uuid", "123e4567-e89b-12d3-a456-426614174000", "123"),
            ("uuid4", "123e4567-e89b-42d3-a456-426614174000", "123e4567-e89b-12d3-a456-426614174000"),
            ("byte", "aGk=", "a"),
            ("date", "2026-11-24", "24.11.2026"),
            ("date-time", "2026-11-24T15:00:00Z", "2026-11-24"),
            ("duration", "1h30m", "soon"),
            ("email", "a@example.com", "a"),
            ("hostname", "pi-1.local", "-x"),
            ("uri", "https://example.com/a", "example"),
        ] {
            assert!(has_format(format, valid_text), "{format} {valid_text}");
            assert!(!has_format(format, invalid_text), "{format} {invalid_text}");
        }
        assert!(has_format("made-up", "anything"));
        assert!(
            number_has_format("int32", &5.into()) && !number_has_format("int32", &5_000_000_000_i64.into())
        );
    }
}
