//! Translates snippets of nginx's configuration that change headers, or that refuse or redirect some paths.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use http::{HeaderName, HeaderValue, StatusCode};
use ingress_server::routing::filters::forward_auth::IdentityHeader;
use ingress_server::routing::request_matcher::{PathMatcher, compile_regex, literal_prefix};
use ingress_server::routing::route_policy::{HeaderChanges, RoutePolicy};
use ingress_server::routing::table::{RedirectTarget, RouteAction};
use ingress_server::routing::url_path::{UrlRedirect, has_only_known_variables, is_url, normalize_rule_path};

use super::catalog::is_listed;
use super::snippet_syntax::{Directive, parse_directives};

/// Directives without which no client gets further.
pub(super) const HARMLESS_DIRECTIVES: &str = "
    access_log error_log log_not_found server_tokens charset default_type expires etag gzip* brotli* sendfile tcp_*
    chunked_transfer_encoding client_max_body_size keepalive* *_timeout *_buffers *_buffer_size *_buffers_size *_buffering
    proxy_max_temp_file_size proxy_http_version proxy_redirect proxy_cookie_* proxy_cache* proxy_no_cache
    proxy_next_upstream* proxy_pass_header proxy_intercept_errors proxy_ssl_server_name proxy_ssl_name sub_filter*
    limit_rate* limit_req* limit_conn* underscores_in_headers ignore_invalid_headers port_in_redirect absolute_redirect
    error_page rewrite_log http2_* *_socket_keepalive proxy_headers_hash_* proxy_ignore_* proxy_force_ranges
    proxy_pass_request_headers proxy_temp_file_write_size proxy_ssl_session_reuse ssl_session_* ssl_stapling* resolver";
/// A location with only these directives has no purpose but to hide its paths.
const PASSIVE_DIRECTIVES: &str = "access_log error_log log_not_found allow";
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

/// Adds the effects of a snippet to the other arguments. Returns `None` if its syntax is invalid.
pub(super) fn apply_snippet(
    text: &str,
    policy: &mut RoutePolicy,
    locations: &mut Vec<SnippetLocation>,
    identity_headers: &mut Vec<IdentityHeader>,
) -> Option<SkippedDirectives> {
    let mut translation = SnippetTranslation { policy, locations, skipped: SkippedDirectives::default() };
    let directives = parse_directives(text)?;
    let auth_variables: BTreeMap<&str, HeaderName> =
        directives.iter().filter_map(parse_auth_variable).collect();
    for directive in directives.iter().filter(|directive| parse_auth_variable(directive).is_none()) {
        if let Some(header) = parse_identity_header(directive, &auth_variables) {
            identity_headers.push(header);
            continue;
        }
        let support = translation.add_directive(directive);
        translation.record(directive, support);
    }
    translation.locations.sort_by_key(|location| location.kind);
    Some(translation.skipped)
}

/// Reads `auth_request_set $user $upstream_http_remote_user`, which names a header of the response to `auth-url`.
fn parse_auth_variable(directive: &Directive) -> Option<(&str, HeaderName)> {
    let ("auth_request_set", [variable, value]) = (directive.name.as_str(), &directive.arguments[..]) else {
        return None;
    };
    Some((variable, value.strip_prefix("$upstream_http_")?.replace('_', "-").parse().ok()?))
}

