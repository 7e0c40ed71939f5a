//! Normalizes the paths of requests, and rewrites them.
//!
//! Routes are selected by the normalized path. Otherwise `/%61dmin` or `/x/../admin` would avoid the route of `/admin`
//! with its access rules, although the application treats all three as the same page.

use std::fmt::Write;

use regex::{Captures, Regex};
use resources::percent_decode;

/// Decodes a path, merges slashes and resolves `.` and `..`. Returns `None` if the path is invalid or leaves the root.
pub(crate) fn normalize_path(path: &str) -> Option<String> {
    let decoded = percent_decode(path).filter(|decoded| !decoded.contains(&0))?;
    let text = String::from_utf8_lossy(&decoded);
    let mut segments: Vec<&str> = Vec::new();
    let mut ends_with_slash = true;
    for segment in text.split('/') {
        ends_with_slash = matches!(segment, "" | "." | "..");
        match segment {
            "" | "." => {}
            ".." => {
                segments.pop()?;
            }
            name => segments.push(name),
        }
    }
    let mut normalized = String::with_capacity(text.len() + 1);
    for segment in segments {
        normalized.push('/');
        normalized.push_str(segment);
    }
    if ends_with_slash {
        normalized.push('/');
    }
    Some(normalized)
}

/// Encodes a decoded path for a request line.
pub(crate) fn encode_path(path: &str) -> String {
    percent_encode(path, b"/-._~!$&'()*+,;=:@")
}

fn encode_query_value(value: &str) -> String {
    percent_encode(value, b"/-._~!$'()*,;:@")
}

fn percent_encode(text: &str, unescaped_characters: &[u8]) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || unescaped_characters.contains(&byte) {
            encoded.push(char::from(byte));
        } else {
            let _ = write!(encoded, "%{byte:02X}");
        }
    }
    encoded
}

/// How the path of a request changes on the way to the application.
#[derive(Clone, Debug)]
pub(crate) enum PathRewrite {
    ReplaceFullPath(String),
    ReplacePrefix {
        prefix: String,
        replacement: String,
    },
    /// Expands `$1` in the template to the first group of the pattern. The template may contain a query.
    ExpandCaptures {
        pattern: Regex,
        template: String,
    },
}

impl PathRewrite {
    /// Returns the new path with the query, encoded. `path` is normalized.
    pub fn rewrite(&self, path: &str, query: Option<&str>) -> String {
        let (new_path, new_query) = match self {
            Self::ReplaceFullPath(replacement) => (encode_path(replacement), None),
            Self::ReplacePrefix { prefix, replacement } => {
                (encode_path(&replace_prefix(path, prefix, replacement)), None)
            }
            Self::ExpandCaptures { pattern, template } => match pattern.captures(path) {
                Some(captures) => match template.split_once('?') {
                    Some((path, query)) => (
                        expand_captures(path, &captures, encode_path),
                        Some(expand_captures(query, &captures, encode_query_value)),
                    ),
                    None => (expand_captures(template, &captures, encode_path), None),
                },
                None => (encode_path(path), None),
            },
        };
        let slash = if new_path.starts_with('/') { "" } else { "/" };
        let queries: Vec<&str> = new_query.as_deref().into_iter().chain(query).collect();
        let separator = if queries.is_empty() { "" } else { "?" };
        format!("{slash}{new_path}{separator}{}", queries.join("&"))
    }
}

fn replace_prefix(path: &str, prefix: &str, replacement: &str) -> String {
    let rest = path.strip_prefix(prefix.trim_end_matches('/')).unwrap_or(path);
    match (rest, replacement) {
        ("", "") => "/".to_owned(),
        ("", replacement) => replacement.to_owned(),
        (rest, replacement) => format!("{}{rest}", replacement.trim_end_matches('/')),
    }
}

/// Replaces `$1` to `$9` and `${1}` to `${9}`. In nginx's syntax a group has one digit, so `$10` is the first group and
/// a zero. `Captures::expand` would read it as the tenth group.
fn expand_captures(template: &str, captures: &Captures<'_>, encode: fn(&str) -> String) -> String {
    let mut expanded = String::new();
    let mut rest = template;
    while let Some((text, after_dollar)) = rest.split_once('$') {
        expanded.push_str(text);
        let (reference, is_braced) = match after_dollar.strip_prefix('{') {
            Some(reference) => (reference, true),
            None => (after_dollar, false),
        };
        let digit = reference.chars().next().and_then(|c| c.to_digit(10));
        let after_digit = digit.and_then(|_| reference.get(1..));
        let after_reference =
            if is_braced { after_digit.and_then(|rest| rest.strip_prefix('}')) } else { after_digit };
        match (digit, after_reference) {
            (Some(digit), Some(after_reference)) => {
                let group = usize::try_from(digit).ok().and_then(|index| captures.get(index));
                expanded.push_str(&encode(group.map_or("", |group| group.as_str())));
                rest = after_reference;
            }
            _ => {
                expanded.push('$');
                rest = after_dollar;
            }
        }
    }
    expanded + rest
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

    proptest! {
        #[test]
        fn normalization_is_stable(path in "/([a-c.%/]|%2[eEfF5]|é){0,12}") {
            if let Some(normalized) = normalize_path(&path) {
                prop_assert!(normalized.starts_with('/'), "{normalized}");
                prop_assert!(!normalized.contains("//") && !normalized.contains("/../"), "{normalized}");
                prop_assert_eq!(normalize_path(&encode_path(&normalized)), Some(normalized));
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
    }
}
