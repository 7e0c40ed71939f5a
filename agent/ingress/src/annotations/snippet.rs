//! Translates snippets of nginx's configuration that change headers, or that refuse or redirect some paths.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use http::{HeaderName, HeaderValue, StatusCode};

use super::catalog::is_listed;
use super::snippet_syntax::{Directive, parse_directives};
use crate::request_matcher::{PathMatcher, compile_regex, literal_prefix};
use crate::route_policy::{HeaderChanges, RoutePolicy};
use crate::routing_table::{RedirectTarget, RouteAction};
use crate::url_path::{UrlRedirect, has_only_known_variables, is_url, normalize_rule_path};

/// Directives without which no client gets further.
const HARMLESS_DIRECTIVES: &str = "
    access_log error_log log_not_found server_tokens charset default_type expires etag gzip* brotli* sendfile tcp_*
    chunked_transfer_encoding client_max_body_size keepalive* *_timeout *_buffers *_buffer_size *_buffers_size *_buffering
    proxy_max_temp_file_size proxy_http_version proxy_redirect proxy_cookie_* proxy_cache* proxy_no_cache
    proxy_next_upstream* proxy_pass_header proxy_intercept_errors proxy_ssl_server_name proxy_ssl_name sub_filter*
    limit_rate* limit_req* limit_conn* underscores_in_headers ignore_invalid_headers port_in_redirect absolute_redirect";
const RESPONSE_HEADER_DIRECTIVES: &str = "add_header more_set_headers more_clear_headers proxy_hide_header";
/// A snippet that changed these headers would damage the connection.
const CONNECTION_HEADERS: &str = "connection upgrade content-length transfer-encoding te keep-alive";
/// The proxy sets these headers to the values that snippets take from variables.
const FORWARDED_HEADERS: &str =
    "host x-real-ip x-forwarded-for x-forwarded-host x-forwarded-port x-forwarded-proto";

/// A path that the proxy answers itself.
#[derive(Debug)]
pub(crate) struct SnippetLocation {
    pub path: PathMatcher,
    pub action: RouteAction,
    kind: LocationKind,
}

/// The kinds of locations, in the order in which nginx tries them. The numbers are the lengths of the paths.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum LocationKind {
    Exact,
    PreferredPrefix(Reverse<usize>),
    Regex,
    Prefix(Reverse<usize>),
}

/// The names of the directives that have no effect.
#[derive(Debug, Default)]
pub(super) struct SkippedDirectives {
    pub harmless: BTreeSet<String>,
    /// Directives that may restrict access.
    pub unsupported: BTreeSet<String>,
}

/// Adds the effects of a snippet to `policy` and `locations`. Returns `None` if its syntax is invalid.
pub(super) fn apply_snippet(
    text: &str,
    policy: &mut RoutePolicy,
    locations: &mut Vec<SnippetLocation>,
) -> Option<SkippedDirectives> {
    let mut translation = SnippetTranslation { policy, locations, skipped: SkippedDirectives::default() };
    for directive in parse_directives(text)? {
        let support = translation.add_directive(&directive);
        translation.record(&directive, support);
    }
    translation.locations.sort_by_key(|location| location.kind);
    Some(translation.skipped)
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum DirectiveSupport {
    Implemented,
    Harmless,
    Unsupported,
}

struct SnippetTranslation<'a> {
    policy: &'a mut RoutePolicy,
    locations: &'a mut Vec<SnippetLocation>,
    skipped: SkippedDirectives,
}