/// Reads `proxy_set_header X-User $user`, if the variable is one of `auth_variables`.
fn parse_identity_header(
    directive: &Directive,
    auth_variables: &BTreeMap<&str, HeaderName>,
) -> Option<IdentityHeader> {
    let ("proxy_set_header", [name, variable]) = (directive.name.as_str(), &directive.arguments[..]) else {
        return None;
    };
    Some(IdentityHeader {
        source: auth_variables.get(variable.as_str())?.clone(),
        target: parse_header(name, "")?.0,
    })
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
            ("location", words) => self.add_location(words, &directive.block),
            ("if", _) if !is_harmless(directive) => self.add_condition(directive),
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

    /// Supports the conditions that redirect public files, and those that answer CORS preflights.
    fn add_condition(&mut self, directive: &Directive) -> DirectiveSupport {
        let block = &directive.block;
        match condition_words(directive)[..] {
            ["$uri" | "$request_uri", operator @ ("=" | "~" | "~*"), path]
                if is_public_path(path) && only_returns(block, StatusCode::is_redirection) =>
            {
                self.add_location(&[operator, path], block)
            }
            ["$request_method", "=", "OPTIONS"] if only_returns(block, StatusCode::is_success) => {
                DirectiveSupport::Harmless
            }
            _ => DirectiveSupport::Unsupported,
        }
    }

    /// Requests for a location that neither refuses nor redirects them take the routes of the Ingress.
    fn add_location(&mut self, words: &[&str], block: &[Directive]) -> DirectiveSupport {
        let is_public = words.last().is_some_and(|path| is_public_path(path));
        let Some((kind, path)) = parse_location(words) else {
            let is_harmless = is_public && only_returns(block, StatusCode::is_redirection);
            return if is_harmless { DirectiveSupport::Harmless } else { DirectiveSupport::Unsupported };
        };
        let has_exceptions = block.iter().any(|directive| directive.name == "allow");
        let mut action = None;
        for directive in block {
            let new_action = match (directive.name.as_str(), &arguments(directive)[..]) {
                ("deny", ["all"]) if !has_exceptions => Some(refusal(StatusCode::FORBIDDEN)),
                ("internal", []) => Some(refusal(StatusCode::NOT_FOUND)),
                ("return", words) => parse_return(words, &path),
                _ => None,
            };
            let support = match directive.name.as_str() {
                _ if new_action.is_some() => DirectiveSupport::Implemented,
                "location" => self.add_location(&arguments(directive), &directive.block),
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
            None if is_public => {}
            // In nginx, a location hides its paths if it passes nothing to the application.
            None if block.iter().all(|directive| is_listed(PASSIVE_DIRECTIVES, &directive.name)) => {
                return DirectiveSupport::Unsupported;
            }
            None => {}
        }
        DirectiveSupport::Implemented
    }

    /// Supports rewrites of public files, and redirects of single pages. Other rewrites can hide a page, or confine
    /// clients to a directory.
    fn add_rewrite(&mut self, pattern: &str, target: &str, flag: &[&str]) -> DirectiveSupport {
        let is_public = is_public_path(pattern);
        if !is_public && !is_single_page(pattern) {
            return DirectiveSupport::Unsupported;
        }
        let skipped = if is_public { DirectiveSupport::Harmless } else { DirectiveSupport::Unsupported };
        let status = match flag {
            ["permanent"] => StatusCode::MOVED_PERMANENTLY,
            _ if flag == ["redirect"] || is_url(target) => StatusCode::FOUND,
            _ => return skipped,
        };
        let Some(regex) = compile_regex(pattern).ok().filter(|_| has_only_known_variables(target)) else {
            return skipped;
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

/// Returns the arguments of `if` without their parentheses.
fn condition_words(directive: &Directive) -> Vec<&str> {
    let mut words = arguments(directive);
    if let Some(first) = words.first_mut() {
        *first = first.strip_prefix('(').unwrap_or(*first);
    }
    if let Some(last) = words.last_mut() {
        *last = last.strip_suffix(')').unwrap_or(*last);
    }
    words.retain(|word| !word.is_empty());
    words
}

fn is_harmless(directive: &Directive) -> bool {
    match (directive.name.as_str(), &arguments(directive)[..]) {
        ("allow", words) => words == ["all"],
        ("if", _) => directive.block.iter().all(is_harmless),
        // ingress-nginx selects the backend with such variables. Others only act through further directives.
        ("set", [variable, _]) => !variable.starts_with("$proxy_"),
        ("proxy_set_header", [name, value]) => {
            let name = name.to_lowercase();
            is_connection_header(&name) || is_set_by_proxy(&name, value)
        }
        (name, _) => is_listed(HARMLESS_DIRECTIVES, name) || is_listed(RESPONSE_HEADER_DIRECTIVES, name),
    }
}

/// Whether each directive is harmless, or returns an accepted status.
fn only_returns(block: &[Directive], is_accepted: fn(&StatusCode) -> bool) -> bool {
    block.iter().all(|directive| match (directive.name.as_str(), directive.arguments.first()) {
        ("return", Some(status)) => status.parse().is_ok_and(|status: StatusCode| is_accepted(&status)),
        _ => is_harmless(directive),
    })
}

/// Whether an expression such as `^(/app)$` matches one page. A redirect of more could take those of other Ingresses.
fn is_single_page(pattern: &str) -> bool {
    let path = pattern.strip_prefix('^').and_then(|rest| rest.strip_suffix('$'));
    path.is_some_and(|path| {
        path.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/-_.()?".contains(&byte))
    })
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

fn parse_return(words: &[&str], location: &PathMatcher) -> Option<RouteAction> {
    let status: StatusCode = words.first()?.parse().ok()?;
    match words {
        [_, target] if status.is_redirection() && has_only_known_variables(target) => {
            let (target, rewrite_pattern) = match location {
                // The target can have groups. Unlike a rewrite, it does not get the query, which `?` drops.
                PathMatcher::Regex { regex, .. } => (format!("{target}?"), Some(regex.clone())),
                _ => ((*target).to_owned(), None),
            };
            let redirect = UrlRedirect { target, status, rewrite_pattern };
            Some(RouteAction::Redirect(RedirectTarget::Url(redirect)))
        }
        // For this status, nginx closes the connection.
        ["444"] => Some(refusal(StatusCode::FORBIDDEN)),
        _ => (status.is_client_error() || status.is_server_error()).then(|| refusal(status)),
    }
}

/// `name` is in lower case.
pub(crate) fn is_connection_header(name: &str) -> bool {
    is_listed(CONNECTION_HEADERS, name)
}

fn refusal(status: StatusCode) -> RouteAction {
    RouteAction::Fail(status, "This page is not available.")
}

/// Returns `None` if the header has a wildcard or a variable, or belongs to the connection.
fn parse_header(name: &str, value: &str) -> Option<(HeaderName, HeaderValue)> {
    let name: HeaderName = name.parse().ok().filter(|_| !name.contains('*') && !value.contains('$'))?;
    let value = HeaderValue::from_bytes(value.replace('\n', " ").as_bytes()).ok()?;
    (!is_connection_header(name.as_str())).then_some((name, value))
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

/// Whether the application gets a request header with this value anyway. `name` is in lower case.
fn is_set_by_proxy(name: &str, value: &str) -> bool {
    (value.starts_with('$') && is_listed(FORWARDED_HEADERS, name))
        || value == format!("$http_{}", name.replace('-', "_"))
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
    if is_set_by_proxy(&name, value) {
        return DirectiveSupport::Implemented;
    }
    set_header(changes, &name, "");
    DirectiveSupport::Harmless
}
