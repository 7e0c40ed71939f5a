//! Parses and formats the timestamps and durations of CEL.

use jiff::Timestamp;
use jiff::tz::TimeZone;

use super::CelError;

pub const NANOS_PER_HOUR: i128 = 3_600_000_000_000;
const DURATION_UNITS: [(&str, i128); 7] = [
    ("ns", 1),
    ("us", 1_000),
    ("µs", 1_000),
    ("ms", 1_000_000),
    ("s", 1_000_000_000),
    ("m", 60_000_000_000),
    ("h", NANOS_PER_HOUR),
];

/// Parses a time in RFC 3339 format, or a date without a time.
pub fn parse_timestamp(text: &str) -> Result<Timestamp, CelError> {
    let date = || {
        text.parse::<jiff::civil::Date>()
            .ok()?
            .to_zoned(TimeZone::UTC)
            .ok()
            .map(|midnight| midnight.timestamp())
    };
    let timestamp = text.parse::<Timestamp>().ok().or_else(|| date().filter(|_| text.len() == 10));
    timestamp.ok_or_else(|| {
        CelError::EvaluationFailed(format!("parsing time {text:?}: cannot be read as RFC 3339"))
    })
}

/// Parses a Go duration such as `1h30m` or `-1.5s`. Returns nanoseconds.
pub fn parse_duration(text: &str) -> Result<i128, CelError> {
    let invalid_duration = || CelError::EvaluationFailed(format!("time: invalid duration {text:?}"));
    let (sign, mut rest) = match text.strip_prefix('-') {
        Some(rest) => (-1, rest),
        None => (1, text.strip_prefix('+').unwrap_or(text)),
    };
    if rest == "0" {
        return Ok(0);
    }
    if rest.is_empty() || rest.len() > 64 {
        return Err(invalid_duration());
    }
    let mut total = 0_i128;
    while !rest.is_empty() {
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.').ok_or_else(invalid_duration)?;
        let (number, unit_and_rest) = rest.split_at(end);
        let unit_end =
            unit_and_rest.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(unit_and_rest.len());
        let (unit, next_part) = unit_and_rest.split_at(unit_end);
        let unit_nanos = DURATION_UNITS
            .iter()
            .find(|(name, _)| *name == unit)
            .map(|(_, n)| *n)
            .ok_or_else(invalid_duration)?;
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let whole: i128 = if whole.is_empty() { 0 } else { whole.parse().map_err(|_| invalid_duration())? };
        let mut nanos = whole.checked_mul(unit_nanos).ok_or_else(invalid_duration)?;
        let mut unit = unit_nanos;
        for digit in fraction.bytes() {
            unit /= 10;
            nanos += i128::from(digit - b'0') * unit;
        }
        total = total.checked_add(nanos).ok_or_else(invalid_duration)?;
        rest = next_part;
    }
    if total > i128::from(i64::MAX) { Err(invalid_duration()) } else { Ok(sign * total) }
}

/// Formats nanoseconds as seconds, as CEL converts durations to strings: `5400s`.
pub fn format_duration(nanos_total: i128) -> String {
    let (seconds, nanos) = (nanos_total / 1_000_000_000, (nanos_total % 1_000_000_000).abs());
    if nanos == 0 {
        return format!("{seconds}s");
    }
    let sign = if nanos_total < 0 && seconds == 0 { "-" } else { "" };
    format!("{sign}{seconds}.{}s", format!("{nanos:09}").trim_end_matches('0'))
}
