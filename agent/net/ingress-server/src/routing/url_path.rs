//! Normalizes the paths of requests, and rewrites them.
//!
//! Routes are selected by the normalized path. Otherwise `/%61dmin` or `/x/../admin` would avoid the route of `/admin`
//! with its access rules, although the application treats all three as the same page.
//!
//! Filters, authentication services and the application get the cleaned path, which is still percent-encoded. Otherwise
//! a service that admits all of `/public/` would also admit `/public/../admin`.

use std::borrow::Cow;

use http::uri::PathAndQuery;
use http::{StatusCode, Uri};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use regex::Regex;
use resources::percent_decode;

const ESCAPED_IN_QUERY_VALUE: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~')
    .remove(b'!')
    .remove(b'$')
    .remove(b'\'')
    .remove(b'(')
    .remove(b')')
    .remove(b'*')
    .remove(b',')
    .remove(b';')
    .remove(b':')
    .remove(b'@');
const ESCAPED_IN_PATH: &AsciiSet = &ESCAPED_IN_QUERY_VALUE.remove(b'&').remove(b'+').remove(b'=');
const ESCAPED_IN_ENCODED_PATH: &AsciiSet = &ESCAPED_IN_PATH.remove(b'%');

/// The variables of nginx that the target of a redirect can have, apart from groups.
const REDIRECT_VARIABLES: [&str; 9] =
    ["scheme", "host", "http_host", "server_name", "request_uri", "uri", "args", "query_string", "is_args"];

/// The separators of segments. Many applications decode a path before they split it.
const SLASHES: [&str; 3] = ["/", "%2F", "%2f"];

/// Returns the path of a request without `.`, `..`, repeated slashes and needless escapes, as Traefik does. Other escapes
/// stay, such as `%2F` in the name of a project.
///
/// Returns `None` if an escape is invalid or the path leaves the root. Also refuses `/a/..%2Fb` and `/%2Fb`, which are
/// `/b` only for those applications and authentication services that decode a path before they split it.
pub fn clean_path(path: &str) -> Option<Cow<'_, str>> {
    let is_plain = path.starts_with('/') && !["%", "//", "/."].iter().any(|text| path.contains(text));
    // `OPTIONS *` asks about the whole server.
    if is_plain || path == "*" {
        return Some(Cow::Borrowed(path));
    }
    let path = decode_unreserved(path)?;
    let mut segments = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(segments.pop()?),
            name => segments.push(name),
        }
    }
    let end = if path.ends_with('/') && !segments.is_empty() { "/" } else { "" };
    let cleaned = format!("/{}{end}", segments.join("/"));
    (!has_dot_segment(&cleaned) && split_slash(&cleaned[1..]).is_none()).then_some(Cow::Owned(cleaned))
}

/// Splits a text that starts with a separator into the separator and the rest.
fn split_slash(text: &str) -> Option<(&'static str, &str)> {
    SLASHES.into_iter().find_map(|slash| Some((slash, text.strip_prefix(slash)?)))
}

fn is_dot_segment(segment: &str) -> bool {
    matches!(segment, "." | "..")
}

/// Whether a path has the segment `.` or `..`, with or without escapes.
pub fn has_dot_segment(path: &str) -> bool {
    percent_decode_str(path).decode_utf8_lossy().split('/').any(is_dot_segment)
}

/// Decodes the characters that mean the same with and without an escape (RFC 3986, section 2.3).
fn decode_unreserved(path: &str) -> Option<String> {
    let mut decoded = String::with_capacity(path.len());
    let mut rest = path;
    while let Some(offset) = rest.find('%') {
        decoded.push_str(&rest[..offset]);
        let escape;
        (escape, rest) = rest[offset..].split_at_checked(3)?;
        match percent_decode(escape)?[..] {
            [byte] if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) => decoded.push(byte.into()),
            _ => decoded.push_str(escape),
        }
    }
    Some(decoded + rest)
}

/// Decodes a path, merges slashes and resolves `.` and `..`. Returns `None` if the path is invalid or leaves the root.
pub fn normalize_path(path: &str) -> Option<String> {
    Some(String::from_utf8_lossy(&normalize_path_bytes(path)?).into_owned())
}

