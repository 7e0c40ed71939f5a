//! Keeps the ports of sites from new load balancers, whose pods would otherwise get the requests for all sites.

use std::net::IpAddr;
use std::sync::Arc;

use api_client::{ApiClient, ApiError, ResourceApi};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::IngressClass;
use kube_core::ResourceExt;
use kube_core::params::Patch;
use resources::rules::ingress_classes::is_service_of_controller;
use resources::rules::ingress_service::{
    INGRESS_NAMESPACE, INGRESS_SERVICE_NAME, PortReservations, RESERVED_PORTS_ANNOTATION, is_ingress_service,
    port_reservations, reservation_name,
};
use serde_json::json;

use crate::watches::port_claims::find_port_claims;

/// Decides who gets each port at which sites are served. A port that a load balancer had before is left out.
pub(super) fn plan_reservations(
    site_ports: impl Iterator<Item = u16>,
    services: &[Arc<Service>],
    classes: &[Arc<IngressClass>],
    node_addresses: &[IpAddr],
) -> PortReservations {
    let Some(own_service) = services.iter().find(|service| is_ingress_service(service)) else {
        return PortReservations::new();
    };
    let (current, claims) =
        (port_reservations(own_service), find_port_claims(services, &[], &|ip| node_addresses.contains(&ip)));
    let is_controller =
        |service: &Service| classes.iter().any(|class| is_service_of_controller(&service.metadata, class));
    let reserve = |port: u16| {
        let wanting = services.iter().filter(|service| wants_port(service, port, node_addresses));
        let controllers = wanting.filter(|service| !is_ingress_service(service) && is_controller(service));
        let controller =
            controllers.min_by_key(|service| (service.creation_timestamp(), reservation_name(service)));
        let is_free = current.contains_key(&port) || !claims.contains_key(&port);
        is_free.then(|| (port, reservation_name(controller.unwrap_or(own_service))))
    };
    site_ports.filter_map(reserve).collect()
}

/// Whether a load balancer asks for a TCP port at the addresses of the nodes.
fn wants_port(service: &Service, port: u16, node_addresses: &[IpAddr]) -> bool {
    let status = service.status.iter().flat_map(|status| &status.load_balancer);
    let mut addresses = status.flat_map(|status| status.ingress.iter().flatten()).flat_map(|entry| &entry.ip);
    let is_of_node = |text: &String| text.parse().is_ok_and(|ip| node_addresses.contains(&ip));
    let spec = service.spec.iter().filter(|spec| spec.type_.as_deref() == Some("LoadBalancer"));
    let mut ports = spec.flat_map(|spec| spec.ports.iter().flatten());
    ports.any(|wanted| {
        wanted.port == i32::from(port) && wanted.protocol.as_deref().is_none_or(|name| name == "TCP")
    }) && (addresses.clone().next().is_none() || addresses.any(is_of_node))
}

pub(super) async fn write_reservations(
    client: &ApiClient,
    services: &[Arc<Service>],
    reservations: &PortReservations,
) -> Result<(), ApiError> {
    let own_service = services.iter().find(|service| is_ingress_service(service));
    if own_service.is_none_or(|service| port_reservations(service) == *reservations) {
        return Ok(());
    }
    let text = (!reservations.is_empty()).then(|| json!(reservations).to_string());
    let patch = Patch::Merge(json!({"metadata": {"annotations": {RESERVED_PORTS_ANNOTATION: text}}}));
    let api = ResourceApi::<Service>::namespaced(client.clone(), INGRESS_NAMESPACE);
    api.patch(INGRESS_SERVICE_NAME, &patch).await.map(drop)
}

/// Ends the reservations after the last site was deleted.
pub(super) async fn release_ports(client: &ApiClient) -> Result<(), ApiError> {
    let api = ResourceApi::<Service>::namespaced(client.clone(), INGRESS_NAMESPACE);
    let own_service = api.get_opt(INGRESS_SERVICE_NAME).await?.map(Arc::new);
    write_reservations(client, own_service.as_slice(), &PortReservations::new()).await
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    const NAME_LABEL: &str = "app.kubernetes.io/name";

    fn balancer(name: &str, address: Option<&str>) -> Value {
        json!({"metadata": {"namespace": "apps", "name": name, "labels": {NAME_LABEL: name}},
            "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]},
            "status": {"loadBalancer": {"ingress": address.map(|ip| [json!({"ip": ip})])}}})
    }

    #[test]
    fn port_of_sites_goes_only_to_an_earlier_holder_or_to_a_controller() {
        const OWN: Option<&str> = Some("kube-system/ingress");
        for (was_reserved, other, holder) in [
            (false, balancer("chart", None), OWN),
            (false, balancer("chart", Some("192.0.2.1")), None),
            (true, balancer("chart", Some("192.0.2.1")), OWN),
            (true, balancer("traefik", None), Some("apps/traefik")),
            (true, balancer("traefik", Some("192.0.2.1")), Some("apps/traefik")),
            (true, balancer("traefik", Some("192.0.2.200")), OWN),
        ] {
            let reserved = if was_reserved { r#"{"80": "kube-system/ingress"}"# } else { "{}" };
            let own = json!({"metadata": {"namespace": "kube-system", "name": "ingress",
                "labels": {NAME_LABEL: "bramble-ingress"}, "annotations": {RESERVED_PORTS_ANNOTATION: reserved}}});
            let services = [own, other.clone()].map(|value| Arc::new(serde_json::from_value(value).unwrap()));
            let class = Arc::new(serde_json::from_value(json!({"metadata": {"name": "traefik"}})).unwrap());
            let plan = plan_reservations([80].into_iter(), &services, &[class], &[[192, 0, 2, 1].into()]);
            assert_eq!(plan.get(&80).map(String::as_str), holder, "{was_reserved}, {other}");
        }
    }
}
