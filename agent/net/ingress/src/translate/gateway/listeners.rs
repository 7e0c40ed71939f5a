//! Decides which listeners of a Gateway work, and which routes they accept.

use std::sync::Arc;

use api_client::selector::label_selector_matches;
use ingress_server::routing::host_map::is_below;
use ingress_server::routing::namespaced_name::NamespacedName;
use k8s_openapi::api::core::v1::Namespace;

use super::objects::GatewayObjects;
use super::types::{
    GATEWAY_GROUP, Gateway, GatewayClass, GatewayListener, GrantTo, ObjectRef, RouteGroupKind, RouteKind,
    gateway_reference,
};
use crate::translate::routing_builder::{
    IssuerOptions, RoutingBuilder, SecretProblem, TlsRequest, TlsRequestSource,
};

/// The protocols of listeners that this controller serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ListenerProtocol {
    Http,
    Https,
}

/// The reason and message of a condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConditionReason {
    pub reason: &'static str,
    pub message: String,
}

impl ConditionReason {
    pub fn new(reason: &'static str, message: impl Into<String>) -> Self {
        Self { reason, message: message.into() }
    }
}

/// A listener with what prevents it from working.
#[derive(Debug)]
pub(crate) struct ListenerState {
    pub name: String,
    /// Why the listener is not accepted.
    pub rejection: Option<ConditionReason>,
    pub certificate_problem: Option<ConditionReason>,
    /// Set if the listener allows a kind of route that is not supported. It can still serve the others.
    pub route_kind_problem: Option<ConditionReason>,
    pub route_kinds: Vec<RouteKind>,
    pub attached_routes: usize,
    pub(super) protocol: Option<ListenerProtocol>,
    pub(super) port: u16,
    pub(super) hostname: Option<String>,
    /// Set if the hosts of attached routes need certificates from Bramble.
    pub(super) route_tls_request: Option<TlsRequest>,
}

impl ListenerState {
    pub fn is_programmed(&self) -> bool {
        self.rejection.is_none() && self.certificate_problem.is_none() && !self.route_kinds.is_empty()
    }

    pub fn unresolved_reference(&self) -> Option<&ConditionReason> {
        self.certificate_problem.as_ref().or(self.route_kind_problem.as_ref())
    }
}

/// Returns why a GatewayClass of this controller is not accepted.
pub(super) fn class_rejection(class: &GatewayClass) -> Option<ConditionReason> {
    let field = class.spec.unsupported.first()?;
    let message = format!("the field spec.{field} of the GatewayClass is not supported: remove it");
    Some(ConditionReason::new("InvalidParameters", message))
}

/// Returns why no listener of a Gateway is served.
pub(super) fn gateway_rejection(gateway: &Gateway, objects: &GatewayObjects) -> Option<ConditionReason> {
    let Some(field) = gateway.spec.unsupported.first() else {
        let name = Some(&gateway.spec.gateway_class_name);
        return class_rejection(objects.classes.iter().find(|class| class.metadata.name.as_ref() == name)?);
    };
    let reason = match field {
        "addresses" => "UnsupportedAddress",
        "infrastructure" => "InvalidParameters",
        _ => "Invalid",
    };
    Some(ConditionReason::new(reason, format!("the field spec.{field} is not supported: remove it")))
}