/// Gives the path of a rule the form that the paths of requests have. Otherwise `/my%20files` would match nothing.
pub fn normalize_rule_path(path: &str) -> String {
    // A percent sign that begins no escape is an ordinary character.
    let normalized = normalize_path(path).or_else(|| normalize_path(&path.replace('%', "%25")));
    normalized.unwrap_or_else(|| path.to_owned())
}

fn normalize_path_bytes(path: &str) -> Option<Vec<u8>> {
    let decoded = percent_decode(path).filter(|decoded| !decoded.contains(&0))?;
    let mut segments: Vec<&[u8]> = Vec::new();
    let mut ends_with_slash = true;
    for segment in decoded.split(|byte| *byte == b'/') {
        ends_with_slash = matches!(segment, b"" | b"." | b"..");
        match segment {
            b"" | b"." => {}
            b".." => {
                segments.pop()?;
            }
            name => segments.push(name),
        }
    }
    let mut normalized = Vec::with_capacity(decoded.len() + 1);
    for segment in segments {
        normalized.push(b'/');
        normalized.extend(segment);
    }
    if ends_with_slash {
        normalized.push(b'/');
    }
    Some(normalized)
}

/// Encodes a decoded path for a request line.
pub(crate) fn encode_path(path: &[u8]) -> String {
    percent_encode(path, ESCAPED_IN_PATH).to_string()
}

/// Encodes the path of a filter, which may have escapes already.
fn encode_filter_path(path: &str) -> String {
    match percent_decode(path) {
        Some(_) => percent_encode(path.as_bytes(), ESCAPED_IN_ENCODED_PATH).to_string(),
        None => encode_path(path.as_bytes()),
    }
}

fn encode_query_value(value: &[u8]) -> String {
    percent_encode(value, ESCAPED_IN_QUERY_VALUE).to_string()
}

/// How the path of a request changes on the way to the application.
#[derive(Clone, Debug)]
pub enum PathRewrite {
    ReplaceFullPath(String),
    ReplacePrefix {
        prefix: String,
        replacement: String,
    },
    /// Expands `$1` in the template to the first group of the pattern, and `$uri` to the path. The template may contain
    /// a query.
    ExpandCaptures {
        pattern: Regex,
        template: String,
    },
}

impl PathRewrite {
    /// Returns the new path with the query, encoded. `path` is encoded, and was cleaned.
    pub fn rewrite(&self, path: &str, query: Option<&str>) -> String {
        let target = match self {
            Self::ReplaceFullPath(replacement) => append_query(encode_filter_path(replacement), query),
            Self::ReplacePrefix { prefix, replacement } => {
                append_query(replace_prefix(path, prefix, &encode_filter_path(replacement)), query)
            }
            Self::ExpandCaptures { pattern, template } => match capture_groups(pattern, path) {
                Some(groups) => {
                    // With `..`, the path could leave the directory that the template puts before it.
                    let normalized = encode_path(&normalize_path_bytes(path).unwrap_or_default());
                    let variable =
                        |name: &str| matches!(name, "uri" | "request_uri").then_some(normalized.as_str());
                    append_query(expand_template(template, &groups, variable), query)
                }
                None => append_query(path.to_owned(), query),
            },
        };
        if target.starts_with('/') { target } else { format!("/{target}") }
    }
}

/// A redirect to a URL with variables of nginx.
#[derive(Clone, Debug)]
pub struct UrlRedirect {
    pub target: String,
    pub status: StatusCode,
    /// Set for a rewrite. Its target can have the groups of this expression, and gets the query of the request.
    pub rewrite_pattern: Option<Regex>,
}

