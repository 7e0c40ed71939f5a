//! Identifies the Service that the ingress creates for itself.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Service;

pub const INGRESS_NAMESPACE: &str = "kube-system";
/// The name of the Service and of its EndpointSlice.
pub const INGRESS_SERVICE_NAME: &str = "ingress";
/// The label of the Service. NetworkPolicies select the ingress by it.
pub const INGRESS_LABEL: (&str, &str) = ("app.kubernetes.io/name", "bramble-ingress");

/// The annotation of the Service that has its [`PortReservations`] in JSON.
pub const RESERVED_PORTS_ANNOTATION: &str = "bramble.io/reserved-ports";

/// The TCP ports of the nodes at which sites are served. Each value is the only load balancer that may have the port, as
/// `NAMESPACE/NAME`: the Service of the ingress, or the Service of another ingress controller.
pub type PortReservations = BTreeMap<u16, String>;

/// Returns no ports for any Service except that of the ingress.
pub fn port_reservations(service: &Service) -> PortReservations {
    let annotations = service.metadata.annotations.as_ref().filter(|_| is_ingress_service(service));
    let text = annotations.and_then(|annotations| annotations.get(RESERVED_PORTS_ANNOTATION));
    text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}

/// The name of a Service in [`PortReservations`].
pub fn reservation_name(service: &Service) -> String {
    let meta = &service.metadata;
    format!("{}/{}", meta.namespace.as_deref().unwrap_or_default(), meta.name.as_deref().unwrap_or_default())
}

pub fn has_ingress_service_name(service: &Service) -> bool {
    let meta = &service.metadata;
    meta.namespace.as_deref() == Some(INGRESS_NAMESPACE) && meta.name.as_deref() == Some(INGRESS_SERVICE_NAME)
}

/// False for a Service that a user has created with the same name.
pub fn is_ingress_service(service: &Service) -> bool {
    let label = service.metadata.labels.as_ref().and_then(|labels| labels.get(INGRESS_LABEL.0));
    has_ingress_service_name(service) && label.is_some_and(|value| value == INGRESS_LABEL.1)
}
