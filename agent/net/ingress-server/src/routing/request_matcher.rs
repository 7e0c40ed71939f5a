//! Decides whether a route applies to a request, and which route takes precedence.

mod traefik_rule;

use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, Method};
use regex::{Regex, RegexBuilder};
use resources::percent_decode;

pub use self::traefik_rule::{RuleExpression, TraefikRule, TraefikRuleFacts};
use crate::routing::url_path::normalize_rule_path;

/// Maximum size of a compiled expression in bytes. Users could otherwise exhaust the memory of a node.
const MAX_REGEX_SIZE: usize = 1 << 20;

/// Compiles a regular expression of a user.
pub fn compile_regex(pattern: &str) -> Result<Regex, regex::Error> {
    RegexBuilder::new(pattern).size_limit(MAX_REGEX_SIZE).dfa_size_limit(MAX_REGEX_SIZE).build()
}

/// Replaces escapes such as `%20` in an expression with their characters, because paths are matched after decoding.
pub fn decode_regex_escapes(pattern: &str) -> String {
    let mut decoded = String::new();
    let mut rest = pattern;
    while let Some(first) = rest.chars().next() {
        // A character of UTF-8 can have several escapes.
        let mut bytes = Vec::new();
        while let Some(byte) = rest.get(..3).filter(|text| text.starts_with('%')).and_then(percent_decode) {
            bytes.extend(byte);
            rest = &rest[3..];
        }
        if bytes.is_empty() {
            decoded.push(first);
            rest = &rest[first.len_utf8()..];
        } else {
            decoded.push_str(&regex::escape(&String::from_utf8_lossy(&bytes)));
        }
    }
    decoded
}

/// Returns the start of an expression up to its first operator other than `.`. All matches begin with it. The
/// expression may have syntax that only PCRE knows.
pub fn literal_prefix(pattern: &str) -> &str {
    let (mut depth, mut is_in_class) = (0_usize, false);
    let mut characters = pattern.chars();
    while let Some(character) = characters.next() {
        match character {
            '\\' => drop(characters.next()),
            '[' | ']' => is_in_class = character == '[',
            _ if is_in_class => {}
            '(' => depth += 1,
            ')' => depth = depth.saturating_sub(1),
            '|' if depth == 0 => return "",
            _ => {}
        }
    }
    let end = pattern.find(['(', ')', '[', ']', '{', '}', '*', '+', '?', '^', '$', '\\']);
    let (prefix, rest) = pattern.split_at(end.unwrap_or(pattern.len()));
    // These operators can make the last character optional.
    if rest.starts_with(['*', '?', '{']) { prefix.strip_suffix(|_| true).unwrap_or(prefix) } else { prefix }
}

/// What a route compares with a request. The path is normalized.
#[derive(Clone, Copy, Debug)]
pub struct RequestFacts<'a> {
    pub path: &'a str,
    pub query: Option<&'a str>,
    pub method: &'a Method,
    pub headers: &'a HeaderMap,
    pub traefik: TraefikRuleFacts<'a>,
}

#[derive(Clone, Debug)]
pub enum PathMatcher {
    Exact(String),
    /// Matches whole path elements: `/foo` matches `/foo/bar`, but not `/foobar`. It has no slash at the end.
    Prefix(String),
    Regex {
        regex: Regex,
        /// The expression as the user wrote it.
        source: String,
    },
}

impl PathMatcher {
    pub fn from_exact(path: &str) -> Self {
        Self::Exact(normalize_rule_path(path))
    }

    pub fn from_prefix(path: &str) -> Self {
        Self::Prefix(normalize_rule_path(path).trim_end_matches('/').to_owned())
    }

    /// Matches at least the paths that an expression would match if it could be compiled.
    pub fn from_unsupported_regex(source: &str) -> Self {
        let prefix = decode_regex_escapes(literal_prefix(source.trim_start_matches('^')));
        match compile_regex(&format!("(?is)^{prefix}")) {
            Ok(regex) => Self::Regex { regex, source: source.to_owned() },
            Err(_) => Self::from_prefix("/"),
        }
    }