/// Checks the listeners of a Gateway, and adds their certificates to the routing table.
pub(super) fn check_listeners(
    builder: &mut RoutingBuilder<'_>,
    gateway: &Gateway,
    gateway_rejection: Option<&ConditionReason>,
    objects: &GatewayObjects,
) -> Vec<ListenerState> {
    let mut states: Vec<ListenerState> = Vec::new();
    for listener in &gateway.spec.listeners {
        let kinds = listener.allowed_routes.as_ref().map_or(&[][..], |allowed| &allowed.kinds);
        let other_kind = kinds.iter().find(|kind| supported_route_kind(kind).is_none());
        let is_allowed = |kind: &RouteKind| {
            kinds.is_empty() || kinds.iter().any(|listed| supported_route_kind(listed) == Some(*kind))
        };
        let mut state = ListenerState {
            name: listener.name.clone(),
            rejection: None,
            certificate_problem: None,
            route_kind_problem: other_kind.map(|kind| {
                ConditionReason::new("InvalidRouteKinds", format!("{} is not supported", kind.kind))
            }),
            route_kinds: RouteKind::ALL.into_iter().filter(is_allowed).collect(),
            attached_routes: 0,
            route_tls_request: None,
            protocol: match listener.protocol.as_str() {
                "HTTP" => Some(ListenerProtocol::Http),
                "HTTPS" => Some(ListenerProtocol::Https),
                _ => None,
            },
            port: u16::try_from(listener.port).unwrap_or_default(),
            hostname: listener
                .hostname
                .as_ref()
                .map(|name| name.to_lowercase())
                .filter(|name| !name.is_empty()),
        };
        state.rejection = match gateway_rejection {
            Some(rejection) => Some(ConditionReason::new("Invalid", &rejection.message)),
            None => find_rejection(builder, &state, listener, &states),
        };
        if state.rejection.is_none() {
            state.certificate_problem =
                add_certificates(builder, gateway, listener, &mut state, objects).err();
        }
        states.push(state);
    }
    states
}

fn find_rejection(
    builder: &mut RoutingBuilder<'_>,
    state: &ListenerState,
    listener: &GatewayListener,
    earlier_listeners: &[ListenerState],
) -> Option<ConditionReason> {
    let Some(protocol) = state.protocol else {
        let message = format!("the protocol {} is not supported, only HTTP and HTTPS", listener.protocol);
        return Some(ConditionReason::new("UnsupportedProtocol", message));
    };
    let mode = listener.tls.as_ref().and_then(|tls| tls.mode.as_deref()).unwrap_or("Terminate");
    if protocol == ListenerProtocol::Https && mode != "Terminate" {
        return Some(ConditionReason::new(
            "UnsupportedProtocol",
            format!("the TLS mode {mode} is not supported"),
        ));
    }
    let tls_field = listener.tls.as_ref().and_then(|tls| match protocol {
        ListenerProtocol::Http => Some("tls".to_owned()),
        ListenerProtocol::Https => Some(format!("tls.{}", tls.unsupported.first()?)),
    });
    if let Some(field) = listener.unsupported.first().or(tls_field.as_deref()) {
        let message = format!("the field {field} is not supported for this listener: remove it");
        return Some(ConditionReason::new("UnsupportedValue", message));
    }
    let has_conflict = |other: &&ListenerState| {
        other.port == state.port && (other.protocol != state.protocol || other.hostname == state.hostname)
    };
    if let Some(other) = earlier_listeners.iter().find(has_conflict) {
        let reason = if other.protocol == state.protocol { "HostnameConflict" } else { "ProtocolConflict" };
        let message = format!(
            "the listener {} uses port {} for the same host or another protocol",
            other.name, state.port
        );
        return Some(ConditionReason::new(reason, message));
    }
    if builder.port(state.port, protocol == ListenerProtocol::Https).is_none() {
        let message = format!("port {} is already used for another protocol", state.port);
        return Some(ConditionReason::new("PortUnavailable", message));
    }
    None
}

