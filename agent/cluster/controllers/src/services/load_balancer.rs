//! Assigns the addresses of the ready nodes to services of type LoadBalancer. The proxy on each node forwards
//! their ports.
//!
//! If several services want a port, the oldest one gets it, unless the ingress has reserved the port for sites. The other ports of a service are still served,
//! and its status, a condition and an event report who uses the port.
//!
//! If the cluster has an address pool, services get addresses of their own instead ([`address_pool`]).

mod address_pool;
mod conditions;
mod missing_address;

use std::collections::{BTreeMap, BTreeSet};

use api_client::{ApiEvent, node::load_balancer_addresses};
use k8s_openapi::api::core::v1::{
    Container, LoadBalancerIngress, LoadBalancerStatus, Namespace, Node, Pod, PortStatus, Service,
    ServiceStatus,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use resources::ip_family;
use resources::rules::floating_addresses::{FloatingAddressSettings, SETTINGS_NAMESPACE};
use resources::rules::ingress_service::{
    INGRESS_NAMESPACE, INGRESS_SERVICE_NAME, is_ingress_service, port_reservations, reservation_name,
};

use crate::cache::kind::TypedKind;
use crate::framework::controller::{Controller, ObjectChange, ObjectName, Watch, names_of};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileOutcome};
use crate::services::endpoints;
use crate::{pod, selector};
use conditions::{ServiceCondition, find_condition, replace_condition};

/// The `ipMode` of addresses that this controller has assigned. It leaves the addresses of other load
/// balancers alone.
const NODE_ADDRESS_IP_MODE: &str = "Proxy";
const COMPONENT: &str = "service-controller";
/// The condition that upstream defines for cloud providers that cannot serve all ports.
const PORTS_ERROR_CONDITION: &str = "LoadBalancerPortsError";
pub(crate) const PORT_UNAVAILABLE: &str = "PortUnavailable";
const PROTOCOL_UNSUPPORTED: &str = "ProtocolUnsupported";
const CONFLICT_MESSAGE: &str = "Another controller keeps changing the addresses of this service, so they are written \
    less and less often. To use another load balancer, set `loadBalancer: false` with `kubectl edit clustersettings`.";

/// Whether this controller assigns the addresses of a service. A load balancer class selects a different
/// controller.
fn uses_default_load_balancer(service: &Service) -> bool {
    service.metadata.deletion_timestamp.is_none()
        && service.spec.as_ref().is_some_and(|spec| {
            spec.type_.as_deref() == Some("LoadBalancer") && spec.load_balancer_class.is_none()
        })
}

/// Assigns the addresses of load balancers.
pub(crate) static SERVICE_LOAD_BALANCER_CONTROLLER: Controller = Controller {
    name: "service-lb-controller",
    reconcile: reconcile_load_balancer,
    kind: Some(Service::KIND),
    owns: &[],
    watches: &[
        &Watch(all_load_balancers::<Service>),
        &Watch(all_load_balancers::<Node>),
        &Watch(load_balancers_of_pod),
        &Watch(load_balancers_of_namespace),
    ],
};

/// Returns all load balancers, as they compete for the ports of the nodes.
fn all_load_balancers<K>(change: &ObjectChange<'_, K>) -> Vec<ObjectName> {
    names_of(change.cluster.services.all().filter(|service| uses_default_load_balancer(service)))
}

fn load_balancers_of_namespace(change: &ObjectChange<'_, Namespace>) -> Vec<ObjectName> {
    let has_settings = change.object.metadata.name.as_deref() == Some(SETTINGS_NAMESPACE);
    if has_settings { all_load_balancers(change) } else { Vec::new() }
}

fn address_settings(cx: &ReconcileContext<'_>) -> FloatingAddressSettings {
    let namespace = cx.cluster.namespaces.get("", SETTINGS_NAMESPACE);
    namespace.map(FloatingAddressSettings::from_namespace).unwrap_or_default()
}

fn load_balancers_of_pod(change: &ObjectChange<'_, Pod>) -> Vec<ObjectName> {
    if has_host_ports(change.object) {
        all_load_balancers(change)
    } else {
        endpoints::services_of_pod(change)
    }
}

