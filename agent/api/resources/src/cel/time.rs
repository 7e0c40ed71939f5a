//! Parses and formats the timestamps and durations of CEL.

use jiff::Timestamp;
use jiff::tz::TimeZone;

use super::CelError;
use crate::values::time::parse_go_duration;

pub const NANOS_PER_HOUR: i128 = 3_600_000_000_000;
const MAX_DURATION_BYTES: usize = 64;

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
    let is_short = text.strip_prefix(['+', '-']).unwrap_or(text).len() <= MAX_DURATION_BYTES;
    match is_short.then(|| parse_go_duration(text)).flatten() {
        Some(duration) => Ok(duration.as_nanos()),
        None => Err(CelError::EvaluationFailed(format!("time: invalid duration {text:?}"))),
    }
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