impl SnippetTranslation<'_> {
    fn record(&mut self, directive: &Directive, support: DirectiveSupport) {
        let names = match support {
            DirectiveSupport::Implemented => return,
            DirectiveSupport::Harmless => &mut self.skipped.harmless,
            DirectiveSupport::Unsupported => &mut self.skipped.unsupported,
        };
        names.insert(directive.name.clone());
    }

    fn add_directive(&mut self, directive: &Directive) -> DirectiveSupport {
        let RoutePolicy { request_headers, response_headers, .. } = &mut *self.policy;
        match (directive.name.as_str(), &arguments(directive)[..]) {
            ("location", _) => self.add_location(directive),
            ("rewrite", [pattern, target, flag @ ..]) => self.add_rewrite(pattern, target, flag),
            ("add_header", [name, value] | [name, value, "always"]) => match parse_header(name, value) {
                Some(header) => {
                    response_headers.add.push(header);
                    DirectiveSupport::Implemented
                }
                None => DirectiveSupport::Harmless,
            },
            // Options select the responses by their status or type.
            ("more_set_headers" | "more_clear_headers", words)
                if words.iter().any(|word| word.starts_with('-')) =>
            {
                DirectiveSupport::Harmless
            }
            ("more_set_headers" | "more_clear_headers" | "proxy_hide_header", lines) => {
                set_header_lines(lines, |name, value| set_header(response_headers, name, value))
            }
            ("proxy_set_header" | "grpc_set_header", [name, value]) => {
                set_request_header(request_headers, name, value)
            }
            ("more_set_input_headers" | "more_clear_input_headers", lines)
                if !lines.iter().any(|line| line.starts_with('-')) =>
            {
                set_header_lines(lines, |name, value| set_request_header(request_headers, name, value))
            }
            _ if is_harmless(directive) => DirectiveSupport::Harmless,
            _ => DirectiveSupport::Unsupported,
        }
    }

    /// Requests for a location that neither refuses nor redirects them take the routes of the Ingress.
    fn add_location(&mut self, location: &Directive) -> DirectiveSupport {
        let words = arguments(location);
        let Some((kind, path)) = parse_location(&words) else { return DirectiveSupport::Unsupported };
        let is_public = words.last().is_some_and(|path| is_public_path(path));
        let has_exceptions = location.block.iter().any(|directive| directive.name == "allow");
        let mut action = None;
        for directive in &location.block {
            let new_action = match (directive.name.as_str(), &arguments(directive)[..]) {
                ("deny", ["all"]) if !has_exceptions => Some(refusal(StatusCode::FORBIDDEN)),
                ("internal", []) => Some(refusal(StatusCode::NOT_FOUND)),
                ("return", words) => parse_return(words),
                _ => None,
            };
            let support = match directive.name.as_str() {
                _ if new_action.is_some() => DirectiveSupport::Implemented,
                "location" => self.add_location(directive),
                "return" | "rewrite" | "try_files" | "proxy_pass" | "proxy_set_header" if is_public => {
                    DirectiveSupport::Harmless
                }
                _ if is_harmless(directive) => DirectiveSupport::Harmless,
                _ => DirectiveSupport::Unsupported,
            };
            self.record(directive, support);
            action = action.or(new_action);
        }
        match action {
            Some(action) => self.locations.push(SnippetLocation { path, action, kind }),
            // In nginx, such a location hides its paths, because it passes nothing to the application.
            None if !is_public => return DirectiveSupport::Unsupported,
            None => {}
        }
        DirectiveSupport::Implemented
    }

    /// A rewrite of other paths can hide a page, or confine clients to a directory.
    fn add_rewrite(&mut self, pattern: &str, target: &str, flag: &[&str]) -> DirectiveSupport {
        if !is_public_path(pattern) {
            return DirectiveSupport::Unsupported;
        }
        let status = match flag {
            ["permanent"] => StatusCode::MOVED_PERMANENTLY,
            _ if flag == ["redirect"] || is_url(target) => StatusCode::FOUND,
            _ => return DirectiveSupport::Harmless,
        };
        let Some(regex) = compile_regex(pattern).ok().filter(|_| has_only_known_variables(target)) else {
            return DirectiveSupport::Harmless;
        };
        let redirect =
            UrlRedirect { target: target.to_owned(), status, rewrite_pattern: Some(regex.clone()) };
        self.locations.push(SnippetLocation {
            path: PathMatcher::Regex { regex, source: pattern.to_owned() },
            action: RouteAction::Redirect(RedirectTarget::Url(redirect)),
            // nginx rewrites before it selects a location.
            kind: LocationKind::Exact,
        });
        DirectiveSupport::Implemented
    }
}

fn arguments(directive: &Directive) -> Vec<&str> {
    directive.arguments.iter().map(String::as_str).collect()
}

