//! Defaults and validation of a `clientConfig`, which admission webhooks and conversion webhooks both have.

use serde_json::Value;

use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{JsonObject, object_mut, set_default};
use crate::validation::names;
use crate::validation::status_causes::{StatusCauses, invalid_value, required_value};

/// The supported versions of AdmissionReview and ConversionReview.
pub(crate) const REVIEW_VERSIONS: [&str; 2] = ["v1", "v1beta1"];
const URL_FORMAT_HINT: &str = "; desired format: https://host[/path]";

/// Sets the default port of the service in a `clientConfig`.
pub(crate) fn set_client_config_defaults(client: &mut JsonObject) {
    if let Some(service) = object_mut(client, "service") {
        set_default(service, "port", 443);
    }
}

/// Validates a `clientConfig`: the URL or the service of a webhook.
pub(crate) fn validate_client_config(client: &Value, field: &str, causes: &mut StatusCauses) {
    let (url, service) = (&client["url"], &client["service"]);
    match (url.as_str(), service.is_object()) {
        (Some(url), false) => validate_webhook_url(url, &format!("{field}.url"), causes),
        (None, true) => {
            validate_fields(WEBHOOK_SERVICE_RULES, service, &format!("{field}.service"), causes);
        }
        _ => causes.push(required_value(field, "exactly one of url or service is required")),
    }
}

fn validate_webhook_url(url: &str, field: &str, causes: &mut StatusCauses) {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    if scheme != "https" {
        let message = format!("'https' is the only allowed URL scheme{URL_FORMAT_HINT}");
        causes.push(invalid_value(field, scheme, &message));
    }
    let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
    let (authority, path) = rest.split_at(end);
    let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    if host.is_empty() {
        causes.push(invalid_value(field, host, &format!("host must be specified{URL_FORMAT_HINT}")));
    }
    if !user.is_empty() {
        causes.push(invalid_value(field, user, "user information is not permitted in the URL"));
    }
    let (path, fragment) = path.split_once('#').unwrap_or((path, ""));
    if !fragment.is_empty() {
        causes.push(invalid_value(field, fragment, "fragments are not permitted in the URL"));
    }
    if let Some((_, query)) = path.split_once('?') {
        causes.push(invalid_value(field, query, "query parameters are not permitted in the URL"));
    }
}

const WEBHOOK_SERVICE_RULES: &[FieldRule] = &[
    FieldRule::required_because("name", "service name is required"),
    FieldRule::required_because("namespace", "service namespace is required"),
    FieldRule::value("port", |port, field, causes| {
        let port = port.as_i64().unwrap_or(0);
        for message in names::validate_port_number(port) {
            causes.push(invalid_value(field, port, &format!("port is not valid: {message}")));
        }
    }),
    FieldRule::text("path", validate_service_path),
];

fn validate_service_path(path: &str) -> Vec<String> {
    let mut messages = Vec::new();
    if !path.is_empty() && !path.starts_with('/') {
        messages.push("must start with a '/'".to_owned());
    }
    let is_forbidden = |c: &char| c.is_control() || c.is_whitespace() || "?#".contains(*c);
    if let Some(forbidden) = path.chars().find(is_forbidden) {
        messages.push(format!("must be a path of segments, without {forbidden:?}"));
    } else if let Some(segments) = path.strip_prefix('/').filter(|segments| !segments.is_empty()) {
        for (i, segment) in segments.split_terminator('/').enumerate() {
            messages.extend(
                names::validate_dns_subdomain(segment)
                    .iter()
                    .map(|message| format!("segment[{i}]: {message}")),
            );
        }
    }
    messages
}
