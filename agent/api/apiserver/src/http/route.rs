//! Finds what the path of a request addresses.

use std::borrow::Cow;
use std::sync::Arc;

use http::Uri;
use resources::{KindDescriptor, percent_decode};

use crate::request::ResourceTarget;
use crate::storage::{REVIEWS, ReviewKind};

/// What the path of a request addresses.
#[derive(Clone)]
pub(super) enum Route {
    Root,
    Health {
        name: &'static str,
        /// Name of a single health check; empty for all checks.
        check: String,
    },
    Metrics,
    /// `/.well-known/openid-configuration`
    OpenIdConfiguration,
    /// `/openid/v1/jwks`
    OpenIdKeys,
    Version,
    /// `/api`
    CoreVersions,
    /// `/apis`
    GroupList,
    /// `/apis/<group>`
    Group(String),
    /// `/api/v1`, `/apis/<group>/<version>`
    ResourceList {
        group: String,
        version: String,
    },
    OpenApiV2,
    OpenApiV3,
    OpenApiV3Group {
        group: String,
        version: String,
    },
    /// A review, or a Binding posted to `bindings`: answered, but not stored.
    Review {
        plural: String,
        /// Empty if the review has no namespace.
        namespace: String,
    },
    Resource(ResourceTarget),
    Unknown,
}

/// Looks up a kind by group, version and plural.
pub(super) type FindKind<'a> = &'a dyn Fn(&str, &str, &str) -> Option<Arc<KindDescriptor>>;

pub(super) fn parse_route(path: &str, find_kind: FindKind<'_>) -> Route {
    let path = split_proxy_path(path).map_or(path, |(api_path, _)| api_path);
    let Some(segments) =
        path.split('/').filter(|s| !s.is_empty()).map(decode_path_segment).collect::<Option<Vec<_>>>()
    else {
        return Route::Unknown;
    };
    let parts: Vec<&str> = segments.iter().map(AsRef::as_ref).collect();
    match parts.as_slice() {
        [] => Route::Root,
        ["healthz", check @ ..] => Route::Health { name: "healthz", check: check.join("/") },
        ["livez", check @ ..] => Route::Health { name: "livez", check: check.join("/") },
        ["readyz", check @ ..] => Route::Health { name: "readyz", check: check.join("/") },
        ["version"] => Route::Version,
        ["metrics"] => Route::Metrics,
        [".well-known", "openid-configuration"] => Route::OpenIdConfiguration,
        ["openid", "v1", "jwks"] => Route::OpenIdKeys,
        ["api"] => Route::CoreVersions,
        ["apis"] => Route::GroupList,
        ["apis", group] => Route::Group((*group).to_owned()),
        ["api", version] => Route::ResourceList { group: String::new(), version: (*version).to_owned() },
        ["apis", group, version] => {
            Route::ResourceList { group: (*group).to_owned(), version: (*version).to_owned() }
        }
        ["openapi", "v2"] => Route::OpenApiV2,
        ["openapi", "v3"] => Route::OpenApiV3,
        ["openapi", "v3", "api", version] => {
            Route::OpenApiV3Group { group: String::new(), version: (*version).to_owned() }
        }
        ["openapi", "v3", "apis", group, version] => {
            Route::OpenApiV3Group { group: (*group).to_owned(), version: (*version).to_owned() }
        }
        ["api", version, rest @ ..] => parse_resource_path(find_kind, "", version, rest),
        ["apis", group, version, rest @ ..] => parse_resource_path(find_kind, group, version, rest),
        _ => Route::Unknown,
    }
}

/// Converts a deprecated watch path: `/api/v1/watch/pods` becomes `/api/v1/pods?watch=true`. Returns `None`
/// for all other paths.
pub(super) fn convert_deprecated_watch_path(uri: &Uri) -> Option<Uri> {
    let path = uri.path();
    let parts = if path.starts_with("/apis/") { 5 } else { 4 };
    let rest = path.splitn(parts, '/').nth(parts - 1)?;
    let resource = rest.strip_prefix("watch/").filter(|_| path.starts_with("/api"))?;
    let version = path.strip_suffix(rest)?;
    let query = uri.query().map(|query| format!("&{query}")).unwrap_or_default();
    format!("{version}{resource}?watch=true{query}").parse().ok()
}

/// Splits the path of a proxied pod, service or node after `/proxy`. The second part is forwarded unchanged.
pub(super) fn split_proxy_path(path: &str) -> Option<(&str, &str)> {
    let namespaced_path = path.strip_prefix("/api/v1/namespaces/").and_then(|rest| {
        let (_, rest) = rest.split_once('/')?;
        rest.strip_prefix("pods/").or_else(|| rest.strip_prefix("services/"))
    });
    let (_, rest) = namespaced_path.or_else(|| path.strip_prefix("/api/v1/nodes/"))?.split_once('/')?;
    let backend_path = rest.strip_prefix("proxy").filter(|path| path.is_empty() || path.starts_with('/'))?;
    Some(path.split_at(path.len() - backend_path.len()))
}

