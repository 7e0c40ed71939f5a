//! Parses Go durations, formats ages as kubectl does, and converts RFC 3339 times. Nothing here reads a clock.

use jiff::SignedDuration;

/// The units of a Go duration, in nanoseconds.
const DURATION_UNITS: [(&str, i64); 7] = [
    ("ns", 1),
    ("us", 1_000),
    ("µs", 1_000),
    ("ms", 1_000_000),
    ("s", 1_000_000_000),
    ("m", 60_000_000_000),
    ("h", 3_600_000_000_000),
];

/// Parses a duration in the format of Go's `time.ParseDuration`, such as `1h30m` or `-1.5s`. Like there, the
/// nanoseconds must fit in an `i64`. The parser of `jiff` has another syntax: it refuses `30s1m` and `1.5h10m`.
pub fn parse_go_duration(text: &str) -> Option<SignedDuration> {
    let (sign, mut rest) = match text.strip_prefix('-') {
        Some(rest) => (-1, rest),
        None => (1, text.strip_prefix('+').unwrap_or(text)),
    };
    if rest == "0" {
        return Some(SignedDuration::ZERO);
    }
    let is_in_number = |c: char| c.is_ascii_digit() || c == '.';
    let mut total = 0_i64;
    loop {
        let (number, after_number) = rest.split_at(rest.find(|c| !is_in_number(c))?);
        let (unit, after_unit) =
            after_number.split_at(after_number.find(is_in_number).unwrap_or(after_number.len()));
        let (_, unit_nanos) = DURATION_UNITS.iter().find(|(name, _)| *name == unit)?;
        total = total.checked_add(multiply_decimal(number, *unit_nanos)?)?;
        if after_unit.is_empty() {
            return Some(SignedDuration::from_nanos(sign * total));
        }
        rest = after_unit;
    }
}

/// Multiplies a number such as `1`, `1.5`, `1.` or `.5` without the rounding errors of floating point.
fn multiply_decimal(number: &str, mut factor: i64) -> Option<i64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let whole: i64 = if whole.is_empty() && !fraction.is_empty() { 0 } else { whole.parse().ok()? };
    let mut product = whole.checked_mul(factor)?;
    for digit in fraction.chars() {
        factor /= 10;
        product = product.checked_add(i64::from(digit.to_digit(10)?) * factor)?;
    }
    Some(product)
}

/// Formats a duration as kubectl prints ages: `5m30s`, `3h`, `2d3h`, `3y1d`.
pub fn format_human_duration(seconds: i64) -> String {
    let days = seconds / 86_400;
    match seconds {
        ..-1 => "<invalid>".to_owned(),
        -1..63_072_000 => format_duration_without_years(seconds),
        63_072_000..252_288_000 => format_two_units(days / 365, "y", days % 365, "d"),
        _ => format!("{}y", days / 365),
    }
}

/// Like [`format_human_duration`], but days are the largest unit, and any negative duration is `0s`.
pub fn format_duration_without_years(seconds: i64) -> String {
    let (minutes, hours, days) = (seconds / 60, seconds / 3600, seconds / 86_400);
    match seconds {
        ..=0 => "0s".to_owned(),
        1..120 => format!("{seconds}s"),
        120..600 => format_two_units(minutes, "m", seconds % 60, "s"),
        600..10_800 => format!("{minutes}m"),
        10_800..28_800 => format_two_units(hours, "h", minutes % 60, "m"),
        28_800..172_800 => format!("{hours}h"),
        172_800..691_200 => format_two_units(days, "d", hours % 24, "h"),
        _ => format!("{days}d"),
    }
}

/// Formats a duration with two units. The second one is left out if it is zero.
fn format_two_units(big: i64, big_unit: &str, small: i64, small_unit: &str) -> String {
    if small == 0 { format!("{big}{big_unit}") } else { format!("{big}{big_unit}{small}{small_unit}") }
}

/// Converts an RFC 3339 time to seconds since the epoch.
pub fn parse_rfc3339(text: &str) -> Option<i64> {
    text.parse::<jiff::Timestamp>().ok().map(jiff::Timestamp::as_second)
}

/// Formats seconds since the epoch as `metav1.Time`: `2006-01-02T15:04:05Z`. A time that is out of range
/// becomes the epoch.
pub fn format_rfc3339(seconds: i64) -> String {
    jiff::Timestamp::from_second(seconds).unwrap_or_default().to_string()
}

/// Formats how long ago an RFC 3339 time was, for a table column. `now` is in seconds since the epoch.
pub fn format_age(text: &str, now: i64) -> String {
    match parse_rfc3339(text) {
        Some(time_seconds) => format_human_duration(now.saturating_sub(time_seconds)),
        None => "<unknown>".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_formatted_as_by_kubectl() {
        let cases = [
            (-5, "<invalid>"),
            (-1, "0s"),
            (0, "0s"),
            (119, "119s"),
            (120, "2m"),
            (330, "5m30s"),
            (600, "10m"),
            (3 * 3600 - 1, "179m"),
            (3 * 3600, "3h"),
            (3 * 3600 + 300, "3h5m"),
            (8 * 3600, "8h"),
            (47 * 3600, "47h"),
            (51 * 3600, "2d3h"),
            (8 * 86_400, "8d"),
            (3 * 365 * 86_400, "3y"),
            (3 * 365 * 86_400 + 86_400, "3y1d"),
            (9 * 365 * 86_400 + 86_400, "9y"),
        ];
        for (seconds, text) in cases {
            assert_eq!(format_human_duration(seconds), text, "{seconds}");
        }
    }

    #[test]
    fn years_can_be_formatted_as_days() {
        assert_eq!(format_duration_without_years(3 * 365 * 86_400), "1095d");
        assert_eq!(format_duration_without_years(-5), "0s");
    }

    #[test]
    fn go_durations_are_parsed() {
        for (text, nanos) in [
            ("0", 0),
            ("-0", 0),
            ("+1h30m", 5_400_000_000_000),
            ("30s1m", 90_000_000_000),
            ("1.5h10m", 6_000_000_000_000),
            ("-1.5s", -1_500_000_000),
            (".5ms", 500_000),
            ("1.us2µs3ns", 3_003),
            ("9223372036854775807ns", i64::MAX),
        ] {
            assert_eq!(parse_go_duration(text), Some(SignedDuration::from_nanos(nanos)), "{text}");
        }
    }

    #[test]
    fn invalid_go_durations_are_refused() {
        let malformed = ["", "-", "5", "s", ".s", "1d", "1m30", "1 s", "1.2.3s", "1s-1s", "PT5M"];
        let too_long = ["9223372036854775808ns", "2562048h", "2562047.9h", "2562047h1h"];
        for text in malformed.into_iter().chain(too_long) {
            assert_eq!(parse_go_duration(text), None, "{text}");
        }
    }

    proptest::proptest! {
        #[test]
        fn parsing_a_go_duration_never_panics(text in "[-+]?([0-9.]{0,22}[hmsnuµ]{0,2}){0,4}") {
            parse_go_duration(&text);
        }
    }

    #[test]
    fn rfc3339_times_are_parsed_and_formatted() {
        assert_eq!(parse_rfc3339("2016-03-21T21:06:00Z"), Some(1_458_594_360));
        assert_eq!(format_rfc3339(1_458_594_360), "2016-03-21T21:06:00Z");
        assert_eq!(format_age("2016-03-21T21:06:00Z", 1_458_594_370), "10s");
        assert_eq!(format_age("", 0), "<unknown>");
    }
}
