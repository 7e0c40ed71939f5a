//! CEL functions for timestamps and durations.

use jiff::Timestamp;
use jiff::tz::TimeZone;

use super::CelError;
use super::time::{NANOS_PER_HOUR, parse_duration, parse_timestamp};
use super::value::{CelValue, FunctionResult, evaluation_error};

pub fn add_duration<'v>(timestamp: Timestamp, nanos: i128) -> Result<CelValue<'v>, CelError> {
    let sum = timestamp.as_nanosecond().checked_add(nanos).and_then(|n| Timestamp::from_nanosecond(n).ok());
    sum.map_or_else(|| evaluation_error("timestamp overflow"), |time| Ok(CelValue::Timestamp(time)))
}

/// Calls a function or method for timestamps and durations.
pub fn call_time_function<'v>(name: &str, args: &[CelValue<'v>]) -> FunctionResult<'v> {
    match (name, args) {
        // Unlike `parse_timestamp`, Go requires a time after the date, and an upper-case `T` and `Z`.
        ("timestamp", [CelValue::String(text)]) => match text.as_bytes().get(10) {
            Some(b'T') if !text.ends_with('z') => Ok(Some(CelValue::Timestamp(parse_timestamp(text)?))),
            _ => evaluation_error(format!("parsing time {text:?}: cannot be read as RFC 3339")),
        },
        ("timestamp", [CelValue::Int(seconds)]) => match Timestamp::from_second(*seconds) {
            Ok(timestamp) => Ok(Some(CelValue::Timestamp(timestamp))),
            Err(_) => evaluation_error("range error: timestamp overflow"),
        },
        ("timestamp", [CelValue::Timestamp(timestamp)]) => Ok(Some(CelValue::Timestamp(*timestamp))),
        ("duration", [CelValue::String(text)]) => Ok(Some(CelValue::Duration(parse_duration(text)?))),
        ("duration", [CelValue::Duration(span)]) => Ok(Some(CelValue::Duration(*span))),
        (name, [CelValue::Duration(span)]) => {
            let unit = match name {
                "getHours" => NANOS_PER_HOUR,
                "getMinutes" => 60_000_000_000,
                "getSeconds" => 1_000_000_000,
                "getMilliseconds" => 1_000_000,
                _ => return Ok(None),
            };
            let whole = i64::try_from(span / unit).unwrap_or(i64::MAX);
            Ok(Some(CelValue::Int(whole)))
        }
        (name, [CelValue::Timestamp(timestamp)]) => {
            Ok(timestamp_part(name, &timestamp.to_zoned(TimeZone::UTC)))
        }
        (name, [CelValue::Timestamp(timestamp), CelValue::String(zone)]) => match parse_time_zone(zone) {
            Some(zone) => Ok(timestamp_part(name, &timestamp.to_zoned(zone))),
            None => evaluation_error(format!("unknown time zone {zone}")),
        },
        _ => Ok(None),
    }
}

fn parse_time_zone(text: &str) -> Option<TimeZone> {
    let sign_and_offset =
        text.strip_prefix('-').map(|rest| (-1, rest)).unwrap_or((1, text.trim_start_matches('+')));
    if let Some((hours, minutes)) = sign_and_offset.1.split_once(':') {
        let (hours, minutes): (i32, i32) = (hours.parse().ok()?, minutes.parse().ok()?);
        let seconds = hours.checked_mul(3600)?.checked_add(minutes.checked_mul(60)?)?;
        return jiff::tz::Offset::from_seconds(sign_and_offset.0 * seconds)
            .ok()
            .map(|offset| offset.to_time_zone());
    }
    TimeZone::get(text).ok()
}

fn timestamp_part<'v>(name: &str, time: &jiff::Zoned) -> Option<CelValue<'v>> {
    Some(CelValue::Int(i64::from(match name {
        "getFullYear" => i32::from(time.year()),
        "getMonth" => i32::from(time.month()) - 1,
        "getDate" => i32::from(time.day()),
        "getDayOfMonth" => i32::from(time.day()) - 1,
        "getDayOfYear" => i32::from(time.day_of_year()) - 1,
        "getDayOfWeek" => i32::from(time.weekday().to_sunday_zero_offset()),
        "getHours" => i32::from(time.hour()),
        "getMinutes" => i32::from(time.minute()),
        "getSeconds" => i32::from(time.second()),
        "getMilliseconds" => i32::from(time.millisecond()),
        _ => return None,
    })))
}