fn add_certificates(
    builder: &mut RoutingBuilder<'_>,
    gateway: &Gateway,
    listener: &GatewayListener,
    state: &mut ListenerState,
    objects: &GatewayObjects,
) -> Result<(), ConditionReason> {
    if state.protocol != Some(ListenerProtocol::Https) {
        return Ok(());
    }
    let references = listener.tls.iter().flat_map(|tls| &tls.certificate_refs);
    let namespace = gateway.metadata.namespace.as_deref().unwrap_or_default();
    let mut secrets = Vec::new();
    for reference in references {
        let is_secret = reference.kind.as_deref().unwrap_or("Secret") == "Secret"
            && reference.group.as_deref().unwrap_or_default().is_empty();
        if !is_secret {
            return Err(ConditionReason::new("InvalidCertificateRef", "certificates have to be Secrets"));
        }
        let secret = referenced_name(reference, namespace);
        if !is_reference_allowed(objects, "Gateway", namespace, "Secret", &secret) {
            let message = format!("no ReferenceGrant allows the reference to the Secret {secret}");
            return Err(ConditionReason::new("RefNotPermitted", message));
        }
        secrets.push(secret);
    }
    let owner = gateway_reference("Gateway", &gateway.metadata);
    let can_be_issued = !secrets.iter().any(|secret| builder.is_foreign_secret(secret));
    if can_be_issued {
        request_certificates(builder, gateway, state, secrets.first());
    }
    let is_issued = can_be_issued && builder.issues_for_listener(&owner, state.hostname.as_deref());
    let mut problem = secrets.is_empty().then(|| "the listener has no certificate".to_owned());
    for secret in &secrets {
        match builder.certificate(&owner, secret) {
            Ok(certificate) => {
                if let Some(port) = builder.port(state.port, true) {
                    port.add_certificate(state.hostname.as_deref().unwrap_or_default(), &certificate);
                }
            }
            // The Secret will be read soon.
            Err(SecretProblem::Unknown) => {}
            Err(error) => {
                let error = if can_be_issued {
                    error.with_certificate_commands()
                } else {
                    error.with_placeholder_advice()
                };
                problem.get_or_insert_with(|| error.to_string());
            }
        }
    }
    problem
        .filter(|_| !is_issued)
        .map_or(Ok(()), |message| Err(ConditionReason::new("InvalidCertificateRef", message)))
}

/// A wildcard needs a DNS provider, so a listener only asks for it where cert-manager would order it. Otherwise each host
/// of the listener's routes gets a certificate.
fn request_certificates(
    builder: &mut RoutingBuilder<'_>,
    gateway: &Gateway,
    state: &mut ListenerState,
    secret: Option<&NamespacedName>,
) {
    let owner = gateway_reference("Gateway", &gateway.metadata);
    let has_issuer_annotation = builder.read_issuer_annotations(&owner, &gateway.metadata);
    let has_exact_host = state.hostname.as_ref().is_some_and(|host| !host.starts_with('*'));
    let hosts: Vec<String> =
        state.hostname.iter().filter(|_| has_exact_host || has_issuer_annotation).cloned().collect();
    let options = IssuerOptions { has_issuer_annotation, has_resolver: false, domains: hosts.clone() };
    let port = state.port;
    let request = TlsRequest {
        owner,
        source: TlsRequestSource::Listener { port },
        hosts,
        secret: secret.cloned(),
        options,
    };
    if !has_exact_host {
        state.route_tls_request =
            Some(TlsRequest { source: TlsRequestSource::AttachedRoute { port }, ..request.clone() });
    }
    builder.tls_requests.push(request);
}

fn supported_route_kind(listed: &RouteGroupKind) -> Option<RouteKind> {
    let has_group = listed.group.as_deref().unwrap_or(GATEWAY_GROUP) == GATEWAY_GROUP;
    RouteKind::ALL.into_iter().find(|kind| has_group && kind.name() == listed.kind)
}

/// Returns the hosts of the more specific listeners on the same port. Their requests must not reach the routes of this
/// listener, which may have weaker restrictions.
pub(super) fn hosts_of_other_listeners(listener: &ListenerState, all: &[ListenerState]) -> Vec<String> {
    let own_host = listener.hostname.as_deref();
    let hosts =
        all.iter().filter(|other| other.port == listener.port).filter_map(|other| other.hostname.clone());
    hosts.filter(|host| own_host.is_none_or(|own| own != host && is_below(host, own))).collect()
}