fn reconcile_load_balancer(namespace: &str, name: &str, cx: &mut ReconcileContext<'_>) -> ReconcileOutcome {
    let Some(service) = cx.cluster.services.get(namespace, name) else { return ReconcileOutcome::default() };
    let writes = if let Some(writes) = address_pool::reconcile_pool_address(service, cx) {
        writes
    } else if is_served_by_nodes(service, cx) {
        update_load_balancer_status(service, cx)
    } else {
        clear_load_balancer_status(service, cx).into_iter().collect()
    };
    let fault = missing_address::find_address_fault(service, cx).map(Box::new);
    ReconcileOutcome { fault, ..ReconcileOutcome::new(writes) }.with_rewrite_backoff(
        COMPONENT,
        service,
        CONFLICT_MESSAGE,
    )
}

fn update_load_balancer_status(service: &Service, cx: &ReconcileContext<'_>) -> Vec<ApiWrite> {
    let (ingress, message) = assign_ingress(service, cx);
    let old_status = service.status.clone().unwrap_or_default();
    let condition =
        message.clone().map(|message| ServiceCondition { is_true: true, reason: PORT_UNAVAILABLE, message });
    let status = ServiceStatus {
        load_balancer: Some(LoadBalancerStatus { ingress: Some(ingress).filter(|list| !list.is_empty()) }),
        conditions: replace_condition(old_status.conditions.as_deref(), PORTS_ERROR_CONDITION, condition, cx),
    };
    let is_new = message.is_some() && ports_error_message(service) != message.as_deref();
    let is_same = load_balancer_ingress(service)
        == status.load_balancer.as_ref().and_then(|b| b.ingress.as_deref()).unwrap_or_default()
        && old_status.conditions.as_deref().unwrap_or_default()
            == status.conditions.as_deref().unwrap_or_default();
    if is_same {
        return Vec::new();
    }
    let event = message.filter(|_| is_new).map(|event_message| {
        ApiWrite::RecordEvent(ApiEvent::warning(COMPONENT, service, PORT_UNAVAILABLE, event_message))
    });
    let update = ApiWrite::update_status(Service { status: Some(status), ..service.clone() });
    [update].into_iter().chain(event).collect()
}

/// Removes what a service no longer needs: the addresses of nodes if it is no longer a load balancer or this
/// controller is turned off, and the condition.
fn clear_load_balancer_status(service: &Service, cx: &ReconcileContext<'_>) -> Option<ApiWrite> {
    let mut status = service.status.clone()?;
    let is_balancer = service.spec.as_ref()?.type_.as_deref() == Some("LoadBalancer");
    let is_obsolete = |ingress: &LoadBalancerIngress| {
        let is_of_node = || ingress.ip.as_deref().is_some_and(|ip| is_address_of_nodes(ip, cx));
        ingress.ip_mode.as_deref() == Some(NODE_ADDRESS_IP_MODE)
            && (!is_balancer
                || (!cx.config.load_balancer && uses_default_load_balancer(service) && is_of_node()))
    };
    let has_node_addresses = load_balancer_ingress(service).iter().any(is_obsolete);
    if service.metadata.deletion_timestamp.is_some()
        || (!has_node_addresses && ports_error_message(service).is_none())
    {
        return None;
    }
    if has_node_addresses {
        status.load_balancer = Some(LoadBalancerStatus::default());
    }
    status.conditions = replace_condition(status.conditions.as_deref(), PORTS_ERROR_CONDITION, None, cx);
    Some(ApiWrite::update_status(Service { status: Some(status), ..service.clone() }))
}

/// Whether the nodes serve this load balancer. They do not if a different load balancer has assigned an
/// address, or has been asked for one.
fn is_served_by_nodes(service: &Service, cx: &ReconcileContext<'_>) -> bool {
    let is_foreign = |ingress: &LoadBalancerIngress| ingress.ip_mode.as_deref() != Some(NODE_ADDRESS_IP_MODE);
    cx.config.load_balancer
        && uses_default_load_balancer(service)
        && !load_balancer_ingress(service).iter().any(is_foreign)
        && !requests_other_address(service, cx)
}

fn requests_other_address(service: &Service, cx: &ReconcileContext<'_>) -> bool {
    match requested_address_annotation(service) {
        // Users of kube-vip use the annotation to give a load balancer the address of the control plane.
        Some(address) => !is_cluster_address(address, cx),
        None => requested_ip(service).is_some_and(|ip| !is_address_of_nodes(ip, cx)),
    }
}