impl UrlRedirect {
    pub fn location(&self, scheme: &str, host: &str, uri: &Uri) -> String {
        let query = uri.query().unwrap_or_default();
        let variable = |name: &str| match name {
            "scheme" => Some(scheme),
            "host" | "http_host" | "server_name" => Some(host),
            "request_uri" => Some(uri.path_and_query().map_or("/", PathAndQuery::as_str)),
            "uri" => Some(uri.path()),
            "args" | "query_string" => Some(query),
            "is_args" => Some(if query.is_empty() { "" } else { "?" }),
            _ => None,
        };
        let Some(pattern) = &self.rewrite_pattern else {
            return expand_template(&self.target, &[], variable);
        };
        let groups = capture_groups(pattern, uri.path()).unwrap_or_default();
        // `$request_uri` includes the query.
        let query = uri.query().filter(|_| !self.target.contains("$request_uri"));
        append_query(expand_template(&self.target, &groups, variable), query)
    }
}

/// Whether nginx answers a rewrite to this target with a redirect.
pub fn is_url(target: &str) -> bool {
    ["http://", "https://", "$scheme"].iter().any(|start| target.starts_with(start))
}

pub fn has_only_known_variables(target: &str) -> bool {
    let mut references = target.split('$').skip(1).filter_map(split_variable);
    references.all(|(name, _)| REDIRECT_VARIABLES.contains(&name) || name.parse::<usize>().is_ok())
}

/// As in nginx, a question mark at the end of a target drops the query of the request.
fn append_query(target: String, query: Option<&str>) -> String {
    match (target.strip_suffix('?'), query) {
        (Some(target), _) => target.to_owned(),
        (None, Some(query)) => format!("{target}{}{query}", if target.contains('?') { '&' } else { '?' }),
        (None, None) => target,
    }
}

fn replace_prefix(path: &str, prefix: &str, replacement: &str) -> String {
    let segment_count = prefix.split('/').filter(|segment| !segment.is_empty()).count();
    match path_after_segments(path, segment_count) {
        Some(rest) => format!("{}/{rest}", replacement.trim_end_matches('/')),
        None => replacement.to_owned(),
    }
}

/// Returns what follows the first segments of the normalized path and the next slash, with the escapes of the client.
fn path_after_segments(path: &str, segment_count: usize) -> Option<String> {
    // This text has the same offsets as the path.
    let with_slashes = path.replace("%2F", "///").replace("%2f", "///");
    let mut rest = with_slashes.as_str();
    for _ in 0..segment_count {
        rest = rest.trim_start_matches('/').trim_start_matches(|character| character != '/');
    }
    let (_, rest) = split_slash(&path[path.len() - rest.len()..])?;
    Some(rest.trim_start_matches('/').to_owned())
}

/// Returns the groups of an expression in the normalized path. They keep bytes that are not UTF-8.
fn capture_groups(pattern: &Regex, path: &str) -> Option<Vec<Vec<u8>>> {
    let bytes = normalize_path_bytes(path)?;
    let text = String::from_utf8_lossy(&bytes);
    let byte_offset = |text_offset: usize| {
        let (mut offset, mut remaining) = (0, text_offset);
        for chunk in bytes.utf8_chunks() {
            if remaining <= chunk.valid().len() {
                break;
            }
            remaining -= chunk.valid().len() + char::REPLACEMENT_CHARACTER.len_utf8();
            offset += chunk.valid().len() + chunk.invalid().len();
        }
        offset + remaining
    };
    let captures = pattern.captures(&text)?;
    let groups = captures.iter().map(|group| {
        group
            .map(|group| bytes[byte_offset(group.start())..byte_offset(group.end())].to_vec())
            .unwrap_or_default()
    });
    Some(groups.collect())
}

/// Expands groups and variables. Their values come from clients, so variables in them are ordinary text.
fn expand_template<'a>(
    template: &str,
    groups: &[Vec<u8>],
    variable: impl Fn(&str) -> Option<&'a str>,
) -> String {
    let mut expanded = String::new();
    let mut rest = template;
    while let Some((text, after_dollar)) = rest.split_once('$') {
        expanded.push_str(text);
        let encode = if expanded.contains('?') { encode_query_value } else { encode_path };
        let reference = split_variable(after_dollar).and_then(|(name, after_name)| {
            let value = match name.parse::<usize>() {
                Ok(index) => groups.get(index).map(|group| encode(group)).unwrap_or_default(),
                Err(_) => variable(name)?.to_owned(),
            };
            Some((value, after_name))
        });
        let (value, after_reference) = reference.unwrap_or_else(|| ("$".to_owned(), after_dollar));
        expanded.push_str(&value);
        rest = after_reference;
    }
    expanded + rest
}