/// The name to which an object in `namespace` refers.
pub(super) fn referenced_name(reference: &ObjectRef, namespace: &str) -> NamespacedName {
    NamespacedName::new(reference.namespace.as_deref().unwrap_or(namespace), &reference.name)
}

/// Whether an object may refer to a Secret or Service. In another namespace, a ReferenceGrant has to allow it.
pub(super) fn is_reference_allowed(
    objects: &GatewayObjects,
    from_kind: &str,
    from_namespace: &str,
    to_kind: &str,
    target: &NamespacedName,
) -> bool {
    let allows_target = |to: &GrantTo| {
        to.group.is_empty() && to.kind == to_kind && to.name.as_ref().is_none_or(|name| *name == target.name)
    };
    let mut grants =
        objects.grants.iter().filter(|grant| grant.metadata.namespace.as_ref() == Some(&target.namespace));
    target.namespace == from_namespace
        || grants.any(|grant| {
            let mut sources = grant.spec.from.iter();
            let allows_source = sources.any(|from| {
                from.group == GATEWAY_GROUP && from.kind == from_kind && from.namespace == from_namespace
            });
            allows_source && grant.spec.to.iter().any(allows_target)
        })
}

/// Whether a listener accepts routes of a namespace.
pub(super) fn accepts_namespace(
    listener: &GatewayListener,
    gateway_namespace: &str,
    route_namespace: &str,
    namespaces: &[Arc<Namespace>],
) -> bool {
    let allowed = listener.allowed_routes.as_ref().and_then(|allowed| allowed.namespaces.as_ref());
    match allowed.and_then(|namespaces| namespaces.from.as_deref()).unwrap_or("Same") {
        "All" => true,
        "Selector" => {
            let mut namespaces = namespaces.iter();
            let namespace =
                namespaces.find(|namespace| namespace.metadata.name.as_deref() == Some(route_namespace));
            let labels = namespace.and_then(|namespace| namespace.metadata.labels.as_ref());
            let selector = allowed.and_then(|namespaces| namespaces.selector.as_ref());
            label_selector_matches(selector, labels)
        }
        _ => gateway_namespace == route_namespace,
    }
}

/// Returns the hosts that both a listener and a route serve. `None` stands for all hosts.
pub(super) fn common_hosts(listener_host: Option<&str>, route_hosts: &[String]) -> Vec<String> {
    let Some(listener_host) = listener_host else {
        return if route_hosts.is_empty() { vec![String::new()] } else { route_hosts.to_vec() };
    };
    if route_hosts.is_empty() {
        return vec![listener_host.to_owned()];
    }
    let common_host = |route_host: &String| {
        if route_host == listener_host || is_below(listener_host, route_host) {
            Some(listener_host.to_owned())
        } else if is_below(route_host, listener_host) {
            Some(route_host.clone())
        } else {
            None
        }
    };
    route_hosts.iter().filter_map(common_host).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_of_listeners_and_routes_are_combined() {
        let check = |listener: Option<&str>, route: &[&str], expected: &[&str]| {
            let route: Vec<String> = route.iter().map(|host| (*host).to_owned()).collect();
            assert_eq!(common_hosts(listener, &route), expected, "{listener:?} {route:?}");
        };
        check(None, &[], &[""]);
        check(None, &["a.example"], &["a.example"]);
        check(Some("a.example"), &[], &["a.example"]);
        check(Some("*.example"), &["a.example", "b.test", "x.a.example"], &["a.example", "x.a.example"]);
        check(Some("a.example"), &["*.example"], &["a.example"]);
        check(Some("*.a.example"), &["*.example"], &["*.a.example"]);
        check(Some("*.example"), &["example", "*.example"], &["*.example"]);
        check(Some("a.example"), &["b.example"], &[]);
    }
}
