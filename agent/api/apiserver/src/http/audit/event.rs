//! Builds the audit event of a new request.

use axum::body::Body;
use http::{Method, Request, header};
use serde_json::{Map, Value, json};

use super::{ClientAddress, MAX_FIELD_BYTES};
use crate::audit_policy::{AuditAttributes, AuditDecision};
use crate::authorization::{ANONYMOUS_USER, UNAUTHENTICATED_GROUP, User};
use crate::http::encoding::response_format::header_str;
use crate::http::route::Route;
use crate::object;
use crate::request::QueryParams;
use crate::storage::REVIEWS;

/// The header with a request's audit ID, in requests and responses.
pub(crate) const AUDIT_ID_HEADER: &str = "audit-id";
/// A client can choose an audit ID of up to this length. Longer ones are replaced.
const MAX_AUDIT_ID_BYTES: usize = 64;

/// The user that is logged if authentication failed.
pub(super) fn anonymous_user() -> User {
    let groups = vec![UNAUTHENTICATED_GROUP.to_owned()];
    User { name: ANONYMOUS_USER.to_owned(), groups, ..User::default() }
}

/// Returns the audit ID that the client chose, or a new one.
pub(crate) fn audit_id(request: &Request<Body>) -> String {
    let given =
        request.headers().get(AUDIT_ID_HEADER).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if given.is_empty() || given.len() > MAX_AUDIT_ID_BYTES { object::new_uid() } else { given.to_owned() }
}

/// Returns the attributes of a request that audit policy rules can match.
pub(in crate::http) fn audit_attributes<'a>(
    request: &'a Request<Body>,
    route: &'a Route,
    user: &'a User,
) -> AuditAttributes<'a> {
    let path = request.uri().path();
    let plain = AuditAttributes {
        user: &user.name,
        groups: &user.groups,
        verb: http_method_verb(request.method()),
        path,
        ..AuditAttributes::default()
    };
    match route {
        Route::Resource(target) => {
            let subresource = target.subresource.as_deref().unwrap_or_default();
            let named = target.name.is_some();
            let watches = || QueryParams::from_uri(request.uri()).is_ok_and(|query| query.get_bool("watch"));
            let verb = match *request.method() {
                Method::GET | Method::HEAD if subresource.is_empty() && watches() => "watch",
                Method::GET | Method::HEAD if named => "get",
                Method::GET | Method::HEAD => "list",
                Method::POST => "create",
                Method::PUT => "update",
                Method::PATCH => "patch",
                Method::DELETE if named => "delete",
                Method::DELETE => "deletecollection",
                _ => plain.verb,
            };
            AuditAttributes {
                verb,
                plural: &target.kind.plural,
                group: &target.kind.group,
                subresource,
                namespace: target.namespace.as_deref().unwrap_or_default(),
                name: target.name.as_deref().unwrap_or_default(),
                ..plain
            }
        }
        Route::Review { plural, namespace } => {
            let group = REVIEWS.iter().find(|r| r.plural == plural).map_or("", |r| r.group);
            AuditAttributes { verb: "create", plural, group, namespace, ..plain }
        }
        _ => plain,
    }
}

fn http_method_verb(method: &Method) -> &'static str {
    match *method {
        Method::GET => "get",
        Method::HEAD => "head",
        Method::POST => "post",
        Method::PUT => "put",
        Method::PATCH => "patch",
        Method::DELETE => "delete",
        Method::OPTIONS => "options",
        _ => "other",
    }
}

/// Builds an event from what is known before the request is handled.
pub(super) fn new_event(
    request: &Request<Body>,
    route: &Route,
    user: &User,
    attributes: &AuditAttributes<'_>,
    decision: &AuditDecision,
    id: &str,
) -> Map<String, Value> {
    let uri = request.uri().path_and_query().map_or("", http::uri::PathAndQuery::as_str);
    let mut event = json!({"kind": "Event", "apiVersion": "audit.k8s.io/v1", "level": decision.level.name(), "auditID": id,
        "stage": "", "requestURI": truncate_field(uri), "verb": attributes.verb, "user": user.to_user_info(),
        "requestReceivedTimestamp": micro_time_now()});
    if let Some(ClientAddress(from)) = request.extensions().get::<ClientAddress>() {
        event["sourceIPs"] = json!([from]);
    }
    let agent = header_str(request.headers(), header::USER_AGENT);
    if !agent.is_empty() {
        event["userAgent"] = truncate_field(agent).into();
    }
    if !attributes.plural.is_empty() {
        let version = match route {
            Route::Resource(target) => target.kind.version.as_ref(),
            _ => "v1",
        };
        let parts = [
            ("resource", attributes.plural),
            ("namespace", attributes.namespace),
            ("name", attributes.name),
            ("apiGroup", attributes.group),
            ("apiVersion", version),
            ("subresource", attributes.subresource),
        ];
        let present = parts.into_iter().filter(|(_, value)| !value.is_empty());
        event["objectRef"] =
            present.map(|(key, value)| (key.to_owned(), Value::from(truncate_field(value)))).collect();
    }
    match event {
        Value::Object(event) => event,
        _ => Map::new(),
    }
}

fn truncate_field(text: &str) -> &str {
    resources::truncate_str(text, MAX_FIELD_BYTES)
}

/// The current time as `metav1.MicroTime`.
pub(super) fn micro_time_now() -> String {
    jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%S%.6fZ").to_string()
}