/// MetalLB, kube-vip and Cilium read the requested address from `loadBalancerIP` or from their own
/// annotation.
fn requested_address_annotation(service: &Service) -> Option<&str> {
    service.metadata.annotations.iter().flatten().find_map(|(name, value)| {
        let name = name.to_lowercase();
        (name.ends_with("/loadbalancerips") || name.ends_with("cilium.io/ips")).then_some(value.trim())
    })
}

/// The text of the address that a service asks for. Annotations can list one for each IP family.
fn requested_address(service: &Service) -> Option<&str> {
    let annotation = requested_address_annotation(service)
        .map(|list| list.split(',').map(str::trim).find(|address| !address.contains(':')).unwrap_or(list));
    annotation.or_else(|| requested_ip(service))
}

fn requested_ip(service: &Service) -> Option<&str> {
    service.spec.as_ref()?.load_balancer_ip.as_deref().filter(|ip| !ip.is_empty())
}

fn is_cluster_address(ip: &str, cx: &ReconcileContext<'_>) -> bool {
    address_settings(cx).cluster_address.is_some_and(|address| ip.parse() == Ok(address))
}

/// Whether this is the address of a node, or the cluster address.
fn is_address_of_nodes(ip: &str, cx: &ReconcileContext<'_>) -> bool {
    let addresses = cx.cluster.nodes.all().filter_map(|node| node.status.as_ref()?.addresses.as_ref());
    addresses.flatten().any(|address| address.address == ip) || is_cluster_address(ip, cx)
}

fn creation_order(service: &Service) -> impl Ord + use<'_> {
    let meta = &service.metadata;
    (&meta.creation_timestamp, &meta.namespace, &meta.name)
}

fn load_balancer_ingress(service: &Service) -> &[LoadBalancerIngress] {
    let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    balancer.and_then(|balancer| balancer.ingress.as_deref()).unwrap_or_default()
}

type PortAndProtocol<'a> = (i32, &'a str);

fn service_ports(service: &Service) -> impl Iterator<Item = PortAndProtocol<'_>> {
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    ports.map(|port| (port.port, port.protocol.as_deref().unwrap_or("TCP")))
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PortProblem {
    reason: &'static str,
    message: String,
}

impl PortProblem {
    fn used_by(holder: impl std::fmt::Display) -> Self {
        Self { reason: PORT_UNAVAILABLE, message: format!("used by {holder}") }
    }
}

/// Returns the addresses of nodes for a service, and a message about its ports that are not served.
fn assign_ingress(
    service: &Service,
    cx: &ReconcileContext<'_>,
) -> (Vec<LoadBalancerIngress>, Option<String>) {
    let ports: BTreeSet<PortAndProtocol<'_>> = service_ports(service).collect();
    let cluster_wide_problems: BTreeMap<PortAndProtocol<'_>, PortProblem> = ports
        .iter()
        .filter_map(|port| Some((*port, find_cluster_wide_problem(service, *port, cx)?)))
        .collect();
    let mut problems: BTreeMap<(PortAndProtocol<'_>, PortProblem), Vec<&str>> = BTreeMap::new();
    let mut ingress = Vec::new();
    for (node, ip) in load_balancer_nodes(service, cx) {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let host_ports = find_host_port_conflicts(service, name, &ip, cx);
        let problem = |port: &PortAndProtocol<'_>| {
            cluster_wide_problems.get(port).or_else(|| host_ports.get(port)).cloned()
        };
        let status: Vec<PortStatus> = ports
            .iter()
            .map(|port| {
                let problem = problem(port);
                if let Some(problem) = &problem {
                    problems.entry((*port, problem.clone())).or_default().push(name);
                }
                let (port, protocol) = (port.0, port.1.to_owned());
                PortStatus { error: problem.map(|problem| problem.reason.to_owned()), port, protocol }
            })
            .collect();
        let failed_count = status.iter().filter(|port| port.error.is_some()).count();
        // Omit the address of a node that serves none of the ports.
        if failed_count < status.len() {
            let ports = (failed_count > 0).then_some(status);
            ingress.push(LoadBalancerIngress {
                ip: Some(ip),
                ip_mode: Some(NODE_ADDRESS_IP_MODE.to_owned()),
                ports,
                hostname: None,
            });
        }
    }
    if let Some(ip) = cluster_address_of(service, cx)
        && let Some(first) = ingress.iter().min_by_key(|entry| entry.ports.is_some())
    {
        ingress.insert(0, LoadBalancerIngress { ip: Some(ip), ..first.clone() });
    }
    let describe =
        |(((number, protocol), problem), nodes): (&(PortAndProtocol<'_>, PortProblem), &Vec<&str>)| {
            let is_everywhere = cluster_wide_problems.contains_key(&(*number, *protocol));
            let location = if is_everywhere { String::new() } else { format!(" on {}", nodes.join(", ")) };
            format!("port {number} ({protocol}) is not served{location}: {}", problem.message)
        };
    let messages: Vec<String> = problems.iter().map(describe).collect();
    (ingress, Some(messages.join("; ")).filter(|text| !text.is_empty()))
}

/// Returns the cluster address if the service answers there. With the traffic policy `Local`, listing it makes it move to a
/// node with an endpoint, so the service has to ask for it.
fn cluster_address_of(service: &Service, cx: &ReconcileContext<'_>) -> Option<String> {
    let address = address_settings(cx).cluster_address?;
    let is_listed = match requested_address(service) {
        Some(requested) => is_cluster_address(requested, cx),
        None => !is_policy_local(service),
    };
    (is_listed && endpoints::ip_families(service).contains(&ip_family(address))).then(|| address.to_string())
}

fn is_policy_local(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.external_traffic_policy.as_deref()) == Some("Local")
}

