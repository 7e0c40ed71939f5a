//! Decides whether a route applies to a request, and which route takes precedence.

use std::cmp::Reverse;

use http::{HeaderMap, HeaderName, Method};
use regex::{Regex, RegexBuilder};
use resources::percent_decode;

/// Maximum size of a compiled expression in bytes. Users could otherwise exhaust the memory of a node.
const MAX_REGEX_SIZE: usize = 1 << 20;

/// Compiles a regular expression of a user.
pub(crate) fn compile_regex(pattern: &str) -> Result<Regex, regex::Error> {
    RegexBuilder::new(pattern).size_limit(MAX_REGEX_SIZE).dfa_size_limit(MAX_REGEX_SIZE).build()
}

/// What a route compares with a request. The path is normalized.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestFacts<'a> {
    pub path: &'a str,
    pub query: Option<&'a str>,
    pub method: &'a Method,
    pub headers: &'a HeaderMap,
}

#[derive(Clone, Debug)]
pub(crate) enum PathMatcher {
    Exact(String),
    /// Matches whole path elements: `/foo` matches `/foo/bar`, but not `/foobar`. It has no slash at the end.
    Prefix(String),
    Regex(Regex),
}

impl PathMatcher {
    pub fn from_prefix(path: &str) -> Self {
        Self::Prefix(path.trim_end_matches('/').to_owned())
    }

    fn is_match(&self, path: &str) -> bool {
        match self {
            Self::Exact(expected) => path == expected,
            Self::Prefix(prefix) => path
                .strip_prefix(prefix.as_str())
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('/')),
            Self::Regex(regex) => regex.is_match(path),
        }
    }

    /// The path or expression as text.
    pub fn as_str(&self) -> &str {
        match self {
            Self::Exact(path) | Self::Prefix(path) => path,
            Self::Regex(regex) => regex.as_str(),
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) enum TextMatcher {
    Exact(String),
    Regex(Regex),
}

impl TextMatcher {
    fn is_match(&self, text: &str) -> bool {
        match self {
            Self::Exact(expected) => text == expected,
            Self::Regex(regex) => regex.is_match(text),
        }
    }
}

/// All conditions have to be met.
#[derive(Clone, Debug)]
pub(crate) struct RequestMatcher {
    pub path: PathMatcher,
    pub method: Option<Method>,
    pub headers: Vec<(HeaderName, TextMatcher)>,
    pub query_parameters: Vec<(String, TextMatcher)>,
}

/// Sorts routes of the same host: the Gateway API defines this order, and that of Ingresses is the same for paths.
pub(crate) type MatchPrecedence = Reverse<(bool, usize, bool, usize, usize)>;

impl RequestMatcher {
    pub fn from_path(path: PathMatcher) -> Self {
        Self { path, method: None, headers: Vec::new(), query_parameters: Vec::new() }
    }

    pub fn is_match(&self, request: &RequestFacts<'_>) -> bool {
        let has_header = |(name, matcher): &(HeaderName, TextMatcher)| {
            let mut values = request.headers.get_all(name).iter();
            values.any(|value| value.to_str().is_ok_and(|text| matcher.is_match(text)))
        };
        let has_parameter = |(name, matcher): &(String, TextMatcher)| {
            query_parameter(request.query.unwrap_or_default(), name)
                .is_some_and(|text| matcher.is_match(&text))
        };
        self.path.is_match(request.path)
            && self.method.as_ref().is_none_or(|method| method == request.method)
            && self.headers.iter().all(has_header)
            && self.query_parameters.iter().all(has_parameter)
    }

    pub fn precedence(&self) -> MatchPrecedence {
        Reverse((
            matches!(self.path, PathMatcher::Exact(_)),
            self.path.as_str().len(),
            self.method.is_some(),
            self.headers.len(),
            self.query_parameters.len(),
        ))
    }
}

/// Returns the first value of a parameter, decoded.
fn query_parameter(query: &str, name: &str) -> Option<String> {
    let decode = |text: &str| {
        let decoded = percent_decode(&text.replace('+', " "))?;
        Some(String::from_utf8_lossy(&decoded).into_owned())
    };
    query.split('&').find_map(|parameter| {
        let (key, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        if decode(key)? == name { decode(value) } else { None }
    })
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    fn is_match(matcher: &RequestMatcher, method: &str, path_and_query: &str, header: Option<&str>) -> bool {
        let (path, query) = path_and_query.split_once('?').unwrap_or((path_and_query, ""));
        let mut headers = HeaderMap::new();
        if let Some(value) = header {
            headers.insert("x-version", HeaderValue::from_str(value).unwrap());
        }
        let method = method.parse().unwrap();
        matcher.is_match(&RequestFacts { path, query: Some(query), method: &method, headers: &headers })
    }

    #[test]
    fn prefixes_match_whole_path_elements() {
        for (prefix, path, expected) in [
            ("/", "/", true),
            ("/", "/a/b", true),
            ("/foo", "/foo", true),
            ("/foo", "/foo/", true),
            ("/foo/", "/foo", true),
            ("/foo/", "/foo/bar", true),
            ("/foo", "/foobar", false),
            ("/aaa/bb", "/aaa/bbb", false),
            ("/aaa/bbb/", "/aaa/bbb/ccc", true),
            ("/foo", "/Foo", false),
        ] {
            let matcher = RequestMatcher::from_path(PathMatcher::from_prefix(prefix));
            assert_eq!(is_match(&matcher, "GET", path, None), expected, "{prefix} {path}");
        }
    }

    #[test]
    fn all_conditions_have_to_be_met() {
        let matcher = RequestMatcher {
            path: PathMatcher::Exact("/a".into()),
            method: Some(Method::POST),
            headers: vec![(
                "x-version".parse().unwrap(),
                TextMatcher::Regex(compile_regex("^v[23]$").unwrap()),
            )],
            query_parameters: vec![("q r".into(), TextMatcher::Exact("1+2".into()))],
        };
        assert!(is_match(&matcher, "POST", "/a?x&q+r=1%2B2&q+r=3", Some("v2")));
        assert!(!is_match(&matcher, "GET", "/a?q+r=1%2B2", Some("v2")));
        assert!(!is_match(&matcher, "POST", "/a/?q+r=1%2B2", Some("v2")));
        assert!(!is_match(&matcher, "POST", "/a?q+r=1%2B2", Some("v1")));
        assert!(!is_match(&matcher, "POST", "/a?q+r=1%2B2", None));
        assert!(!is_match(&matcher, "POST", "/a?q+r=3&q+r=1%2B2", Some("v2")));
    }

    #[test]
    fn large_expressions_are_refused() {
        assert!(compile_regex("^/a(/|$)(.*)").is_ok());
        assert!(compile_regex("(a{1000}){1000}").is_err());
    }
}