    pub fn is_match(&self, path: &str) -> bool {
        match self {
            Self::Exact(expected) => path == expected,
            Self::Prefix(prefix) => path
                .strip_prefix(prefix.as_str())
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('/')),
            Self::Regex { regex, .. } => regex.is_match(path),
        }
    }

    /// The path or expression as text.
    pub fn as_str(&self) -> &str {
        match self {
            Self::Exact(text) | Self::Prefix(text) | Self::Regex { source: text, .. } => text,
        }
    }
}

#[derive(Clone, Debug)]
pub enum TextMatcher {
    Exact(String),
    Regex(Regex),
    Any,
}

impl TextMatcher {
    fn is_match(&self, text: &str) -> bool {
        match self {
            Self::Exact(expected) => text == expected,
            Self::Regex(regex) => regex.is_match(text),
            Self::Any => true,
        }
    }
}

/// Matches only gRPC calls.
#[derive(Clone, Debug)]
pub struct GrpcMatcher {
    pub service: TextMatcher,
    pub method: TextMatcher,
    pub name_lengths: GrpcNameLengths,
}

/// The characters in the names or expressions of a [`GrpcMatcher`]. The Gateway API sorts rules by them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GrpcNameLengths {
    pub service: usize,
    pub method: usize,
}

impl GrpcMatcher {
    fn is_match(&self, request: &RequestFacts<'_>) -> bool {
        parse_grpc_call(request.path, request.headers)
            .is_some_and(|(service, method)| self.service.is_match(service) && self.method.is_match(method))
    }
}

/// Returns the service and the method of a gRPC call, and `None` for other requests. gRPC-Web is ordinary HTTP, which
/// most gRPC servers do not understand.
fn parse_grpc_call<'a>(path: &'a str, headers: &HeaderMap) -> Option<(&'a str, &'a str)> {
    let suffix = headers.get(CONTENT_TYPE)?.as_bytes().strip_prefix(b"application/grpc")?;
    if !matches!(suffix.first(), None | Some(b'+' | b';')) {
        return None;
    }
    path.strip_prefix('/')?.rsplit_once('/')
}

/// All conditions have to be met.
#[derive(Clone, Debug)]
pub struct RequestMatcher {
    pub path: PathMatcher,
    pub method: Option<Method>,
    pub headers: Vec<(HeaderName, TextMatcher)>,
    pub query_parameters: Vec<(String, TextMatcher)>,
    pub grpc: Option<GrpcMatcher>,
    /// Replaces `path` in the comparison with requests.
    pub rule: Option<TraefikRule>,
}

/// Routes of the same host with a greater value come first. ingress-nginx sorts paths by their length and then by their
/// text, and the Gateway API defines the order of the other conditions.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct MatchPrecedence {
    /// Puts the rules of GRPCRoutes before all others.
    grpc_name_lengths: Option<GrpcNameLengths>,
    /// A priority of Traefik replaces the length, and can make it negative.
    pub path_length: i64,
    is_protected_rule: bool,
    is_exact: bool,
    has_method: bool,
    header_count: usize,
    query_parameter_count: usize,
    path_text: String,
}

impl RequestMatcher {
    pub fn from_path(path: PathMatcher) -> Self {
        Self { path, method: None, headers: Vec::new(), query_parameters: Vec::new(), grpc: None, rule: None }
    }

    pub fn is_match(&self, request: &RequestFacts<'_>) -> bool {
        let has_header = |(name, matcher): &(HeaderName, TextMatcher)| {
            let mut values = request.headers.get_all(name).iter();
            values.any(|value| matcher.is_match(&String::from_utf8_lossy(value.as_bytes())))
        };
        let has_parameter = |(name, matcher): &(String, TextMatcher)| {
            query_parameter(request.query.unwrap_or_default(), name)
                .is_some_and(|text| matcher.is_match(&text))
        };
        self.rule.as_ref().map_or_else(|| self.path.is_match(request.path), |rule| rule.is_match(request))
            && self.method.as_ref().is_none_or(|method| method == request.method)
            && self.headers.iter().all(has_header)
            && self.query_parameters.iter().all(has_parameter)
            && self.grpc.as_ref().is_none_or(|grpc| grpc.is_match(request))
    }

