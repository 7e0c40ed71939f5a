//! Translates the matches and filters of HTTPRoutes and GRPCRoutes.

use std::time::Duration;

use http::{HeaderName, HeaderValue, Method, StatusCode};
use ingress_server::routing::request_matcher::{
    GrpcMatcher, GrpcNameLengths, PathMatcher, RequestMatcher, TextMatcher, compile_regex,
    decode_regex_escapes,
};
use ingress_server::routing::route_policy::{HeaderChanges, ProxyTimeouts, RoutePolicy};
use ingress_server::routing::table::RedirectTarget;
use ingress_server::routing::url_path::PathRewrite;
use regex::Regex;
use resources::values::time::parse_go_duration;

use super::types::{
    GatewayRouteFilter, GatewayRouteMatch, GrpcMethodMatch, HeaderField, HeaderModifier, HttpRouteTimeouts,
    MethodMatch, NamedValueMatch, PathModifier, RouteKind,
};

/// Translates a match. If a condition is not supported, `problem` names it, and the result matches at least the requests
/// that the condition could match, so that they do not reach another rule.
pub(super) fn translate_match(
    kind: RouteKind,
    route_match: &GatewayRouteMatch,
    problem: &mut Option<String>,
) -> RequestMatcher {
    let mut report = |text: String| {
        problem.get_or_insert(text);
    };
    if let Some(field) = route_match.unsupported.first() {
        report(format!("field {field}"));
    }
    let path = route_match.path.clone().unwrap_or_default();
    let value = path.value.unwrap_or_else(|| "/".to_owned());
    let path = match path.match_type.as_deref().unwrap_or("PathPrefix") {
        "Exact" => Some(PathMatcher::from_exact(&value)),
        "PathPrefix" => Some(PathMatcher::from_prefix(&value)),
        "RegularExpression" => compile_full_match(&decode_regex_escapes(&value))
            .map(|regex| PathMatcher::Regex { regex, source: value.clone() }),
        _ => None,
    };
    let mut matcher = RequestMatcher::from_path(path.unwrap_or_else(|| {
        report(format!("path {value:?}"));
        PathMatcher::from_unsupported_regex(&value)
    }));
    if kind == RouteKind::Grpc {
        matcher.grpc = Some(translate_grpc_method(&GrpcMethodMatch::default(), &mut report));
    }
    match (kind, &route_match.method) {
        (_, None) => {}
        (RouteKind::Http, Some(MethodMatch::Http(method))) => match method.parse::<Method>() {
            Ok(method) => matcher.method = Some(method),
            Err(_) => report("method".to_owned()),
        },
        (RouteKind::Grpc, Some(MethodMatch::Grpc(method))) => {
            matcher.grpc = Some(translate_grpc_method(method, &mut report));
        }
        (_, Some(_)) => report("method".to_owned()),
    }
    for header in &route_match.headers {
        match header.name.parse::<HeaderName>() {
            Ok(name) => matcher.headers.push((name, translate_value_match(header, &mut report))),
            Err(_) => report(format!("header {:?}", header.name)),
        }
    }
    for parameter in &route_match.query_params {
        matcher
            .query_parameters
            .push((parameter.name.clone(), translate_value_match(parameter, &mut report)));
    }
    matcher
}

/// An empty name matches all services or methods.
fn translate_grpc_method(method: &GrpcMethodMatch, report: &mut impl FnMut(String)) -> GrpcMatcher {
    let match_type = method.match_type.as_deref();
    // Protocol Buffers write absolute names with a dot in front, which is not in the path.
    let is_exact = match_type.is_none_or(|match_type| match_type == "Exact");
    let service = method.service.strip_prefix('.').filter(|_| is_exact).unwrap_or(&method.service);
    let mut translate_name = |name: &str| match name {
        "" => TextMatcher::Any,
        name => translate_text_match(match_type, name, report),
    };
    GrpcMatcher {
        service: translate_name(service),
        method: translate_name(&method.method),
        name_lengths: GrpcNameLengths { service: service.len(), method: method.method.len() },
    }
}

fn translate_value_match(value_match: &NamedValueMatch, report: &mut impl FnMut(String)) -> TextMatcher {
    translate_text_match(value_match.match_type.as_deref(), &value_match.value, report)
}

fn translate_text_match(
    match_type: Option<&str>,
    value: &str,
    report: &mut impl FnMut(String),
) -> TextMatcher {
    let matcher = match match_type.unwrap_or("Exact") {
        "Exact" => Some(TextMatcher::Exact(value.to_owned())),
        "RegularExpression" => compile_full_match(value).map(TextMatcher::Regex),
        _ => None,
    };
    matcher.unwrap_or_else(|| {
        report(format!("value {value:?}"));
        TextMatcher::Any
    })
}

/// Compiles an expression that the whole text has to match.
fn compile_full_match(pattern: &str) -> Option<Regex> {
    compile_regex(&format!("(?s)^(?:{pattern})$")).ok()
}

