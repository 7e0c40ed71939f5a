//! Formats ages as kubectl does, and converts RFC 3339 times. Nothing here reads a clock.

/// Formats a duration as kubectl prints ages: `5m30s`, `3h`, `2d3h`.
pub fn format_human_duration(seconds: i64) -> String {
    let minutes = seconds / 60;
    let hours = minutes / 60;
    let days = hours / 24;
    match seconds {
        ..-1 => "<invalid>".to_owned(),
        -1 => "0s".to_owned(),
        0..120 => format!("{seconds}s"),
        120..600 => format_two_units(minutes, "m", seconds % 60, "s"),
        600..10_800 => format!("{minutes}m"),
        10_800..28_800 => format_two_units(hours, "h", minutes % 60, "m"),
        28_800..172_800 => format!("{hours}h"),
        172_800..691_200 => format_two_units(days, "d", hours % 24, "h"),
        691_200..63_072_000 => format!("{days}d"),
        63_072_000..252_288_000 => format_two_units(days / 365, "y", days % 365, "d"),
        _ => format!("{}y", days / 365),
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
    fn rfc3339_times_are_parsed_and_formatted() {
        assert_eq!(parse_rfc3339("2016-03-21T21:06:00Z"), Some(1_458_594_360));
        assert_eq!(format_rfc3339(1_458_594_360), "2016-03-21T21:06:00Z");
        assert_eq!(format_age("2016-03-21T21:06:00Z", 1_458_594_370), "10s");
        assert_eq!(format_age("", 0), "<unknown>");
    }
}
