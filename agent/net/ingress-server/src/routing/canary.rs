//! Sends a part of a route's requests to another version of the application, as the canaries of ingress-nginx do.

use http::header::COOKIE;
use http::{HeaderMap, HeaderName};
use regex::Regex;

use crate::routing::backend::WeightedBackend;

#[derive(Debug)]
pub struct Canary {
    pub rule: CanaryRule,
    pub backend: WeightedBackend,
}

/// The header decides first, then the cookie, and then the weight.
#[derive(Clone, Debug, Default)]
pub struct CanaryRule {
    pub header: Option<HeaderName>,
    /// Without a value or a pattern, the header can be `always` or `never`, like the cookie.
    pub header_value: Option<String>,
    pub header_pattern: Option<Regex>,
    pub cookie: Option<String>,
    pub weight: u32,
    /// Values below 100 count as 100.
    pub total_weight: u32,
}

impl CanaryRule {
    /// `random` is equally distributed.
    pub fn selects(&self, headers: &HeaderMap, random: u32) -> bool {
        let parse_choice = |value: &str| ["always", "never"].contains(&value).then_some(value == "always");
        let header = self.header.as_ref().and_then(|name| headers.get(name)?.to_str().ok());
        let by_header = header.and_then(|value| match (&self.header_value, &self.header_pattern) {
            (Some(expected), _) => (value == expected).then_some(true),
            (None, Some(pattern)) => pattern.is_match(value).then_some(true),
            (None, None) => parse_choice(value),
        });
        let by_cookie = || parse_choice(cookie_value(headers, self.cookie.as_ref()?)?);
        by_header.or_else(by_cookie).unwrap_or(random % self.total_weight.max(100) < self.weight)
    }
}

pub(crate) fn cookie_value<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let cookies = headers.get_all(COOKIE).into_iter().filter_map(|value| value.to_str().ok());
    let mut pairs = cookies.flat_map(|text| text.split(';')).filter_map(|pair| pair.trim().split_once('='));
    pairs.find_map(|(other_name, value)| (other_name == name).then_some(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weight_is_a_part_of_the_total() {
        for (weight, total_weight, expected) in [(0, 0, 0), (30, 0, 300), (100, 100, 1000), (5, 1000, 5)] {
            let rule = CanaryRule { weight, total_weight, ..CanaryRule::default() };
            assert_eq!((0..1000).filter(|random| rule.selects(&HeaderMap::new(), *random)).count(), expected);
        }
    }
}
