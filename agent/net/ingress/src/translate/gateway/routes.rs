//! Translates HTTPRoutes and GRPCRoutes into routes of the listeners to which they belong.

use std::cmp::Reverse;
use std::sync::Arc;

use http::StatusCode;
use ingress_server::routing::host_map::is_below;
use ingress_server::routing::namespaced_name::NamespacedName;
use ingress_server::routing::request_matcher::{PathMatcher, RequestMatcher};
use ingress_server::routing::route_policy::RoutePolicy;
use ingress_server::routing::service_endpoints::ServicePortRef;
use ingress_server::routing::table::{
    ProtectedPath, Route, RouteAction, RouteOrder, RouteRank, WeightedBackend,
};

use super::filters::{apply_filters, translate_match, translate_timeouts};
use super::listeners::{
    ConditionReason, ListenerProtocol, ListenerState, accepts_namespace, check_listeners, common_hosts,
    gateway_rejection, hosts_of_other_listeners, is_reference_allowed, referenced_name,
};
use super::objects::GatewayObjects;
use super::types::{
    BackendRef, GATEWAY_GROUP, Gateway, GatewayRoute, GatewayRouteMatch, GatewayRouteRule, ParentRef,
    RouteKind,
};
use crate::GATEWAY_CONTROLLER_NAME;
use crate::translate::routing_builder::{CERTIFICATE_COMMANDS, RoutingBuilder, TlsRequest};

/// A Gateway of this controller with the state of its listeners.
pub(crate) struct GatewayState {
    pub gateway: Arc<Gateway>,
    /// Why no listener is served.
    pub rejection: Option<ConditionReason>,
    pub listeners: Vec<ListenerState>,
}

/// What became of a route's reference to a Gateway of this controller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RouteParentState {
    pub parent: ParentRef,
    /// Why the Gateway does not accept the route.
    pub rejection: Option<ConditionReason>,
    pub unresolved_reference: Option<ConditionReason>,
}

pub(crate) struct RouteState {
    pub kind: RouteKind,
    pub route: Arc<GatewayRoute>,
    pub parents: Vec<RouteParentState>,
}

/// A route with the objects that it can refer to.
#[derive(Clone, Copy)]
struct RouteSource<'a> {
    objects: &'a GatewayObjects,
    kind: RouteKind,
    route: &'a GatewayRoute,
}

/// The first problems of the rules of a route.
#[derive(Default)]
struct RuleProblems {
    unsupported_value: Option<ConditionReason>,
    unresolved_reference: Option<ConditionReason>,
}

/// Returns the Gateways of this controller.
pub(crate) fn served_gateways(objects: &GatewayObjects) -> impl Iterator<Item = &Arc<Gateway>> {
    objects.gateways.iter().filter(|gateway| {
        let name = Some(&gateway.spec.gateway_class_name);
        let mut classes = objects.classes.iter().filter(|class| class.metadata.name.as_ref() == name);
        classes.any(|class| class.spec.controller_name == GATEWAY_CONTROLLER_NAME)
            && gateway.metadata.deletion_timestamp.is_none()
    })
}

/// Adds the routes of all Gateways. Returns the states of Gateways and routes.
pub(crate) fn add_gateways(
    builder: &mut RoutingBuilder<'_>,
    objects: &GatewayObjects,
) -> (Vec<GatewayState>, Vec<RouteState>) {
    let mut gateways = Vec::new();
    for gateway in served_gateways(objects) {
        let rejection = gateway_rejection(gateway, objects);
        let listeners = check_listeners(builder, gateway, rejection.as_ref(), objects);
        gateways.push(GatewayState { gateway: gateway.clone(), rejection, listeners });
    }
    let mut routes = Vec::new();
    let http_routes = objects.http_routes.iter().map(|route| (RouteKind::Http, route));
    let all_routes = http_routes.chain(objects.grpc_routes.iter().map(|route| (RouteKind::Grpc, route)));
    for (kind, route) in all_routes.filter(|(_, route)| route.metadata.deletion_timestamp.is_none()) {
        let source = RouteSource { objects, kind, route };
        let (rules, problems) = translate_rules(builder, source);
        let mut parents = Vec::new();
        for parent in &route.spec.parent_refs {
            let Some(gateway) = gateways.iter_mut().find(|state| is_parent(parent, route, &state.gateway))
            else {
                continue;
            };
            let rejection = attach_route(builder, source, parent, gateway, &rules).err();
            parents.push(RouteParentState {
                parent: parent.clone(),
                rejection: rejection.or_else(|| problems.unsupported_value.clone()),
                unresolved_reference: problems.unresolved_reference.clone(),
            });
        }
        routes.push(RouteState { kind, route: route.clone(), parents });
    }
    (gateways, routes)
}

pub(crate) fn is_parent(parent: &ParentRef, route: &GatewayRoute, gateway: &Gateway) -> bool {
    let namespace = parent.namespace.as_ref().or(route.metadata.namespace.as_ref());
    parent.group.as_deref().unwrap_or(GATEWAY_GROUP) == GATEWAY_GROUP
        && parent.kind.as_deref().unwrap_or("Gateway") == "Gateway"
        && gateway.metadata.name.as_ref() == Some(&parent.name)
        && gateway.metadata.namespace.as_ref() == namespace
}