/// Splits the text after a dollar sign into a name and the rest. In nginx's syntax a group has one digit, so `$10` is
/// the first group and a zero. `Captures::expand` would read it as the tenth group.
pub(crate) fn split_variable(text: &str) -> Option<(&str, &str)> {
    if let Some(braced) = text.strip_prefix('{') {
        return braced.split_once('}');
    }
    let length = match text.chars().next()? {
        '0'..='9' => 1,
        _ => text
            .find(|character: char| !character.is_ascii_alphanumeric() && character != '_')
            .unwrap_or(text.len()),
    };
    (length > 0).then(|| text.split_at(length))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn equivalent_paths_have_the_same_normal_form() {
        for (path, expected) in [
            ("/", Some("/")),
            ("", Some("/")),
            ("/a/b", Some("/a/b")),
            ("/a/b/", Some("/a/b/")),
            ("//a///b", Some("/a/b")),
            ("/x/../a/./b", Some("/a/b")),
            ("/%2F%2fadmin", Some("/admin")),
            ("/a/b/..", Some("/a/")),
            ("/%61%2Fb", Some("/a/b")),
            ("/x/%2e%2e/a", Some("/a")),
            ("/caf%C3%A9", Some("/café")),
            ("/..", None),
            ("/a/../../b", None),
            ("/a%2", None),
            ("/a%zz", None),
            ("/a%00", None),
        ] {
            assert_eq!(normalize_path(path).as_deref(), expected, "{path}");
        }
    }

    #[test]
    fn cleaned_paths_keep_meaningful_escapes() {
        for (path, expected) in [
            ("/a/.b/c../", Some("/a/.b/c../")),
            ("*", Some("*")),
            ("", Some("/")),
            ("a/../b", Some("/b")),
            ("//a///b//", Some("/a/b/")),
            ("/public/../admin", Some("/admin")),
            ("/public/%2e%2E/%61dmin%7e", Some("/admin~")),
            ("/public/..%2fadmin", None),
            ("/a/b%2F..%2Fc", None),
            ("/a/%2F../b", None),
            ("//%2Fadmin", None),
            ("/a/b/..", Some("/a")),
            ("/a//./", Some("/a/")),
            ("/a%2Fb/./c%2fd/x/..", Some("/a%2Fb/c%2fd")),
            ("/to/https%3A%2F%2Fa%3Fb%23%20%FF", Some("/to/https%3A%2F%2Fa%3Fb%23%20%FF")),
            ("/a/%25%32%65%252e/b", Some("/a/%252e%252e/b")),
            ("/a/%2e%2e/..", None),
            ("/%%32e", None),
            ("/%2é", None),
        ] {
            assert_eq!(clean_path(path).as_deref(), expected, "{path}");
        }
    }

    proptest! {
        #[test]
        fn cleaned_path_is_the_same_for_all_applications(path in "/([a./]|/\\.\\.|%2[eEfF5]|%61|é){0,12}") {
            if let Some(cleaned) = clean_path(&path).as_deref() {
                prop_assert!(normalize_path(cleaned).is_some(), "{cleaned}");
                prop_assert!(!has_dot_segment(cleaned) && !cleaned.contains("//"), "{cleaned}");
                prop_assert_eq!(clean_path(cleaned), Some(cleaned.into()));
            }
        }

        #[test]
        fn normalization_is_stable(path in "/([a-c.%/]|%2[eEfF5]|é){0,12}") {
            if let Some(normalized) = normalize_path(&path) {
                prop_assert!(normalized.starts_with('/'), "{normalized}");
                prop_assert!(!normalized.contains("//") && !normalized.contains("/../"), "{normalized}");
                prop_assert_eq!(normalize_path(&encode_path(normalized.as_bytes())), Some(normalized));
            }
        }
    }

    #[test]
    fn prefixes_are_replaced_as_the_gateway_api_defines() {
        for (path, prefix, replacement, expected) in [
            ("/foo/bar", "/foo", "/xyz", "/xyz/bar"),
            ("/foo/bar", "/foo", "/xyz/", "/xyz/bar"),
            ("/foo/bar", "/foo/", "/xyz", "/xyz/bar"),
            ("/foo", "/foo", "/xyz", "/xyz"),
            ("/foo/", "/foo", "/xyz", "/xyz/"),
            ("/foo/bar", "/foo", "", "/bar"),
            ("/foo/", "/foo", "", "/"),
            ("/foo", "/foo", "", "/"),
            ("/foo", "/foo", "/", "/"),
            ("/foo/bar", "/foo", "/", "/bar"),
            ("/bar", "/", "/xyz", "/xyz/bar"),
            ("/git/a%2Fb/%FF%3f", "/git", "/", "/a%2Fb/%FF%3f"),
            ("/git/%2F/https%3A%2F%2Fa/b", "/git", "/", "/%2F/https%3A%2F%2Fa/b"),
            ("/caf%C3%A9%2fa%2Fb", "/café/a", "/x%20y z", "/x%20y%20z/b"),
        ] {
            let rewrite =
                PathRewrite::ReplacePrefix { prefix: prefix.to_owned(), replacement: replacement.to_owned() };
            assert_eq!(rewrite.rewrite(path, None), expected, "{path} {prefix} {replacement}");
        }
    }

    #[test]
    fn groups_of_the_path_are_expanded() {
        let rewrite = |pattern: &str, template: &str, path: &str, query: Option<&str>| {
            let pattern = Regex::new(pattern).unwrap();
            PathRewrite::ExpandCaptures { pattern, template: template.to_owned() }.rewrite(path, query)
        };
        let pattern = "^/something(/|$)(.*)";
        assert_eq!(rewrite(pattern, "/$2", "/something/new/a b", Some("x=1")), "/new/a%20b?x=1");
        assert_eq!(rewrite(pattern, "/$2", "/something", None), "/");
        assert_eq!(rewrite(pattern, "/v$10/${2}s$3$", "/something/b", None), "/v/0/bs$");
        assert_eq!(
            rewrite("^/p/(.*)", "/index.php?page=$1&v=2", "/p/a&b", Some("x=1")),
            "/index.php?page=a%26b&v=2&x=1"
        );
        assert_eq!(rewrite("^/api", "/", "/api/users", Some("x")), "/?x");
        assert_eq!(rewrite("", "/bucket$uri", "/a/../b%20c", Some("x")), "/bucket/b%20c?x");
        assert_eq!(rewrite("^/api", "/a?", "/api", Some("x")), "/a");
        assert_eq!(rewrite("^/(.*)-(.*)", "/$2/$1", "/%FF%C3%A9-%E9%FEb", None), "/%E9%FEb/%FF%C3%A9");
    }

    #[test]
    fn full_paths_keep_their_escapes() {
        for (replacement, expected) in
            [("/a%20b%2F", "/a%20b%2F?q"), ("/a b", "/a%20b?q"), ("/5%", "/5%25?q")]
        {
            assert_eq!(PathRewrite::ReplaceFullPath(replacement.into()).rewrite("/x", Some("q")), expected);
        }
    }

    #[test]
    fn variables_are_expanded_once() {
        let location = |target: &str, pattern: Option<&str>| {
            let rewrite_pattern = pattern.map(|pattern| Regex::new(pattern).unwrap());
            let redirect =
                UrlRedirect { target: target.to_owned(), status: StatusCode::FOUND, rewrite_pattern };
            redirect.location("http", "a.example", &Uri::from_static("/$uri?q"))
        };
        assert_eq!(location("https://$host$request_uri", None), "https://a.example/$uri?q");
        assert_eq!(location("https://b.example/$other$", None), "https://b.example/$other$");
        assert_eq!(location("$scheme://b.example/$1", Some("/(.*)")), "http://b.example/$uri?q");
        for name in REDIRECT_VARIABLES {
            assert_ne!(location(&format!("${name}"), None), format!("${name}"));
        }
    }
}
