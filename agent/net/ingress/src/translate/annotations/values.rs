//! Parses the values of annotations.

use std::str::FromStr;
use std::time::Duration;

use http::{HeaderValue, StatusCode};
use ipnet::IpNet;

use super::AnnotationError;

/// Accepts what Go's `strconv.ParseBool` accepts.
pub(super) fn parse_bool(value: &str) -> Result<bool, AnnotationError> {
    match value {
        "true" | "True" | "TRUE" | "t" | "T" | "1" => Ok(true),
        "false" | "False" | "FALSE" | "f" | "F" | "0" => Ok(false),
        _ => Err(AnnotationError::invalid("\"true\" or \"false\"")),
    }
}

pub(super) fn parse_number<T: FromStr>(value: &str) -> Result<T, AnnotationError> {
    value.parse().map_err(|_| AnnotationError::invalid("a number"))
}

/// Accepts `60` and `60s`.
pub(super) fn parse_seconds(value: &str) -> Result<Duration, AnnotationError> {
    let seconds: u32 = parse_number(value.strip_suffix('s').unwrap_or(value))?;
    // nginx treats 0 as no time at all, which no request can meet.
    if seconds == 0 {
        Err(AnnotationError::invalid("at least 1"))
    } else {
        Ok(Duration::from_secs(seconds.into()))
    }
}

/// Parses a size as nginx does. Zero means no limit.
pub(super) fn parse_size(value: &str) -> Result<Option<u64>, AnnotationError> {
    let text = value.to_lowercase();
    let units = [("k", 10), ("m", 20), ("g", 30)];
    let with_unit = units.iter().find_map(|(unit, shift)| Some((text.strip_suffix(unit)?, *shift)));
    let (digits, shift) = with_unit.unwrap_or((text.as_str(), 0));
    let size = digits.parse::<u64>().ok().and_then(|number| number.checked_mul(1 << shift));
    let size = size.ok_or_else(|| AnnotationError::invalid("a size such as 8m"))?;
    Ok(Some(size).filter(|size| *size > 0))
}

pub(super) fn parse_redirect_code(value: &str) -> Result<StatusCode, AnnotationError> {
    let code = value.parse::<StatusCode>().ok().filter(StatusCode::is_redirection);
    code.ok_or_else(|| AnnotationError::invalid("a status from 300 to 399"))
}

pub(super) fn parse_path(value: &str) -> Result<String, AnnotationError> {
    if value.starts_with('/') {
        Ok(value.to_owned())
    } else {
        Err(AnnotationError::invalid("an absolute path"))
    }
}

pub(super) fn parse_header_value(value: &str) -> Result<HeaderValue, AnnotationError> {
    HeaderValue::from_bytes(value.as_bytes()).map_err(|_| AnnotationError::invalid("printable text"))
}

pub(crate) fn parse_list(value: &str) -> impl Iterator<Item = &str> {
    value.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// Accepts a network or a single address.
pub(crate) fn parse_network(text: &str) -> Option<IpNet> {
    text.parse().ok().or_else(|| Some(IpNet::from(text.parse::<std::net::IpAddr>().ok()?)))
}

pub(super) fn parse_networks(value: &str) -> Result<Vec<IpNet>, AnnotationError> {
    let networks = parse_list(value).map(parse_network).collect::<Option<Vec<IpNet>>>();
    networks.filter(|networks| !networks.is_empty()).ok_or_else(|| {
        let expected = "addresses or networks such as 192.168.1.0/24, separated by commas";
        AnnotationError::InvalidAccessRule(expected.to_owned())
    })
}

/// Two networks have common addresses only if one contains the other.
pub(super) fn common_networks(first: &[IpNet], second: &[IpNet]) -> Vec<IpNet> {
    let is_in = |network: &IpNet, list: &[IpNet]| list.iter().any(|other| other.contains(network));
    first
        .iter()
        .chain(second)
        .filter(|network| is_in(network, first) && is_in(network, second))
        .copied()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_value_can_have_letters_beyond_ascii_but_no_line_break() {
        assert_eq!(parse_header_value("/küche").ok().unwrap().as_bytes(), "/küche".as_bytes());
        assert!(parse_header_value("a\r\nb").is_err());
    }
}