/// Adds a route to the listeners that its reference selects.
fn attach_route(
    builder: &mut RoutingBuilder<'_>,
    RouteSource { objects, kind, route }: RouteSource<'_>,
    parent: &ParentRef,
    gateway: &mut GatewayState,
    rules: &[Route],
) -> Result<(), ConditionReason> {
    let gateway_namespace = gateway.gateway.metadata.namespace.clone().unwrap_or_default();
    let route_namespace = route.metadata.namespace.as_deref().unwrap_or_default();
    let route_hosts: Vec<String> = route.spec.hostnames.iter().map(|host| host.to_lowercase()).collect();
    let mut rejection = ConditionReason::new("NoMatchingParent", "the Gateway has no such listener");
    let mut is_attached = false;
    for (index, listener) in gateway.gateway.spec.listeners.iter().enumerate() {
        let excluded_hosts = hosts_of_other_listeners(&gateway.listeners[index], &gateway.listeners);
        let state = &mut gateway.listeners[index];
        let is_selected = parent.section_name.as_ref().is_none_or(|name| *name == listener.name)
            && parent.port.is_none_or(|port| port == listener.port);
        if !is_selected {
            continue;
        }
        if let Some(problem) = &state.rejection {
            // If an accepted listener has rejected the route, that reason stays, because it says more about the route.
            if rejection.reason == "NoMatchingParent" {
                rejection.message =
                    format!("the listener {} is not accepted: {}", listener.name, problem.message);
            }
            continue;
        }
        if !state.route_kinds.contains(&kind) {
            let message = format!("the listener {} accepts no {}s", listener.name, kind.name());
            rejection = ConditionReason::new("NotAllowedByListeners", message);
            continue;
        }
        if !accepts_namespace(listener, &gateway_namespace, route_namespace, &objects.namespaces) {
            let message = format!("the listener {} accepts no routes of this namespace", listener.name);
            rejection = ConditionReason::new("NotAllowedByListeners", message);
            continue;
        }
        let hosts = common_hosts(state.hostname.as_deref(), &route_hosts);
        if hosts.is_empty() {
            let message = format!("the listener {} has other host names", listener.name);
            rejection = ConditionReason::new("NoMatchingListenerHostname", message);
            continue;
        }
        is_attached = true;
        state.attached_routes += 1;
        if let Some(request) = &state.route_tls_request {
            let mut hosts = hosts.clone();
            hosts.retain(|host| !excluded_hosts.iter().any(|other| host == other || is_below(host, other)));
            let uncovered =
                hosts.iter().find(|host| !host.is_empty() && !builder.issues_for_host(&request.owner, host));
            if let Some(host) = uncovered.filter(|_| state.is_programmed() && !builder.has_unread_objects) {
                let message = format!(
                    "the listener {} has no certificate for the host {host:?}: create its Secret, or run {CERTIFICATE_COMMANDS}",
                    listener.name
                );
                builder.report_problem(&request.owner, "InvalidSecret", message);
            }
            builder.tls_requests.push(TlsRequest { hosts, ..request.clone() });
        }
        let port = builder.port(state.port, state.protocol == Some(ListenerProtocol::Https));
        let Some(port) = port.filter(|_| state.is_programmed()) else { continue };
        for rule in rules {
            let route = Arc::new(Route { excluded_hosts: excluded_hosts.clone(), ..rule.clone() });
            hosts.iter().for_each(|host| port.add_route(host, route.clone()));
        }
    }
    if is_attached { Ok(()) } else { Err(rejection) }
}

#[derive(Debug, thiserror::Error)]
enum RuleError {
    #[error("the field {field} is not supported")]
    UnsupportedField { field: String },
    #[error("a match has an invalid or unsupported {0}")]
    Match(String),
    #[error("a filter has an invalid or unsupported {0}")]
    Filter(super::filters::FilterError),
}

