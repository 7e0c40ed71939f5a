//! Translates the services of a route, including weighted TraefikServices, into one list of backends.

use std::collections::BTreeMap;
use std::sync::Arc;

use http::StatusCode;
use ingress_server::routing::backend::WeightedBackend;
use ingress_server::routing::backend_protocol::BackendProtocol;
use ingress_server::routing::namespaced_name::NamespacedName;
use ingress_server::routing::route_policy::{CookieAffinity, RoutePolicy};
use ingress_server::routing::service_endpoints::ServicePortRef;
use ingress_server::routing::table::RouteAction;
use k8s_openapi::api::core::v1::ServicePort;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Deserialize;
use serde_json::Value;

use super::objects::{TraefikError, TraefikKind, TraefikObject, ignored_fields};
use super::transports::{apply_transport, report_ignored_fields};
use crate::translate::annotations::is_tls_port;
use crate::translate::routing_builder::RoutingBuilder;

/// Limits the services of a route with those of its TraefikServices, which can include each other.
const MAX_SERVICES: usize = 100;
/// The sum of the weights of a route's backends.
const TOTAL_WEIGHT: f64 = 1_000_000.0;
const HARMLESS_FIELDS: [&str; 6] =
    ["healthCheck", "nativeLB", "nodePortLB", "passiveHealthCheck", "responseForwarding", "strategy"];

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ServiceSpec {
    name: String,
    namespace: String,
    kind: String,
    port: Option<IntOrString>,
    scheme: String,
    weight: Option<u32>,
    servers_transport: String,
    pass_host_header: Option<bool>,
    sticky: Option<StickySpec>,
    #[serde(flatten)]
    other: BTreeMap<String, Value>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StickySpec {
    cookie: Option<CookieSpec>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct CookieSpec {
    name: Option<String>,
    path: Option<String>,
    domain: Option<String>,
    max_age: i64,
    secure: bool,
    same_site: Option<String>,
    /// Ignored, because the cookie always has the attribute `HttpOnly`.
    #[serde(rename = "httpOnly")]
    _http_only: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TraefikServiceSpec {
    weighted: WeightedSpec,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WeightedSpec {
    services: Vec<ServiceSpec>,
    sticky: Option<Value>,
}

/// Returns the action of a route, and adds the settings of its service to `policy`.
pub(super) fn translate_services(
    builder: &mut RoutingBuilder<'_>,
    route: &TraefikObject,
    services: &[ServiceSpec],
    policy: &mut RoutePolicy,
) -> Result<RouteAction, TraefikError> {
    match services {
        [] => return Err(TraefikError::Unusable("the route has no services".to_owned())),
        // Routes that only redirect name this service.
        [only] if only.name == "noop@internal" => {
            return Ok(RouteAction::Fail(StatusCode::IM_A_TEAPOT, "This site has no application."));
        }
        _ => {}
    }
    let mut translation = ServiceTranslation { builder, route, policy, backends: Vec::new(), count: 0 };
    translation.add_services(&route.name.namespace, services, 1.0)?;
    Ok(RouteAction::Forward(translation.backends))
}

struct ServiceTranslation<'a, 'b> {
    builder: &'a mut RoutingBuilder<'b>,
    route: &'a TraefikObject,
    policy: &'a mut RoutePolicy,
    backends: Vec<WeightedBackend>,
    count: usize,
}

impl ServiceTranslation<'_, '_> {
    /// `share` is the part of the route's requests that these services get together.
    fn add_services(
        &mut self,
        namespace: &str,
        services: &[ServiceSpec],
        share: f64,
    ) -> Result<(), TraefikError> {
        let weight = |service: &ServiceSpec| f64::from(service.weight.unwrap_or(1));
        let total: f64 = services.iter().map(weight).sum();
        for service in services {
            self.count += 1;
            if self.count > MAX_SERVICES {
                let message =
                    format!("its TraefikServices include each other, or more than {MAX_SERVICES} services");
                return Err(TraefikError::Unusable(message));
            }
            // Traefik does not read the weight of a route's only service.
            let is_only_service = self.count == 1 && services.len() == 1;
            let share = if is_only_service { share } else { share * weight(service) / total.max(1.0) };
            let name = self.builder.traefik.check_reference(namespace, &service.namespace, &service.name)?;
            let subject = format!("the service {}", service.name);
            let mut ignored = ignored_fields(&service.other, &HARMLESS_FIELDS, &subject)?;
            match service.kind.as_str() {
                _ if service.name == "api@internal" => {
                    return Err(TraefikError::Unusable("Bramble has no dashboard of Traefik".to_owned()));
                }
                "TraefikService" => self.add_traefik_service(&name, share)?,
                "" | "Service" => {
                    let backend = self.find_backend(&name, service)?;
                    ignored.extend(self.apply_settings(service, &backend, share >= 1.0));
                    self.backends
                        .push(WeightedBackend { weight: (share * TOTAL_WEIGHT).ceil() as u32, ..backend });
                }
                kind => return Err(TraefikError::InvalidField { subject, reason: format!("kind {kind}") }),
            }
            report_ignored_fields(self.builder, &self.route.reference, &subject, &ignored);
        }
        Ok(())
    }

    fn add_traefik_service(&mut self, name: &NamespacedName, share: f64) -> Result<(), TraefikError> {
        let service =
            self.builder.traefik.objects.find(TraefikKind::TraefikService, &name.namespace, &name.name)?;
        let TraefikServiceSpec { weighted } = service.parse_spec()?;
        if weighted.sticky.is_some() {
            let subject = format!("the TraefikService {}", service.name);
            report_ignored_fields(self.builder, &self.route.reference, &subject, &["sticky"]);
        }
        self.add_services(&service.name.namespace, &weighted.services, share)
    }

    fn find_backend(
        &mut self,
        name: &NamespacedName,
        spec: &ServiceSpec,
    ) -> Result<WeightedBackend, TraefikError> {
        let invalid = |reason: &str| TraefikError::InvalidField {
            subject: format!("the service {}", spec.name),
            reason: reason.to_owned(),
        };
        let port = match spec.port.as_ref().ok_or_else(|| invalid("port is missing"))? {
            IntOrString::Int(number) => ServicePortRef::Number(*number),
            IntOrString::String(name) => ServicePortRef::Name(name),
        };
        let found = self.builder.services.find_backend(name, port);
        let mut backend = found.map_err(|error| TraefikError::Unusable(error.to_string()))?;
        let listed_port = self.builder.services.find_service(name).and_then(|service| port.find_in(service));
        backend.protocol = match spec.scheme.as_str() {
            "" if backend.protocol.is_http2() || !implies_tls(port, listed_port) => backend.protocol,
            "" | "https" if backend.protocol.is_http2() => BackendProtocol::Http2OverTls,
            "" | "https" => BackendProtocol::Http1OverTls,
            "http" => BackendProtocol::Http1,
            "h2c" => BackendProtocol::Http2,
            _ => return Err(invalid("scheme has to be http, https or h2c")),
        };
        if !spec.servers_transport.is_empty() {
            let transport =
                self.builder.traefik.check_reference(&name.namespace, "", &spec.servers_transport)?;
            apply_transport(self.builder, &self.route.reference, &transport, &mut backend)?;
        } else if let Some(host) = backend.host.as_mut().filter(|_| backend.protocol.uses_tls()) {
            if backend.protocol.is_http2() {
                return Err(invalid("HTTP/2 with TLS needs a serversTransport with insecureSkipVerify"));
            }
            // The certificate of an external host is verified, because the connection can cross the internet.
            Arc::make_mut(host).verifies_certificate = true;
        }
        Ok(backend)
    }

    /// The settings belong to the whole route, so they need a backend that gets all requests. Returns those without effect.
    fn apply_settings(
        &mut self,
        spec: &ServiceSpec,
        backend: &WeightedBackend,
        is_only: bool,
    ) -> Vec<&'static str> {
        let mut ignored = Vec::new();
        match spec.sticky.as_ref().and_then(|sticky| sticky.cookie.as_ref()) {
            Some(cookie) if is_only => self.policy.affinity = Some(cookie_affinity(cookie)),
            Some(_) => ignored.push("sticky"),
            None => {}
        }
        if spec.pass_host_header == Some(false) {
            let default_port = if backend.protocol.uses_tls() { 443 } else { 80 };
            let host = backend.external_host().filter(|_| is_only).and_then(|(name, port)| {
                if port == default_port { name.parse().ok() } else { format!("{name}:{port}").parse().ok() }
            });
            match host {
                Some(host) => self.policy.upstream_host = Some(host),
                None => ignored.push("passHostHeader"),
            }
        }
        ignored
    }
}

fn implies_tls(port: ServicePortRef<'_>, listed_port: Option<&ServicePort>) -> bool {
    matches!(port, ServicePortRef::Number(443)) || listed_port.is_some_and(is_tls_port)
}

fn cookie_affinity(cookie: &CookieSpec) -> CookieAffinity {
    let default = CookieAffinity::default();
    CookieAffinity {
        name: cookie.name.clone().unwrap_or(default.name),
        path: cookie.path.clone().unwrap_or(default.path),
        domain: cookie.domain.clone(),
        max_age_seconds: u32::try_from(cookie.max_age).ok().filter(|seconds| *seconds > 0),
        is_secure: cookie.secure,
        same_site: cookie.same_site.clone(),
    }
}