fn is_harmless(directive: &Directive) -> bool {
    match directive.name.as_str() {
        "allow" => directive.arguments == ["all"],
        "if" => directive.block.iter().all(is_harmless),
        name => is_listed(HARMLESS_DIRECTIVES, name) || is_listed(RESPONSE_HEADER_DIRECTIVES, name),
    }
}

/// Whether a path or an expression only matches files that exist for all clients.
fn is_public_path(pattern: &str) -> bool {
    let pattern = pattern.trim_start_matches('^').replace("\\.", ".");
    is_listed("/.well-known* /robots.txt /favicon.ico", literal_prefix(&pattern))
}

fn parse_location(words: &[&str]) -> Option<(LocationKind, PathMatcher)> {
    let prefix = |path: &str| format!("^{}", regex::escape(&normalize_rule_path(path)));
    let (kind, pattern) = match *words {
        ["=", path] => return Some((LocationKind::Exact, PathMatcher::from_exact(path))),
        ["~", pattern] => (LocationKind::Regex, format!("(?s){pattern}")),
        ["~*", pattern] => (LocationKind::Regex, format!("(?is){pattern}")),
        ["^~", path] => (LocationKind::PreferredPrefix(Reverse(path.len())), prefix(path)),
        [path] if path.starts_with('/') => (LocationKind::Prefix(Reverse(path.len())), prefix(path)),
        _ => return None,
    };
    Some((kind, PathMatcher::Regex { regex: compile_regex(&pattern).ok()?, source: pattern }))
}

fn parse_return(words: &[&str]) -> Option<RouteAction> {
    let status: StatusCode = words.first()?.parse().ok()?;
    match words {
        [_, target] if status.is_redirection() && has_only_known_variables(target) => {
            let redirect = UrlRedirect { target: (*target).to_owned(), status, rewrite_pattern: None };
            Some(RouteAction::Redirect(RedirectTarget::Url(redirect)))
        }
        // For this status, nginx closes the connection.
        ["444"] => Some(refusal(StatusCode::FORBIDDEN)),
        _ => (status.is_client_error() || status.is_server_error()).then(|| refusal(status)),
    }
}

fn refusal(status: StatusCode) -> RouteAction {
    RouteAction::Fail(status, "This page is not available.")
}

/// Returns `None` if the header has a wildcard or a variable, or belongs to the connection.
fn parse_header(name: &str, value: &str) -> Option<(HeaderName, HeaderValue)> {
    let name: HeaderName = name.parse().ok().filter(|_| !name.contains('*') && !value.contains('$'))?;
    let value = HeaderValue::from_str(&value.replace('\n', " ")).ok()?;
    (!is_listed(CONNECTION_HEADERS, name.as_str())).then_some((name, value))
}

/// Calls `set` for each line of the form `Name: value` or `Name`.
fn set_header_lines(lines: &[&str], mut set: impl FnMut(&str, &str) -> DirectiveSupport) -> DirectiveSupport {
    let results = lines.iter().map(|line| {
        let (name, value) = line.split_once(':').unwrap_or((line, ""));
        set(name.trim(), value.trim())
    });
    results.max().unwrap_or(DirectiveSupport::Harmless)
}

/// An empty value removes the header.
fn set_header(changes: &mut HeaderChanges, name: &str, value: &str) -> DirectiveSupport {
    match parse_header(name, value) {
        Some((name, value)) if value.is_empty() => changes.remove.push(name),
        Some(header) => changes.set.push(header),
        None => return DirectiveSupport::Harmless,
    }
    DirectiveSupport::Implemented
}

/// An application trusts a header that the snippet sets. If its value is unknown, that of the client must not arrive.
fn set_request_header(changes: &mut HeaderChanges, name: &str, value: &str) -> DirectiveSupport {
    let name = name.to_lowercase();
    if name.contains('*') {
        return DirectiveSupport::Unsupported;
    }
    if !value.contains('$') {
        return set_header(changes, &name, value);
    }
    if is_listed(FORWARDED_HEADERS, &name) || value == format!("$http_{}", name.replace('-', "_")) {
        return DirectiveSupport::Implemented;
    }
    set_header(changes, &name, "");
    DirectiveSupport::Harmless
}
