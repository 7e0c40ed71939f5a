//! The annotations that Traefik reads from the Services behind an Ingress.

use ingress_server::routing::backend_protocol::BackendProtocol;
use k8s_openapi::api::core::v1::{Service, ServicePort};
use kube_core::ResourceExt;

use super::catalog::{HARMLESS_SERVICE_NAMES, TRAEFIK_PREFIX, is_listed};
use super::{AnnotationError, AnnotationProblem, IngressAnnotations, RefusalScope};

const SCHEME_NAME: &str = "service.serversscheme";
const TRANSPORT_NAME: &str = "service.serverstransport";

struct ServiceAnnotation<'a> {
    key: &'a str,
    /// In lower case, because Traefik ignores the case.
    name: String,
    value: &'a str,
}

impl IngressAnnotations {
    /// Reports the annotations of a backend's Service that have no effect, and refuses requests if they may restrict access.
    pub fn check_service(&mut self, service: &Service, waived: &[&str]) {
        let (first_problem, mut ignored) = (self.problems.len(), Vec::new());
        for ServiceAnnotation { key, name, value } in self.service_annotations(service) {
            let error = match name.as_str() {
                SCHEME_NAME if parse_scheme(value).is_none() => {
                    AnnotationError::invalid("http, https or h2c")
                }
                SCHEME_NAME | TRANSPORT_NAME => continue,
                "service.passhostheader" if value == "true" => continue,
                name if is_listed(HARMLESS_SERVICE_NAMES, name) => {
                    ignored.push(key);
                    continue;
                }
                _ => AnnotationError::Unsupported,
            };
            self.report_error(key, value, &error, RefusalScope::Paths, waived);
        }
        if !ignored.is_empty() {
            self.problems.push(AnnotationProblem::ignored(&ignored.join(", ")));
        }
        for problem in &mut self.problems[first_problem..] {
            problem.message = format!("in the Service {}, {}", service.name_any(), problem.message);
        }
    }

    /// Returns the protocol for a port of a Service. `app_protocol` is the one that its `appProtocol` selects.
    pub fn service_protocol(
        &self,
        service: &Service,
        port: Option<&ServicePort>,
        app_protocol: BackendProtocol,
    ) -> BackendProtocol {
        let annotations = self.service_annotations(service);
        let scheme = annotations.iter().find(|annotation| annotation.name == SCHEME_NAME);
        match scheme.and_then(|annotation| parse_scheme(annotation.value)) {
            Some(protocol) if protocol.uses_tls() && app_protocol.is_http2() => protocol.to_http2(),
            Some(protocol) => protocol,
            None if self.has_traefik_defaults
                && !app_protocol.is_http2()
                && port.is_some_and(is_tls_port) =>
            {
                BackendProtocol::Http1OverTls
            }
            None => app_protocol,
        }
    }

    /// Returns the name of the Service's ServersTransport.
    pub fn servers_transport<'a>(&self, service: &'a Service) -> Option<&'a str> {
        let mut annotations = self.service_annotations(service).into_iter();
        annotations.find(|annotation| annotation.name == TRANSPORT_NAME).map(|annotation| annotation.value)
    }

    fn service_annotations<'a>(&self, service: &'a Service) -> Vec<ServiceAnnotation<'a>> {
        let annotations = service.annotations().iter().filter(|_| !self.is_for_nginx);
        let annotations = annotations.filter_map(|(key, value)| {
            let name = key.strip_prefix(TRAEFIK_PREFIX)?.to_lowercase();
            Some(ServiceAnnotation { key, name, value: value.trim() })
        });
        annotations.filter(|found| found.name.starts_with("service.") && !found.value.is_empty()).collect()
    }
}

/// Whether Traefik connects to a port with TLS if nothing else is set.
pub(crate) fn is_tls_port(port: &ServicePort) -> bool {
    port.port == 443 || port.name.as_ref().is_some_and(|name| name.starts_with("https"))
}

fn parse_scheme(value: &str) -> Option<BackendProtocol> {
    match value.to_lowercase().as_str() {
        "http" => Some(BackendProtocol::Http1),
        other @ ("https" | "h2c") => BackendProtocol::from_app_protocol(other),
        _ => None,
    }
}