/// Returns the nodes that serve a load balancer, sorted by address. A node has one address for each IP family of the
/// service. With the traffic policy `Local`, these are only nodes with a ready endpoint.
fn load_balancer_nodes<'a>(service: &Service, cx: &ReconcileContext<'a>) -> Vec<(&'a Node, String)> {
    let backends = is_policy_local(service).then(|| endpoints::find_backends(service, cx));
    let is_serving = |node: &&Node| {
        let has_ready_endpoint = |list: &Vec<endpoints::ServiceBackend>| {
            list.iter().any(|b| b.ready && b.node_name == node.metadata.name)
        };
        backends.as_ref().is_none_or(has_ready_endpoint)
    };
    // Each node has to serve the port before the cluster address can move to it.
    let requested_ip = requested_ip(service).filter(|ip| !is_cluster_address(ip, cx));
    let is_requested = |ip: &str| requested_ip.is_none_or(|requested| requested == ip);
    let nodes = cx.cluster.nodes.all().filter(is_serving);
    let families = endpoints::ip_families(service);
    let has_family = |ip: &&str| ip.parse().is_ok_and(|ip| families.contains(&ip_family(ip)));
    let mut node_addresses: Vec<_> = nodes
        .flat_map(|node| {
            let addresses = load_balancer_addresses(node).filter(&has_family);
            addresses.map(|ip| (node, ip.to_owned())).collect::<Vec<_>>()
        })
        .collect();
    node_addresses.retain(|(_, ip)| is_requested(ip));
    node_addresses.sort_by(|(_, a), (_, b)| a.cmp(b));
    node_addresses
}

/// Returns why no node can serve a port: its protocol is not supported, or the port is used by the nodes
/// themselves or by an older service.
fn find_cluster_wide_problem(
    service: &Service,
    port: PortAndProtocol<'_>,
    cx: &ReconcileContext<'_>,
) -> Option<PortProblem> {
    let (number, protocol) = port;
    if !matches!(protocol, "TCP" | "UDP") {
        let message = format!("{protocol} is not supported");
        return Some(PortProblem { reason: PROTOCOL_UNSUPPORTED, message });
    }
    let reserved_port = cx
        .config
        .reserved_ports
        .iter()
        .find(|reserved| protocol == "TCP" && i32::from(reserved.port) == number);
    if let Some(reserved_port) = reserved_port {
        return Some(PortProblem::used_by(reserved_port.holder));
    }
    // The proxy opens no ports of the nodes for the service of the ingress, which listens there itself.
    if is_ingress_service(service) && !is_own_target_port(service, number) {
        let message = "on the addresses of nodes, the ingress answers only at its own ports. Use those, or an address pool";
        return Some(PortProblem { reason: PORT_UNAVAILABLE, message: message.to_owned() });
    }
    let ingress =
        cx.cluster.services.get(INGRESS_NAMESPACE, INGRESS_SERVICE_NAME).filter(|_| protocol == "TCP");
    let reservation = ingress.and_then(|ingress| port_reservations(ingress).remove(&number.try_into().ok()?));
    if let Some(holder) = reservation.as_ref().filter(|holder| **holder != reservation_name(service)) {
        return Some(PortProblem::used_by(format_args!(
            "service {holder}, which serves sites there. Use another port, an Ingress, or an address pool"
        )));
    }
    let has_port = |other_service: &&Service| {
        // An ingress without sites leaves its ports to all other services.
        let has_precedence = reservation.is_none()
            && !is_ingress_service(other_service)
            && (is_ingress_service(service) || creation_order(other_service) < creation_order(service));
        let is_itself = creation_order(other_service) == creation_order(service);
        (has_precedence
            && service_ports(other_service).any(|used_port| used_port == port)
            && is_served_by_nodes(other_service, cx))
            || (service_node_ports(other_service).any(|used_port| used_port == port)
                && !(is_itself && is_node_port_of_same_port(service, port)))
    };
    let holder = cx.cluster.services.all().find(has_port)?;
    Some(PortProblem::used_by(format_args!("service {}", reservation_name(holder))))
}