/// Translates the rules of a route. The requests of a rule that is not supported get an error.
fn translate_rules(builder: &RoutingBuilder<'_>, source: RouteSource<'_>) -> (Vec<Route>, RuleProblems) {
    let RouteSource { kind, route, .. } = source;
    let mut problems = RuleProblems::default();
    let mut routes = Vec::new();
    let object = NamespacedName::from_metadata(&route.metadata);
    for rule in &route.spec.rules {
        let default_match = [GatewayRouteMatch::default()];
        let matches = if rule.matches.is_empty() { &default_match[..] } else { &rule.matches[..] };
        for route_match in matches {
            let mut match_problem = None;
            let matcher = translate_match(kind, route_match, &mut match_problem);
            let result = match match_problem {
                Some(problem) => Err(RuleError::Match(problem)),
                None => translate_rule(builder, source, rule, &matcher, &mut problems),
            };
            // An unsupported filter may be the one that asks for a password.
            let protection = result.is_err().then(|| ProtectedPath::new(&matcher.path));
            let (policy, action) = result.unwrap_or_else(|error| {
                problems
                    .unsupported_value
                    .get_or_insert(ConditionReason::new("UnsupportedValue", error.to_string()));
                let status = failure_status(kind);
                (RoutePolicy::default(), RouteAction::Fail(status, "A rule of this site is not supported."))
            });
            let mut precedence = matcher.precedence();
            // The Gateway API puts exact paths before all others.
            if matches!(matcher.path, PathMatcher::Exact(_)) {
                precedence.path_length = i64::MAX;
            }
            let order = RouteOrder {
                rank: RouteRank::Rule,
                precedence: Reverse(precedence),
                creation_time: route.metadata.creation_timestamp.as_ref().map(|time| time.0),
                object: object.clone(),
                index: routes.len(),
            };
            routes.push(Route {
                owner: format!("{} {object}", kind.name().to_lowercase()),
                kind: kind.name(),
                matcher,
                covers_nested_subdomains: true,
                excluded_hosts: Vec::new(),
                enables_regex: false,
                priority: None,
                protection,
                policy: Arc::new(policy),
                action,
                order,
            });
        }
    }
    (routes, problems)
}

/// Clients of gRPC turn 503 into `UNAVAILABLE`, which the Gateway API requires.
fn failure_status(kind: RouteKind) -> StatusCode {
    match kind {
        RouteKind::Http => StatusCode::INTERNAL_SERVER_ERROR,
        RouteKind::Grpc => StatusCode::SERVICE_UNAVAILABLE,
    }
}

/// The error says what is not supported.
fn translate_rule(
    builder: &RoutingBuilder<'_>,
    source: RouteSource<'_>,
    rule: &GatewayRouteRule,
    matcher: &RequestMatcher,
    problems: &mut RuleProblems,
) -> Result<(RoutePolicy, RouteAction), RuleError> {
    if let Some(field) = source.route.spec.unsupported.first().or(rule.unsupported.first()) {
        return Err(RuleError::UnsupportedField { field: field.to_string() });
    }
    if rule.filters.iter().any(|filter| filter.filter_type == "ExtensionRef") {
        let reason = ConditionReason::new("InvalidKind", "filters cannot refer to other objects");
        problems.unresolved_reference.get_or_insert(reason);
    }
    let mut policy =
        RoutePolicy { timeouts: translate_timeouts(rule.timeouts.as_ref()), ..RoutePolicy::default() };
    let redirect = apply_filters(&rule.filters, &matcher.path, &mut policy).map_err(RuleError::Filter)?;
    if let Some(redirect) = redirect {
        return Ok((policy, RouteAction::Redirect(redirect)));
    }
    let backends = rule.backend_refs.iter().map(|backend| {
        resolve_backend(builder, source, backend).unwrap_or_else(|reason| {
            problems.unresolved_reference.get_or_insert(reason);
            // A valid backend without endpoints answers 503, see `failure_status`.
            let is_invalid = source.kind == RouteKind::Http;
            WeightedBackend { weight: backend.weight.unwrap_or(1), is_invalid, ..WeightedBackend::default() }
        })
    });
    let backends: Vec<WeightedBackend> = backends.collect();
    if backends.iter().all(|backend| backend.weight == 0) {
        return Ok((policy, RouteAction::Fail(failure_status(source.kind), "This site has no application.")));
    }
    Ok((policy, RouteAction::Forward(backends)))
}

fn resolve_backend(
    builder: &RoutingBuilder<'_>,
    RouteSource { objects, kind, route }: RouteSource<'_>,
    backend: &BackendRef,
) -> Result<WeightedBackend, ConditionReason> {
    let reference = &backend.object;
    let is_service = reference.kind.as_deref().unwrap_or("Service") == "Service"
        && reference.group.as_deref().unwrap_or_default().is_empty();
    if !is_service || !backend.filters.is_empty() {
        return Err(ConditionReason::new("InvalidKind", "backends have to be Services, without filters"));
    }
    let namespace = route.metadata.namespace.as_deref().unwrap_or_default();
    let service = referenced_name(reference, namespace);
    if !is_reference_allowed(objects, kind.name(), namespace, "Service", &service) {
        let message = format!("no ReferenceGrant allows the reference to the Service {service}");
        return Err(ConditionReason::new("RefNotPermitted", message));
    }
    let port = ServicePortRef::Number(backend.port.unwrap_or_default());
    let found = builder.services.find_endpoints(&service, port);
    let found = found.map_err(|error| ConditionReason::new("BackendNotFound", error.to_string()))?;
    let protocol = found.protocol.unwrap_or_default();
    Ok(WeightedBackend {
        weight: backend.weight.unwrap_or(1),
        protocol: if kind == RouteKind::Grpc { protocol.to_http2() } else { protocol },
        service_uid: found.service_uid,
        endpoints: found.addresses,
        host: None,
        is_invalid: false,
    })
}
