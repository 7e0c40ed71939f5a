//! The middlewares of Traefik that change the path. They work on the normalized path, by which the route was selected.

use http::request::Parts;
use regex::Regex;
use resources::percent_decode;

use crate::routing::url_path::{PathRewrite, encode_path, has_dot_segment, normalize_path};

#[derive(Clone, Debug)]
pub enum PathChange {
    /// Removes the first of these prefixes that the path has.
    StripPrefix(Vec<String>),
    /// Removes the match of the first expression that matches at the start.
    StripPrefixRegex(Vec<Regex>),
    AddPrefix(String),
    Replace(String),
    ReplaceRegex(Regex, String),
}

/// Marks a request whose whole path was stripped. A URI cannot have an empty path, so its path is `/`.
#[derive(Clone, Copy)]
struct EmptiedPath;

impl PathChange {
    /// Returns `None` if the new path would be invalid.
    pub fn apply(&self, head: &mut Parts) -> Option<()> {
        let (path, query) = (head.uri.path(), head.uri.query());
        let normalized = normalize_path(path)?;
        let (rewrite, header) = match self {
            Self::StripPrefix(prefixes) => {
                let Some(prefix) = prefixes.iter().find(|prefix| normalized.starts_with(*prefix)) else {
                    return Some(());
                };
                (
                    strip_prefix(path, &normalized, prefix)?,
                    Some(("x-forwarded-prefix", encode_path(prefix.as_bytes()))),
                )
            }
            Self::StripPrefixRegex(patterns) => {
                let mut matches = patterns.iter().filter_map(|pattern| pattern.find(&normalized));
                let Some(prefix) = matches.find(|found| found.start() == 0 && !found.is_empty()) else {
                    return Some(());
                };
                let header = ("x-forwarded-prefix", encode_path(prefix.as_str().as_bytes()));
                (strip_prefix(path, &normalized, prefix.as_str())?, Some(header))
            }
            Self::AddPrefix(prefix) if head.extensions.get::<EmptiedPath>().is_some() => {
                (PathRewrite::ReplaceFullPath(prefix.clone()), None)
            }
            Self::AddPrefix(prefix) => {
                (PathRewrite::ReplacePrefix { prefix: String::new(), replacement: prefix.clone() }, None)
            }
            Self::Replace(new_path) => {
                (PathRewrite::ReplaceFullPath(new_path.clone()), Some(("x-replaced-path", path.to_owned())))
            }
            Self::ReplaceRegex(pattern, _) if !pattern.is_match(&normalized) => return Some(()),
            Self::ReplaceRegex(pattern, replacement) => {
                let new_path = pattern.replace_all(&normalized, replacement);
                let mut rewrite = replace_with_decoded_path(&new_path)?;
                // Escapes of the client such as `%2F` are kept if they give the same path.
                let with_escapes = pattern.replace_all(path, replacement);
                if percent_decode(&with_escapes)
                    .is_some_and(|decoded| String::from_utf8_lossy(&decoded) == new_path)
                {
                    rewrite = PathRewrite::ReplaceFullPath(with_escapes.into_owned());
                }
                (rewrite, Some(("x-replaced-path", path.to_owned())))
            }
        };
        head.uri = rewrite.rewrite(path, query).parse().ok()?;
        head.extensions.remove::<EmptiedPath>();
        if matches!(&rewrite, PathRewrite::ReplacePrefix { prefix, .. } if *prefix == normalized) {
            head.extensions.insert(EmptiedPath);
        }
        if let Some((name, value)) = header {
            head.headers.insert(name, http::HeaderValue::from_bytes(value.as_bytes()).ok()?);
        }
        Some(())
    }
}

/// As in Traefik, the prefix `/app` also turns `/apple` into `/le`.
fn strip_prefix(path: &str, normalized: &str, prefix: &str) -> Option<PathRewrite> {
    let rest = normalized.strip_prefix(prefix)?;
    if prefix.ends_with('/') || rest.is_empty() || rest.starts_with('/') {
        // This keeps the escapes of the client.
        Some(PathRewrite::ReplacePrefix { prefix: prefix.to_owned(), replacement: String::new() })
    } else if let Some(with_escapes) = path.strip_prefix(&encode_path(prefix.as_bytes())) {
        (!has_dot_segment(with_escapes)).then(|| PathRewrite::ReplaceFullPath(with_escapes.to_owned()))
    } else {
        replace_with_decoded_path(rest)
    }
}

/// A part of a segment can become `..`, as in `/app../admin`. The access rules were checked for another path than that.
fn replace_with_decoded_path(path: &str) -> Option<PathRewrite> {
    let path = encode_path(path.as_bytes());
    (!has_dot_segment(&path)).then_some(PathRewrite::ReplaceFullPath(path))
}