fn is_own_target_port(service: &Service, number: i32) -> bool {
    let mut ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    ports.any(|port| port.port == number && port.target_port == Some(IntOrString::Int(number)))
}

/// Whether a port is also the node port of the same service port. The two uses do not conflict, because both
/// lead to the same pods.
fn is_node_port_of_same_port(service: &Service, (number, protocol): PortAndProtocol<'_>) -> bool {
    let mut ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    ports.any(|port| {
        port.port == number
            && port.node_port == Some(number)
            && port.protocol.as_deref().unwrap_or("TCP") == protocol
    })
}

fn service_node_ports(service: &Service) -> impl Iterator<Item = PortAndProtocol<'_>> {
    let spec = service.spec.iter();
    let ports = spec.clone().flat_map(|spec| spec.ports.iter().flatten());
    let node_ports =
        ports.filter_map(|port| Some((port.node_port?, port.protocol.as_deref().unwrap_or("TCP"))));
    node_ports.chain(spec.filter_map(|spec| Some((spec.health_check_node_port?, "TCP"))))
}

/// Returns the ports of a node that pods use as host ports. Skips the pods of the service itself, because
/// clients reach the service either way.
fn find_host_port_conflicts<'a>(
    service: &Service,
    node: &str,
    ip: &str,
    cx: &ReconcileContext<'a>,
) -> BTreeMap<PortAndProtocol<'a>, PortProblem> {
    let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    let is_pod_of_service = |p: &Pod| {
        p.metadata.namespace == service.metadata.namespace
            && selector::contains_labels(selector, p.metadata.labels.as_ref())
    };
    let pods = cx.cluster.pods_on_node(node).filter(|p| !pod::is_pod_finished(p));
    let mut conflicts = BTreeMap::new();
    for p in pods.filter(|p| !is_pod_of_service(p)) {
        let ports = all_containers(p).flat_map(|container| container.ports.iter().flatten());
        let is_on_address =
            |host_ip: Option<&str>| matches!(host_ip, None | Some("" | "0.0.0.0")) || host_ip == Some(ip);
        for port in ports.filter(|port| is_on_address(port.host_ip.as_deref())) {
            let Some(number) = port.host_port.filter(|number| *number != 0) else { continue };
            let meta = &p.metadata;
            let (namespace, name) = (meta.namespace.as_deref(), meta.name.as_deref());
            let holder = format!("pod {}/{}", namespace.unwrap_or_default(), name.unwrap_or_default());
            let protocol = port.protocol.as_deref().unwrap_or("TCP");
            conflicts.entry((number, protocol)).or_insert_with(|| PortProblem::used_by(holder));
        }
    }
    conflicts
}

/// Whether a pod uses ports of its node, which are then not available to load balancers.
fn has_host_ports(pod: &Pod) -> bool {
    all_containers(pod).any(|container| container.ports.iter().flatten().any(|port| port.host_port.is_some()))
}

fn all_containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    pod.spec.iter().flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()))
}

fn ports_error_message(service: &Service) -> Option<&str> {
    find_condition(service, PORTS_ERROR_CONDITION).map(|condition| condition.message.as_str())
}

#[cfg(test)]
mod tests;
