//! The rule of an IngressRoute or of an Ingress for Traefik, as a condition for requests.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use http::header::{CONNECTION, HeaderMap, HeaderName, UPGRADE};
use ipnet::IpNet;
use percent_encoding::percent_decode_str;
use regex::Regex;

use super::{RequestFacts, TextMatcher, decode_query_text};
use crate::routing::host_map::includes_host;

/// Traefik compares paths in which these characters are still escaped.
const RESERVED_CHARACTERS: &[u8] = b":/?#[]@!$&'()*+,;=%";

/// The facts about a request that only Traefik's rules compare.
#[derive(Clone, Copy, Debug, Default)]
pub struct TraefikRuleFacts<'a> {
    pub host: &'a str,
    /// `None` if the proxy itself sends the request.
    pub client: Option<IpAddr>,
    /// The cleaned path, which the application gets.
    pub encoded_path: &'a str,
}

#[derive(Clone, Debug)]
pub struct TraefikRule {
    pub expression: Arc<RuleExpression>,
    /// The host or wildcard under which the route was added. Aliases of a host get copies of its routes, so requests
    /// for an alias are compared as requests for this host.
    pub host: String,
    /// True if the route restricts access. It then also takes `/admin%2Fx` as `/admin/x`, as many applications do, and
    /// comes before other routes with the same priority.
    pub is_protected: bool,
    /// True for the path of an Ingress.
    pub has_only_path: bool,
}

#[derive(Debug)]
pub enum RuleExpression {
    All(Vec<Self>),
    Any(Vec<Self>),
    Not(Box<Self>),
    /// A name in lower case, or a wildcard for one label.
    Host(String),
    HostRegex(Regex),
    Path(TextMatcher),
    /// Unlike the prefix of an Ingress, `/api` also matches `/api-docs`.
    PathPrefix(String),
    Method(String),
    Header(HeaderName, TextMatcher),
    Query(String, TextMatcher),
    ClientIp(IpNet),
    /// A condition that is invalid or not supported. The rule matches all requests for which it could be true.
    Unknown,
}

impl TraefikRule {
    /// Returns the rule that Traefik writes for the path of an Ingress.
    pub fn of_ingress_path(path: &str, is_exact: bool, is_protected: bool) -> Self {
        let path = decode_unreserved(path).into_owned();
        let expression = if is_exact {
            RuleExpression::Path(TextMatcher::Exact(path))
        } else {
            RuleExpression::PathPrefix(path)
        };
        Self { expression: Arc::new(expression), host: String::new(), is_protected, has_only_path: true }
    }

    pub(super) fn is_match(&self, request: &RequestFacts<'_>) -> bool {
        let has_other_spelling = self.is_protected && request.path != request.traefik.encoded_path;
        self.is_match_as_written(request)
            || (has_other_spelling && self.is_match_with_path(request, request.path))
    }

    pub fn is_match_as_written(&self, request: &RequestFacts<'_>) -> bool {
        self.is_match_with_path(request, &decode_unreserved(request.traefik.encoded_path))
    }

    fn is_match_with_path(&self, request: &RequestFacts<'_>, path: &str) -> bool {
        let is_exact_host = !self.host.is_empty() && !self.host.starts_with('*');
        let host = if is_exact_host { &self.host } else { request.traefik.host };
        self.expression.evaluate(&|condition| condition.compare_request(request, host, path)) != Some(false)
    }
}

impl RuleExpression {
    /// Returns hosts and wildcards that include all matching requests, or `None` if any host can match.
    pub fn hosts(&self) -> Option<BTreeSet<&str>> {
        match self {
            Self::Host(host) => Some([host.as_str()].into()),
            Self::All(parts) => parts.iter().find_map(Self::hosts),
            Self::Any(parts) => parts.iter().try_fold(BTreeSet::new(), |mut hosts, part| {
                hosts.extend(part.hosts()?);
                Some(hosts)
            }),
            _ => None,
        }
    }

