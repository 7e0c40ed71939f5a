//! What the targets in `tests/fuzz` call. Each function panics if a parser breaks a rule. The property tests below
//! call the same functions.

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::json;

use crate::custom::json_path::JsonPath;
use crate::kinds::cron::CronSchedule;
use crate::schema::SchemaPattern;
use crate::selectors::field_selector::FieldSelector;
use crate::selectors::label_selector::Selector;
use crate::validation::formats::has_format;
use crate::values::go_url::GoUrl;
use crate::values::quantity::ResourceQuantity;
use crate::{find_builtin_by_kind, percent_decode};

/// Reads the input as each of the small languages in fields and query parameters. Canonical forms are stable, and the
/// next run of a schedule is in the future.
pub fn check_values(input: &[u8]) {
    let Ok(text) = str::from_utf8(input) else { return };
    let object = json!({"metadata": {"name": "a"}, "a": [{"b": 1}, {"c": "x"}]});
    if let Ok(selector) = Selector::parse(text) {
        assert_eq!(Selector::parse(&selector.to_string()), Ok(selector));
    }
    if let Ok(selector) =
        FieldSelector::parse(text, find_builtin_by_kind("v1", "Pod").expect("a built-in kind"))
    {
        selector.matches(&object);
    }
    if let Ok(quantity) = ResourceQuantity::parse(text) {
        let canonical = quantity.to_string();
        assert_eq!(ResourceQuantity::parse(&canonical).expect("a canonical form").to_string(), canonical);
        let _ = (quantity.value(), quantity.milli_value());
    }
    if let Ok(schedule) = CronSchedule::parse(text) {
        let now = Timestamp::UNIX_EPOCH;
        assert!(schedule.next(now, &TimeZone::UTC).is_none_or(|next| next > now));
    }
    if let Some(path) = JsonPath::parse(text) {
        path.select_values(&object);
    }
    if let Ok(url) = GoUrl::parse(text) {
        let _ = (url.hostname(), url.port(), url.query_parameters().count());
    }
    for format in ["duration", "email", "hexcolor", "hostname", "mac", "uri", "uuid4"] {
        has_format(format, text);
    }
    let _ = (percent_decode(text), SchemaPattern::compile_regex(text));
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn urls_and_patterns_do_not_panic(text in r"(http://|//|\\[pQEwdx]|%[0-9a-f]{0,2}|[-a1:@/?#&=.^*|é(){}\[\]]){0,12}") {
            check_values(text.as_bytes());
        }
    }
}