fn parse_resource_path(find_kind: FindKind<'_>, group: &str, version: &str, rest: &[&str]) -> Route {
    let (namespace, rest) = match rest {
        // The subresources of a namespace look like resources in it.
        ["namespaces", name, sub @ ("status" | "finalize")] if group.is_empty() => {
            return resolve_resource(find_kind, group, version, "namespaces", None, &[*name, *sub]);
        }
        ["namespaces", namespace, plural @ ..] if !plural.is_empty() => (Some(*namespace), plural),
        rest => (None, rest),
    };
    match rest {
        [plural, segments @ ..] => resolve_resource(find_kind, group, version, plural, namespace, segments),
        [] => Route::Unknown,
    }
}

fn resolve_resource(
    find_kind: FindKind<'_>,
    group: &str,
    version: &str,
    plural: &str,
    namespace: Option<&str>,
    segments: &[&str],
) -> Route {
    let namespace = namespace.map(str::to_owned);
    let is_match = |r: &&ReviewKind| r.group == group && r.version == version && r.plural == plural;
    if let Some(review) = REVIEWS.iter().find(is_match) {
        if !segments.is_empty() || review.namespaced != namespace.is_some() {
            return Route::Unknown;
        }
        return Route::Review { plural: plural.to_owned(), namespace: namespace.unwrap_or_default() };
    }
    let Some(kind) = find_kind(group, version, plural) else {
        return Route::Unknown;
    };
    let is_local = kind.aggregated.is_none();
    if is_local && kind.namespaced != namespace.is_some() && (namespace.is_some() || !segments.is_empty()) {
        return Route::Unknown;
    }
    let (name, subresource) = match segments {
        [] => (None, None),
        [name] => (Some((*name).to_owned()), None),
        [name, sub, rest @ ..] if rest.is_empty() || !is_local => {
            (Some((*name).to_owned()), Some((*sub).to_owned()))
        }
        _ => return Route::Unknown,
    };
    Route::Resource(ResourceTarget { kind, namespace, name, subresource })
}

/// Decodes a segment of a path. Returns `None` if its percent-encoding is invalid, or if it contains a slash
/// or NUL, or is `.` or `..`.
fn decode_path_segment(segment: &str) -> Option<Cow<'_, str>> {
    let text = if segment.contains('%') {
        Cow::Owned(percent_decode_text(segment)?)
    } else {
        Cow::Borrowed(segment)
    };
    (!text.contains(['/', '\0']) && text != "." && text != "..").then_some(text)
}

/// Decodes percent-encoding. Returns `None` if it is invalid, or if the result is not UTF-8.
pub(super) fn percent_decode_text(text: &str) -> Option<String> {
    String::from_utf8(percent_decode(text)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deprecated_watch_paths_are_converted() {
        for (old, new) in [
            ("/api/v1/watch/pods", Some("/api/v1/pods?watch=true")),
            ("/api/v1/watch/namespaces/a/pods/b?x=y", Some("/api/v1/namespaces/a/pods/b?watch=true&x=y")),
            ("/apis/apps/v1/watch/deployments", Some("/apis/apps/v1/deployments?watch=true")),
            ("/api/v1/pods", None),
            ("/api/v1/watch", None),
            ("/apis/apps/v1", None),
            ("/x/v1/watch/pods", None),
        ] {
            let converted_path = convert_deprecated_watch_path(&old.parse().unwrap());
            assert_eq!(converted_path, new.map(|new| new.parse().unwrap()), "{old}");
        }
    }

    #[test]
    fn proxy_paths_are_split_after_proxy() {
        for (path, api_path, backend_path) in [
            ("/api/v1/nodes/n/proxy", "/api/v1/nodes/n/proxy", ""),
            ("/api/v1/nodes/n:10250/proxy/a//b%2F/", "/api/v1/nodes/n:10250/proxy", "/a//b%2F/"),
            ("/api/v1/namespaces/x/pods/p/proxy/proxy", "/api/v1/namespaces/x/pods/p/proxy", "/proxy"),
            ("/api/v1/namespaces/x/services/s/proxy/", "/api/v1/namespaces/x/services/s/proxy", "/"),
        ] {
            assert_eq!(split_proxy_path(path), Some((api_path, backend_path)));
        }
        for path in [
            "/api/v1/nodes/n/proxyx",
            "/api/v1/namespaces/x/configmaps/c/proxy/a",
            "/api/v1/namespaces/proxy/pods/p",
            "/api/v1/pods/p/proxy",
            "/apis/apps/v1/namespaces/x/pods/p/proxy",
        ] {
            assert_eq!(split_proxy_path(path), None, "{path}");
        }
    }
}