    pub fn has_only_path(&self) -> bool {
        self.method.is_none()
            && self.headers.is_empty()
            && self.query_parameters.is_empty()
            && self.grpc.is_none()
            && self.rule.as_ref().is_none_or(|rule| rule.has_only_path)
    }

    pub fn precedence(&self) -> MatchPrecedence {
        let path_text = match &self.path {
            PathMatcher::Regex { source, .. } => source.clone(),
            // ingress-nginx adds this slash to prefixes. An exact path must not be shorter than the same prefix.
            path => format!("{}/", path.as_str().trim_end_matches('/')),
        };
        MatchPrecedence {
            grpc_name_lengths: self.grpc.as_ref().map(|grpc| grpc.name_lengths),
            path_length: path_text.len().try_into().unwrap_or(i64::MAX),
            is_protected_rule: self.rule.as_ref().is_some_and(|rule| rule.is_protected),
            is_exact: matches!(self.path, PathMatcher::Exact(_)),
            has_method: self.method.is_some(),
            header_count: self.headers.len(),
            query_parameter_count: self.query_parameters.len(),
            path_text,
        }
    }
}

/// Returns the first value of a parameter, decoded.
fn query_parameter(query: &str, name: &str) -> Option<String> {
    query.split('&').find_map(|parameter| {
        let (key, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        if decode_query_text(key)? == name { decode_query_text(value) } else { None }
    })
}

fn decode_query_text(text: &str) -> Option<String> {
    let decoded = percent_decode(&text.replace('+', " "))?;
    Some(String::from_utf8_lossy(&decoded).into_owned())
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    fn is_match(matcher: &RequestMatcher, method: &str, path_and_query: &str, header: Option<&str>) -> bool {
        let (path, query) = path_and_query.split_once('?').unwrap_or((path_and_query, ""));
        let mut headers = HeaderMap::new();
        if let Some(value) = header {
            headers.insert("x-version", HeaderValue::from_bytes(value.as_bytes()).unwrap());
        }
        let method = method.parse().unwrap();
        matcher.is_match(&RequestFacts {
            path,
            query: Some(query),
            method: &method,
            headers: &headers,
            traefik: Default::default(),
        })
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
            grpc: None,
            rule: None,
        };
        assert!(is_match(&matcher, "POST", "/a?x&q+r=1%2B2&q+r=3", Some("v2")));
        assert!(!is_match(&matcher, "GET", "/a?q+r=1%2B2", Some("v2")));
        assert!(!is_match(&matcher, "POST", "/a/?q+r=1%2B2", Some("v2")));
        assert!(!is_match(&matcher, "POST", "/a?q+r=1%2B2", Some("v1")));
        assert!(!is_match(&matcher, "POST", "/a?q+r=1%2B2", None));
        assert!(!is_match(&matcher, "POST", "/a?q+r=3&q+r=1%2B2", Some("v2")));
    }

    #[test]
    fn literal_prefixes_include_all_matches() {
        for (pattern, expected) in [
            ("/admin/(?!public)", "/admin/"),
            ("/.well-known/(a|b)", "/.well-known/"),
            ("/admins?(?=/)", "/admin"),
            ("/café*", "/caf"),
            ("/a(?!x)|/b", ""),
            (r"/a[(]\(|/b", ""),
        ] {
            assert_eq!(literal_prefix(pattern), expected, "{pattern}");
        }
    }

    #[test]
    fn escapes_in_expressions_are_decoded() {
        assert_eq!(decode_regex_escapes("/caf%C3%A9%2E(.*)%é%"), r"/café\.(.*)%é%");
    }

    #[test]
    fn large_expressions_are_refused() {
        assert!(compile_regex("^/a(/|$)(.*)").is_ok());
        assert!(compile_regex("(a{1000}){1000}").is_err());
    }
}
