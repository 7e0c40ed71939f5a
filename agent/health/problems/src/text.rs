//! Makes text from the cluster safe for the page, and formats times and amounts for people.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, Time};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use resources::values::time::format_duration_without_years;
use std::fmt;

pub const MAX_NAME_CHARS: usize = 256;
pub const MAX_MESSAGE_CHARS: usize = 1024;
/// Lists such as roles, ports and external IPs are truncated to this length.
pub const MAX_LIST_ITEMS: usize = 32;

/// Truncates text to `max_chars` characters and replaces unsafe characters. Control characters could break
/// the output of a terminal, and characters that change the text direction could disguise text.
pub fn sanitize_text(text: &str, max_chars: usize) -> String {
    let mut chars = text.chars();
    let mut truncated_text: String = chars.by_ref().take(max_chars).map(replace_unsafe_char).collect();
    if chars.next().is_some() {
        truncated_text.push('…');
    }
    truncated_text
}

/// Sanitizes the log of a container. Keeps its lines, removes the colors of terminals, and keeps only the last
/// `max_bytes` bytes.
pub fn sanitize_log(text: &str, max_bytes: usize) -> String {
    let mut start = text.len().saturating_sub(max_bytes);
    while !text.is_char_boundary(start) {
        start += 1;
    }
    let mut log = String::with_capacity(text.len() - start);
    let mut chars = text[start..].chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '\u{1b}' if chars.next_if_eq(&'[').is_some() => {
                // A control sequence ends with the first character from this range (ECMA-48, section 5.4).
                for parameter in chars.by_ref() {
                    if matches!(parameter, '@'..='~') {
                        break;
                    }
                }
            }
            '\r' if chars.peek() == Some(&'\n') => {}
            '\n' | '\t' => log.push(c),
            c => log.push(replace_unsafe_char(c)),
        }
    }
    log
}

/// Sanitizes a short text, such as a name, an address or a reason.
pub fn sanitize_name(text: &str) -> String {
    sanitize_text(text, MAX_NAME_CHARS)
}

pub(crate) fn sanitize_message(text: &str) -> String {
    sanitize_text(text, MAX_MESSAGE_CHARS)
}

pub(crate) fn format_duration(duration: SignedDuration) -> String {
    format_duration_without_years(duration.as_secs())
}

/// Like `sanitize_name`, but `None` becomes an empty string.
pub fn sanitize_optional_name(text: Option<&str>) -> String {
    text.map(sanitize_name).unwrap_or_default()
}

/// Sanitizes a list of names, and truncates it to `MAX_LIST_ITEMS`.
pub fn sanitize_names<'a>(items: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    items.into_iter().take(MAX_LIST_ITEMS).map(sanitize_name).collect()
}

fn replace_unsafe_char(c: char) -> char {
    match c {
        '\n' | '\t' => ' ',
        '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => {
            char::REPLACEMENT_CHARACTER
        }
        c if c.is_control() => char::REPLACEMENT_CHARACTER,
        c => c,
    }
}

/// Formats thousandths of a CPU as `kubectl top` does.
pub fn format_millicores(millicores: u64) -> String {
    format!("{millicores}m")
}

/// The path of the status page with a filter for one object.
pub fn filtered_page_path(namespace: &str, name: &str) -> String {
    format!("/?namespace={}&q={}", encode_url_component(namespace), encode_url_component(name))
}

pub fn workload_page_path(kind: &str, namespace: &str, name: &str) -> String {
    format!("/workloads/{}", [namespace, kind, name].map(encode_url_component).join("/"))
}

pub fn encode_url_component(text: &str) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, RESERVED).to_string()
}

/// An optional timestamp of an API object.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectTime(pub Option<Timestamp>);

impl ObjectTime {
    /// False for an unknown time and for a time far in the future, so that neither can hide a problem.
    pub(crate) fn is_within(self, limit: SignedDuration, now: Timestamp) -> bool {
        self.0.is_some_and(|time| now.duration_since(time).abs() < limit)
    }