/// Applies filters to the policy of a route. Returns the redirect, if there is one. `path` is the prefix that a filter
/// can replace. The error says which filter is invalid or not supported.
pub(super) fn apply_filters(
    filters: &[GatewayRouteFilter],
    path: &PathMatcher,
    policy: &mut RoutePolicy,
) -> Result<Option<RedirectTarget>, FilterError> {
    let mut redirect = None;
    let changes_url =
        |filter: &&GatewayRouteFilter| ["RequestRedirect", "URLRewrite"].contains(&&*filter.filter_type);
    if filters.iter().filter(changes_url).count() > 1 {
        return Err(FilterError::SecondRedirect);
    }
    for filter in filters {
        if let Some(field) = unused_field(filter) {
            return Err(FilterError::Field { field: field.to_string() });
        }
        match filter.filter_type.as_str() {
            "RequestHeaderModifier" => {
                add_header_changes(filter.request_header_modifier.as_ref(), &mut policy.request_headers)?;
            }
            "ResponseHeaderModifier" => {
                add_header_changes(filter.response_header_modifier.as_ref(), &mut policy.response_headers)?;
            }
            "RequestRedirect" => {
                let settings = filter.request_redirect.clone().unwrap_or_default();
                let status = StatusCode::from_u16(settings.status_code.unwrap_or(302));
                redirect = Some(RedirectTarget::Parts {
                    scheme: settings.scheme,
                    hostname: settings.hostname,
                    port: settings.port,
                    path: settings
                        .path
                        .map(|modifier| translate_path_modifier(modifier, path))
                        .transpose()?,
                    status: status.map_err(|_| FilterError::StatusCode)?,
                });
            }
            "URLRewrite" => {
                let settings = filter.url_rewrite.clone().unwrap_or_default();
                let host = settings.hostname.map(|host| HeaderValue::from_bytes(host.as_bytes())).transpose();
                policy.upstream_host = host.map_err(|_| FilterError::Hostname)?;
                policy.rewrite =
                    settings.path.map(|modifier| translate_path_modifier(modifier, path)).transpose()?;
            }
            other => return Err(FilterError::Type { other: other.to_string() }),
        }
    }
    Ok(redirect)
}

/// Returns a field that is not supported, or that belongs to another type of filter.
fn unused_field(filter: &GatewayRouteFilter) -> Option<&str> {
    let fields = [
        ("requestHeaderModifier", filter.request_header_modifier.is_some()),
        ("responseHeaderModifier", filter.response_header_modifier.is_some()),
        ("requestRedirect", filter.request_redirect.is_some()),
        ("urlRewrite", filter.url_rewrite.is_some()),
    ];
    let mut set_fields = fields.into_iter().filter_map(|(name, is_set)| is_set.then_some(name));
    filter.unsupported.first().or(set_fields.find(|name| !name.eq_ignore_ascii_case(&filter.filter_type)))
}

#[derive(Debug, thiserror::Error)]
pub(super) enum FilterError {
    #[error("second redirect or rewrite")]
    SecondRedirect,
    #[error("field {field}")]
    Field { field: String },
    #[error("statusCode")]
    StatusCode,
    #[error("type {other}")]
    Type { other: String },
    #[error("path of the type {modifier_type}")]
    PathType { modifier_type: String },
    #[error("value of {name:?}")]
    HeaderValue { name: String },
    #[error("hostname")]
    Hostname,
    #[error("header {0:?}")]
    HeaderName(String),
}

fn translate_path_modifier(modifier: PathModifier, path: &PathMatcher) -> Result<PathRewrite, FilterError> {
    match (modifier.modifier_type.as_str(), modifier.replace_full_path, modifier.replace_prefix_match, path) {
        ("ReplaceFullPath", Some(replacement), None, _) => Ok(PathRewrite::ReplaceFullPath(replacement)),
        (
            "ReplacePrefixMatch",
            None,
            Some(replacement),
            PathMatcher::Prefix(prefix) | PathMatcher::Exact(prefix),
        ) => Ok(PathRewrite::ReplacePrefix { prefix: prefix.clone(), replacement }),
        (modifier_type, ..) => Err(FilterError::PathType { modifier_type: modifier_type.to_string() }),
    }
}

fn add_header_changes(
    modifier: Option<&HeaderModifier>,
    changes: &mut HeaderChanges,
) -> Result<(), FilterError> {
    let Some(modifier) = modifier else { return Ok(()) };
    let parse_name =
        |name: &String| name.parse::<HeaderName>().map_err(|_| FilterError::HeaderName(name.clone()));
    let parse_fields = |fields: &[HeaderField]| {
        let parse = |field: &HeaderField| -> Result<_, FilterError> {
            let value = HeaderValue::from_bytes(field.value.as_bytes())
                .map_err(|_| FilterError::HeaderValue { name: field.name.clone() })?;
            Ok((parse_name(&field.name)?, value))
        };
        fields.iter().map(parse).collect::<Result<Vec<_>, FilterError>>()
    };
    changes.set.extend(parse_fields(&modifier.set)?);
    changes.add.extend(parse_fields(&modifier.add)?);
    changes.remove.extend(modifier.remove.iter().map(parse_name).collect::<Result<Vec<_>, FilterError>>()?);
    Ok(())
}

pub(super) fn translate_timeouts(timeouts: Option<&HttpRouteTimeouts>) -> ProxyTimeouts {
    let request = timeouts.and_then(|timeouts| parse_duration(timeouts.request.as_deref()?));
    let backend = timeouts.and_then(|timeouts| parse_duration(timeouts.backend_request.as_deref()?));
    ProxyTimeouts { response: request.into_iter().chain(backend).min(), ..ProxyTimeouts::default() }
}

/// Parses a duration of GEP-2257, such as `1m30s`: a Go duration with whole numbers of `h`, `m`, `s` and `ms`.
/// Zero means no limit.
fn parse_duration(text: &str) -> Option<Duration> {
    if !text.chars().all(|c| c.is_ascii_digit() || "hms".contains(c)) {
        return None;
    }
    Some(parse_go_duration(text)?.unsigned_abs()).filter(|duration| !duration.is_zero())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed() {
        for (text, expected) in [
            ("1m30s", Some(90_000)),
            ("500ms", Some(500)),
            ("2h", Some(7_200_000)),
            ("0s", None),
            ("1d", None),
            ("1.5s", None),
            ("-1s", None),
            ("5us", None),
        ] {
            assert_eq!(parse_duration(text), expected.map(Duration::from_millis), "{text}");
        }
    }
}