    /// Returns the hosts that the rule names without a negation, even if other hosts can match too.
    pub fn mentioned_hosts(&self) -> Vec<&str> {
        match self {
            Self::Host(host) => vec![host],
            Self::All(parts) | Self::Any(parts) => parts.iter().flat_map(Self::mentioned_hosts).collect(),
            _ => Vec::new(),
        }
    }

    /// Whether any request for a host can match.
    pub fn may_match_host(&self, host: &str) -> bool {
        self.evaluate(&|condition| condition.compare_host(host)) != Some(false)
    }

    /// Applies the operators to the results of `compare`. Returns `None` if the result depends on an unknown condition.
    fn evaluate(&self, compare: &impl Fn(&Self) -> Option<bool>) -> Option<bool> {
        let combine = |parts: &[Self], decisive: bool| {
            let mut result = Some(!decisive);
            for part in parts {
                match part.evaluate(compare) {
                    Some(value) if value == decisive => return Some(decisive),
                    Some(_) => {}
                    None => result = None,
                }
            }
            result
        };
        match self {
            Self::All(parts) => combine(parts, false),
            Self::Any(parts) => combine(parts, true),
            Self::Not(part) => part.evaluate(compare).map(|value| !value),
            condition => compare(condition),
        }
    }

    /// Returns `None` unless this is a condition for the host.
    fn compare_host(&self, host: &str) -> Option<bool> {
        match self {
            Self::Host(expected) => Some(includes_host(expected, host)),
            Self::HostRegex(regex) => Some(regex.is_match(host)),
            _ => None,
        }
    }

    /// Returns `None` for operators and unknown conditions.
    fn compare_request(&self, request: &RequestFacts<'_>, host: &str, path: &str) -> Option<bool> {
        Some(match self {
            Self::Host(_) | Self::HostRegex(_) => self.compare_host(host)?,
            Self::Path(matcher) => matcher.is_match(path),
            Self::PathPrefix(prefix) => path.starts_with(prefix),
            Self::Method(method) => request.method.as_str() == method,
            Self::Header(name, _) if is_removed_by_client(request.headers, name) => false,
            Self::Header(name, matcher) => {
                let mut values = request.headers.get_all(name).iter();
                values.any(|value| matcher.is_match(&String::from_utf8_lossy(value.as_bytes())))
            }
            Self::Query(name, matcher) => has_parameter(request.query.unwrap_or_default(), name, matcher),
            Self::ClientIp(network) => request.traefik.client.is_some_and(|client| network.contains(&client)),
            Self::All(_) | Self::Any(_) | Self::Not(_) | Self::Unknown => return None,
        })
    }
}

/// Whether `Connection` names a header. The application does not get such a header, so it must not select a route.
fn is_removed_by_client(headers: &HeaderMap, name: &HeaderName) -> bool {
    let values = headers.get_all(CONNECTION).iter().filter_map(|value| value.to_str().ok());
    let mut listed = values.flat_map(|text| text.split(','));
    name != UPGRADE && listed.any(|listed| listed.trim().eq_ignore_ascii_case(name.as_str()))
}

/// As in Go, each value of a repeated parameter counts, and parameters with a semicolon are skipped.
fn has_parameter(query: &str, name: &str, matcher: &TextMatcher) -> bool {
    query.split('&').filter(|parameter| !parameter.contains(';')).any(|parameter| {
        let (key, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        decode_query_text(key).is_some_and(|key| key == name)
            && decode_query_text(value).is_some_and(|value| matcher.is_match(&value))
    })
}

/// Decodes a path, except for the escapes of [`RESERVED_CHARACTERS`], which are written in upper case.
fn decode_unreserved(path: &str) -> Cow<'_, str> {
    let Some((start, rest)) = path.split_once('%') else { return Cow::Borrowed(path) };
    let mut escaped = start.to_owned();
    for part in rest.split('%') {
        let byte = part.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok());
        match byte.filter(|byte| RESERVED_CHARACTERS.contains(byte)) {
            Some(byte) => escaped.extend([format!("%25{byte:02X}").as_str(), &part[2..]]),
            None => escaped.extend(["%", part]),
        }
    }
    Cow::Owned(percent_decode_str(&escaped).decode_utf8_lossy().into_owned())
}