    /// False for an unknown time.
    pub(crate) fn is_past_by(self, limit: SignedDuration, now: Timestamp) -> bool {
        self.0.is_some_and(|time| now.duration_since(time) >= limit)
    }

    pub(crate) fn date_and_time(self) -> String {
        self.0.map(|time| time.strftime("%Y-%m-%d at %H:%M UTC").to_string()).unwrap_or_default()
    }

    /// The time since this timestamp in at most two units, such as `45s`, `3m20s`, `5h12m` or `4d`.
    pub fn age(self, now: Timestamp) -> String {
        match self.0 {
            Some(time) => format_duration_without_years(now.as_second().saturating_sub(time.as_second())),
            None => "–".to_owned(),
        }
    }

    pub fn time_of_day(self) -> String {
        match self.0 {
            Some(time) => time.strftime("%H:%M:%S UTC").to_string(),
            None => "an unknown time".to_owned(),
        }
    }
}

/// Formats the time as RFC 3339 with seconds, as Kubernetes does. `None` becomes an empty string.
impl fmt::Display for ObjectTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(time) => write!(f, "{}", time.strftime("%Y-%m-%dT%H:%M:%SZ")),
            None => Ok(()),
        }
    }
}

impl serde::Serialize for ObjectTime {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Some(_) => serializer.collect_str(self),
            None => serializer.serialize_none(),
        }
    }
}

impl From<Option<&Time>> for ObjectTime {
    fn from(time: Option<&Time>) -> Self {
        Self(time.map(|time| time.0))
    }
}

impl From<Option<&MicroTime>> for ObjectTime {
    fn from(time: Option<&MicroTime>) -> Self {
        Self(time.map(|time| time.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_have_at_most_two_units() {
        let table = [
            (-5, "0s"),
            (0, "0s"),
            (119, "119s"),
            (120, "2m"),
            (200, "3m20s"),
            (600, "10m"),
            (10_799, "179m"),
            (18_720, "5h12m"),
            (28_800, "8h"),
            (172_800, "2d"),
            (176_400, "2d1h"),
            (864_000, "10d"),
        ];
        let now = Timestamp::from_second(1_700_000_000).unwrap();
        for (seconds, expected) in table {
            let time = Timestamp::from_second(1_700_000_000 - seconds).unwrap();
            assert_eq!(ObjectTime(Some(time)).age(now), expected, "{seconds}");
        }
        assert_eq!(ObjectTime(None).age(now), "–");
    }

    #[test]
    fn sanitized_text_is_truncated_and_has_no_unsafe_characters() {
        assert_eq!(sanitize_text("abcdef", 3), "abc…");
        assert_eq!(sanitize_text("abc", 3), "abc");
        assert_eq!(sanitize_text("a\r\nb\u{202e}c\0\u{85}", 20), "a\u{fffd} b\u{fffd}c\u{fffd}\u{fffd}");
        let long = vec!["x"; 1000];
        assert_eq!(sanitize_names(long).len(), MAX_LIST_ITEMS);
    }

    #[test]
    fn log_keeps_its_last_lines_without_colors() {
        let log = "first\n\u{1b}[1;31mred\u{1b}[0m\ttab\r\nnull\0 \u{202e}\n";
        assert_eq!(sanitize_log(log, 1000), "first\nred\ttab\nnull\u{fffd} \u{fffd}\n");
        assert_eq!(sanitize_log("one\ntwö", 3), "wö");
        assert_eq!(sanitize_log("one\ntwö", 1), "");
    }

    #[test]
    fn times_are_formatted_as_in_kubernetes() {
        let time = ObjectTime(Some(Timestamp::from_second(1_700_000_000).unwrap()));
        assert_eq!(time.to_string(), "2023-11-14T22:13:20Z");
        assert_eq!(serde_json::to_string(&time).unwrap(), "\"2023-11-14T22:13:20Z\"");
        assert_eq!(serde_json::to_string(&ObjectTime(None)).unwrap(), "null");
    }
}
