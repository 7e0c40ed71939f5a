//! Assigns the addresses of the ready nodes to services of type LoadBalancer. The proxy on each node forwards
//! their ports.
//!
//! If several services want a port, the oldest one gets it. The other ports of a service are still served,
//! and its status, a condition and an event report who uses the port.

use std::collections::{BTreeMap, BTreeSet};

use api_client::{ApiEvent, node::load_balancer_addresses};
use k8s_openapi::{
    api::core::v1::{
        Container, LoadBalancerIngress, LoadBalancerStatus, Node, Pod, PortStatus, Service, ServiceStatus,
    },
    apimachinery::pkg::apis::meta::v1::Condition,
};
use resources::ip_family;

use crate::{
    controller::{Controller, ObjectChange, ObjectName, Watch, names_of},
    endpoints,
    kind::TypedKind,
    pod,
    reconcile::ReconcileContext,
    selector,
    write::{ApiWrite, ReconcileOutcome},
};

/// The `ipMode` of addresses that this controller has assigned. It leaves the addresses of other load
/// balancers alone.
const NODE_ADDRESS_IP_MODE: &str = "Proxy";
const COMPONENT: &str = "service-controller";
/// The condition that upstream defines for cloud providers that cannot serve all ports.
const PORTS_ERROR_CONDITION: &str = "LoadBalancerPortsError";
const PORT_UNAVAILABLE: &str = "PortUnavailable";
const PROTOCOL_UNSUPPORTED: &str = "ProtocolUnsupported";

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
    ],
};

/// Returns all load balancers, as they compete for the ports of the nodes.
fn all_load_balancers<K>(change: &ObjectChange<'_, K>) -> Vec<ObjectName> {
    names_of(change.cluster.services.all().filter(|service| uses_default_load_balancer(service)))
}

fn load_balancers_of_pod(change: &ObjectChange<'_, Pod>) -> Vec<ObjectName> {
    if change.versions().any(has_host_ports) {
        all_load_balancers(change)
    } else {
        endpoints::services_of_pod(change)
    }
}

fn reconcile_load_balancer(namespace: &str, name: &str, cx: &mut ReconcileContext<'_>) -> ReconcileOutcome {
    let Some(service) = cx.cluster.services.get(namespace, name) else { return ReconcileOutcome::default() };
    if !is_served_by_nodes(service, cx) {
        return ReconcileOutcome::new(clear_load_balancer_status(service, cx).into_iter().collect());
    }
    let (ingress, message) = assign_ingress(service, cx);
    let old_status = service.status.clone().unwrap_or_default();
    let status = ServiceStatus {
        load_balancer: Some(LoadBalancerStatus { ingress: Some(ingress).filter(|list| !list.is_empty()) }),
        conditions: update_ports_error_condition(
            old_status.conditions.as_deref().unwrap_or_default(),
            message.as_deref(),
            cx,
        ),
    };
    let is_new =
        message.is_some() && ports_error_message(old_status.conditions.as_deref()) != message.as_deref();
    let is_same = load_balancer_ingress(service)
        == status.load_balancer.as_ref().and_then(|b| b.ingress.as_deref()).unwrap_or_default()
        && old_status.conditions.as_deref().unwrap_or_default()
            == status.conditions.as_deref().unwrap_or_default();
    if is_same {
        return ReconcileOutcome::default();
    }
    let event = message.filter(|_| is_new).map(|event_message| {
        ApiWrite::RecordEvent(ApiEvent::warning(COMPONENT, service, PORT_UNAVAILABLE, event_message))
    });
    let update = ApiWrite::update_status(Service { status: Some(status), ..service.clone() });
    ReconcileOutcome::new([update].into_iter().chain(event).collect())
}

/// Removes what a service no longer needs: the addresses of nodes if it is no longer a load balancer, and the
/// condition.
fn clear_load_balancer_status(service: &Service, cx: &ReconcileContext<'_>) -> Option<ApiWrite> {
    let mut status = service.status.clone()?;
    let is_balancer = service.spec.as_ref()?.type_.as_deref() == Some("LoadBalancer");
    let has_node_addresses = !is_balancer
        && load_balancer_ingress(service)
            .iter()
            .any(|ingress| ingress.ip_mode.as_deref() == Some(NODE_ADDRESS_IP_MODE));
    if service.metadata.deletion_timestamp.is_some()
        || (!has_node_addresses && ports_error_message(status.conditions.as_deref()).is_none())
    {
        return None;
    }
    if has_node_addresses {
        status.load_balancer = Some(LoadBalancerStatus::default());
    }
    status.conditions =
        update_ports_error_condition(status.conditions.as_deref().unwrap_or_default(), None, cx);
    Some(ApiWrite::update_status(Service { status: Some(status), ..service.clone() }))
}

/// Whether the nodes serve this load balancer. They do not if a different load balancer has assigned an
/// address, or has been asked for one.
fn is_served_by_nodes(service: &Service, cx: &ReconcileContext<'_>) -> bool {
    let is_foreign = |ingress: &LoadBalancerIngress| ingress.ip_mode.as_deref() != Some(NODE_ADDRESS_IP_MODE);
    uses_default_load_balancer(service)
        && !load_balancer_ingress(service).iter().any(is_foreign)
        && !requests_other_address(service, cx)
}

/// MetalLB, kube-vip and Cilium read the requested address from `loadBalancerIP` or from their own
/// annotation.
fn requests_other_address(service: &Service, cx: &ReconcileContext<'_>) -> bool {
    let annotations = service.metadata.annotations.iter().flatten();
    let mut names = annotations.map(|(name, _)| name.to_lowercase());
    if names.any(|name| name.ends_with("/loadbalancerips") || name.ends_with("cilium.io/ips")) {
        return true;
    }
    let requested_ip = service.spec.as_ref().and_then(|spec| spec.load_balancer_ip.as_deref());
    let is_of_node = |ip: &str| {
        let addresses = cx.cluster.nodes.all().filter_map(|node| node.status.as_ref()?.addresses.as_ref());
        addresses.flatten().any(|address| address.address == ip)
    };
    requested_ip.is_some_and(|ip| !ip.is_empty() && !is_of_node(ip))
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
            let ports = Some(status).filter(|_| failed_count > 0);
            ingress.push(LoadBalancerIngress {
                ip: Some(ip),
                ip_mode: Some(NODE_ADDRESS_IP_MODE.to_owned()),
                ports,
                hostname: None,
            });
        }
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

/// Returns the nodes that serve a load balancer, sorted by address. A node has one address for each IP family of the
/// service. With the traffic policy `Local`, these are only nodes with a ready endpoint.
fn load_balancer_nodes<'a>(service: &Service, cx: &ReconcileContext<'a>) -> Vec<(&'a Node, String)> {
    let policy = service.spec.as_ref().and_then(|spec| spec.external_traffic_policy.as_deref());
    let backends = (policy == Some("Local")).then(|| endpoints::find_backends(service, cx));
    let is_serving = |node: &&Node| {
        let has_ready_endpoint = |list: &Vec<endpoints::ServiceBackend>| {
            list.iter().any(|b| b.ready && b.node_name == node.metadata.name)
        };
        backends.as_ref().is_none_or(has_ready_endpoint)
    };
    let requested_ip = service.spec.as_ref().and_then(|spec| spec.load_balancer_ip.as_deref());
    let is_requested =
        |ip: &str| requested_ip.is_none_or(|requested| requested.is_empty() || requested == ip);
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
    let order = |service: &Service| {
        let meta = &service.metadata;
        (meta.creation_timestamp.clone(), meta.namespace.clone(), meta.name.clone())
    };
    let has_port = |other_service: &&Service| {
        let is_older = order(other_service) < order(service);
        let is_itself = order(other_service) == order(service);
        (is_older
            && service_ports(other_service).any(|used_port| used_port == port)
            && is_served_by_nodes(other_service, cx))
            || (service_node_ports(other_service).any(|used_port| used_port == port)
                && !(is_itself && is_node_port_of_same_port(service, port)))
    };
    let holder = cx.cluster.services.all().find(has_port)?;
    let meta = &holder.metadata;
    let (namespace, name) = (meta.namespace.as_deref(), meta.name.as_deref());
    let holder = format!("service {}/{}", namespace.unwrap_or_default(), name.unwrap_or_default());
    Some(PortProblem::used_by(holder))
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
    let pods =
        cx.cluster.pods.all().filter(|p| pod::assigned_node(p) == Some(node) && !pod::is_pod_finished(p));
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

fn ports_error_message(conditions: Option<&[Condition]>) -> Option<&str> {
    let condition = conditions?.iter().find(|condition| condition.type_ == PORTS_ERROR_CONDITION)?;
    Some(condition.message.as_str())
}

/// Returns the conditions with `LoadBalancerPortsError` updated. This condition is only present while there
/// is a problem.
fn update_ports_error_condition(
    old_conditions: &[Condition],
    new_message: Option<&str>,
    cx: &ReconcileContext<'_>,
) -> Option<Vec<Condition>> {
    let (old_port_conditions, mut conditions): (Vec<_>, Vec<_>) =
        old_conditions.iter().cloned().partition(|condition| condition.type_ == PORTS_ERROR_CONDITION);
    conditions.extend(new_message.map(|message| {
        Condition {
            last_transition_time: old_port_conditions
                .first()
                .map_or_else(|| cx.api_timestamp(), |old| old.last_transition_time.clone()),
            message: message.to_owned(),
            observed_generation: None,
            reason: PORT_UNAVAILABLE.to_owned(),
            status: "True".to_owned(),
            type_: PORTS_ERROR_CONDITION.to_owned(),
        }
    }));
    Some(conditions).filter(|list| !list.is_empty())
}

#[cfg(test)]
mod tests {
    use api_client::node::EXCLUDE_NODE_LABEL;
    use serde_json::json;
    use tokio::time::Instant;

    use super::*;
    use crate::{
        ControllerManagerConfig, ReservedPort,
        controller::ReconcileKey,
        testing::{SimulatedApi, run_reconcile, test_config},
    };

    /// Reconciles until nothing changes. Returns the messages of the recorded events.
    fn settle_and_collect_events(sim: &mut SimulatedApi, name: &str) -> Vec<String> {
        let now = Instant::now();
        let key = ReconcileKey::new(&SERVICE_LOAD_BALANCER_CONTROLLER, "default", name);
        let status_page_port = ReservedPort { port: 8080, holder: "the status page" };
        let config = ControllerManagerConfig {
            reserved_ports: vec![ReservedPort { port: 22, holder: "SSH" }, status_page_port],
            ..test_config()
        };
        let mut messages = Vec::new();
        loop {
            let writes = run_reconcile(&sim.cluster_state(now), &key, &config, now, 1).writes;
            if writes.is_empty() {
                return messages;
            }
            messages.extend(writes.iter().filter_map(|write| match write {
                ApiWrite::RecordEvent(event) => Some(event.message.clone()),
                _ => None,
            }));
            sim.execute(writes).1.unwrap();
        }
    }

    fn settle_and_get_addresses(sim: &mut SimulatedApi, name: &str) -> Vec<String> {
        settle_and_collect_events(sim, name);
        let service: Service = sim.get("default", name).unwrap();
        load_balancer_ingress(&service).iter().filter_map(|i| i.ip.clone()).collect()
    }

    fn load_balancer_service(name: &str, ports: serde_json::Value) -> serde_json::Value {
        json!({"metadata": {"name": name, "namespace": "default"}, "spec": {"type": "LoadBalancer",
            "clusterIP": "10.0.0.7", "selector": {"app": name}, "ports": ports}})
    }

    fn service_status(sim: &SimulatedApi, name: &str) -> serde_json::Value {
        let service: Service = sim.get("default", name).unwrap();
        serde_json::to_value(service.status).unwrap()
    }

    /// For example, UniFi access points report to port 8080, which the status page uses.
    #[test]
    fn other_ports_are_served_if_one_is_in_use() {
        let mut sim = SimulatedApi::new();
        add_ready_node(&mut sim, "n1", "192.168.1.1");
        let ports = json!([{"name": "inform", "port": 8080}, {"name": "https", "port": 8443},
            {"name": "stun", "port": 3478, "protocol": "UDP"}]);
        sim.add::<Service>(load_balancer_service("unifi", ports));
        let message = "port 8080 (TCP) is not served: used by the status page";
        assert_eq!(settle_and_collect_events(&mut sim, "unifi"), [message]);
        assert!(settle_and_collect_events(&mut sim, "unifi").is_empty(), "the event is recorded only once");
        let status = service_status(&sim, "unifi");
        assert_eq!(
            status["loadBalancer"]["ingress"],
            json!([{"ip": "192.168.1.1", "ipMode": "Proxy", "ports": [
                {"port": 3478, "protocol": "UDP"},
                {"port": 8080, "protocol": "TCP", "error": "PortUnavailable"},
                {"port": 8443, "protocol": "TCP"}]}])
        );
        assert_eq!(status["conditions"][0]["message"], message);
        sim.edit::<Service>("default", "unifi", |service| service["spec"]["type"] = json!("ClusterIP"));
        assert!(
            settle_and_get_addresses(&mut sim, "unifi").is_empty(),
            "the service is no longer a load balancer"
        );
        assert!(self::service_status(&sim, "unifi")["conditions"].is_null());
    }

    #[test]
    fn service_port_may_equal_its_own_node_port() {
        let mut sim = SimulatedApi::new();
        add_ready_node(&mut sim, "n1", "192.168.1.1");
        sim.add::<Service>(load_balancer_service("game", json!([{"port": 30080, "nodePort": 30080}])));
        assert_eq!(settle_and_get_addresses(&mut sim, "game"), ["192.168.1.1"]);
        let ports = json!([{"name": "a", "port": 30081, "nodePort": 30082}, {"name": "b", "port": 81, "nodePort": 30081}]);
        sim.add::<Service>(load_balancer_service("crossed", ports));
        let message = "port 30081 (TCP) is not served: used by service default/crossed";
        assert_eq!(settle_and_collect_events(&mut sim, "crossed"), [message]);
    }

    #[test]
    fn host_port_of_pod_blocks_port_on_its_node() {
        let mut sim = SimulatedApi::new();
        add_ready_node(&mut sim, "n1", "192.168.1.1");
        add_ready_node(&mut sim, "n2", "192.168.1.2");
        sim.add::<Service>(load_balancer_service("web", json!([{"port": 80}, {"port": 443}])));
        sim.add::<Service>(load_balancer_service("single", json!([{"port": 81}])));
        assert_eq!(settle_and_get_addresses(&mut sim, "web").len(), 2);
        let pod = |name: &str, app: &str, port: i32, host_ip: &str| {
            json!({"metadata": {"name": name, "namespace": "default", "labels": {"app": app}}, "spec": {
                "nodeName": "n2", "containers": [{"name": "c", "ports": [
                    {"containerPort": 80, "hostPort": port, "hostIP": host_ip}]}]}})
        };
        sim.add::<Pod>(pod("local", "x", 443, "127.0.0.1"));
        sim.add::<Pod>(pod("own", "web", 443, ""));
        sim.add::<Pod>(pod("proxy", "x", 80, ""));
        let message = "port 80 (TCP) is not served on n2: used by pod default/proxy";
        assert_eq!(settle_and_collect_events(&mut sim, "web"), [message]);
        let ports = &service_status(&sim, "web")["loadBalancer"]["ingress"];
        assert_eq!((&ports[0]["ports"], &ports[1]["ports"][0]["port"]), (&json!(null), &json!(80)));
        assert_eq!(settle_and_get_addresses(&mut sim, "single").len(), 2);
        sim.add::<Pod>(pod("other", "x", 81, "192.168.1.2"));
        assert_eq!(
            settle_and_get_addresses(&mut sim, "single"),
            ["192.168.1.1"],
            "an address without a port is left out"
        );
        // Finished pods free their host ports.
        for name in ["proxy", "other"] {
            sim.edit::<Pod>("default", name, |pod| pod["status"] = json!({"phase": "Succeeded"}));
        }
        assert_eq!(settle_and_get_addresses(&mut sim, "single").len(), 2);
        assert!(settle_and_collect_events(&mut sim, "web").is_empty());
        assert!(service_status(&sim, "web")["conditions"].is_null());
    }

    #[test]
    fn services_of_other_load_balancers_are_left_alone() {
        let mut sim = SimulatedApi::new();
        add_ready_node(&mut sim, "n1", "192.168.1.1");
        add_ready_node(&mut sim, "n2", "192.168.1.2");
        for (name, path, value, expected) in [
            ("class", "/spec/loadBalancerClass", json!("metallb.io/metallb"), vec![]),
            ("address", "/spec/loadBalancerIP", json!("192.168.1.240"), vec![]),
            ("node", "/spec/loadBalancerIP", json!("192.168.1.2"), vec!["192.168.1.2"]),
            ("vip", "/metadata/annotations", json!({"kube-vip.io/loadbalancerIPs": "192.168.1.240"}), vec![]),
            (
                "metal",
                "/metadata/annotations",
                json!({"metallb.io/loadBalancerIPs": "192.168.1.240"}),
                vec![],
            ),
        ] {
            let mut service = load_balancer_service(name, json!([{"port": 80}]));
            let (parent, field) = path.rsplit_once('/').unwrap();
            service.pointer_mut(parent).unwrap()[field] = value;
            sim.add::<Service>(service);
            assert_eq!(settle_and_get_addresses(&mut sim, name), expected, "{name}");
            sim.edit::<Service>("default", name, |service| service["spec"]["ports"][0]["port"] = json!(9000));
        }
        sim.add::<Service>(load_balancer_service(
            "sctp",
            json!([{"port": 80}, {"port": 81, "protocol": "SCTP"}]),
        ));
        let message = "port 81 (SCTP) is not served: SCTP is not supported";
        assert_eq!(settle_and_collect_events(&mut sim, "sctp"), [message]);
    }

    #[test]
    fn load_balancer_gets_addresses_of_its_ip_families() {
        let mut sim = SimulatedApi::new();
        add_ready_node(&mut sim, "n1", "192.168.1.1");
        sim.edit::<Node>("", "n1", |node| {
            let ipv6_address = json!({"type": "InternalIP", "address": "fd99::1"});
            node["status"]["addresses"].as_array_mut().unwrap().push(ipv6_address);
        });
        sim.add::<Service>(load_balancer_service("web", json!([{"port": 80}])));
        assert_eq!(settle_and_get_addresses(&mut sim, "web"), ["192.168.1.1"]);
        sim.edit::<Service>("default", "web", |service| {
            service["spec"]["ipFamilies"] = json!(["IPv4", "IPv6"]);
        });
        assert_eq!(settle_and_get_addresses(&mut sim, "web"), ["192.168.1.1", "fd99::1"]);
    }

    fn add_ready_node(sim: &mut SimulatedApi, name: &str, ip: &str) {
        sim.add::<Node>(json!({"metadata": {"name": name}, "status": {
            "addresses": [{"type": "InternalIP", "address": ip}],
            "conditions": [{"type": "Ready", "status": "True"}]}}));
    }

    #[test]
    fn load_balancers_get_addresses_of_ready_nodes() {
        let mut sim = SimulatedApi::new();
        add_ready_node(&mut sim, "n2", "192.168.1.2");
        add_ready_node(&mut sim, "n1", "192.168.1.1");
        let service = |name: &str, port: i32| {
            json!({"metadata": {"name": name, "namespace": "default"}, "spec": {"type": "LoadBalancer",
                "clusterIP": "10.0.0.7", "ports": [{"port": port}]}})
        };
        for (name, port) in [("a", 80), ("b", 80), ("c", 81)] {
            sim.add::<Service>(service(name, port));
        }
        assert_eq!(settle_and_get_addresses(&mut sim, "a"), ["192.168.1.1", "192.168.1.2"]);
        assert!(settle_and_get_addresses(&mut sim, "b").is_empty(), "the port is taken");
        assert_eq!(settle_and_get_addresses(&mut sim, "c").len(), 2);
        sim.edit::<Node>("", "n2", |node| node["metadata"]["labels"] = json!({EXCLUDE_NODE_LABEL: ""}));
        assert_eq!(settle_and_get_addresses(&mut sim, "a"), ["192.168.1.1"]);
        sim.edit::<Service>("default", "a", |s| s["spec"]["externalTrafficPolicy"] = json!("Local"));
        assert!(settle_and_get_addresses(&mut sim, "a").is_empty(), "no node has an endpoint");
        sim.add::<Service>(service("ssh", 22));
        assert!(settle_and_get_addresses(&mut sim, "ssh").is_empty(), "the nodes use this port themselves");
        // Another load balancer has assigned this address.
        let foreign_status = json!({"loadBalancer": {"ingress": [{"ip": "192.168.1.200"}]}});
        sim.edit::<Service>("default", "c", |service| service["status"] = foreign_status);
        assert_eq!(settle_and_get_addresses(&mut sim, "c"), ["192.168.1.200"]);
        sim.add::<Service>(service("d", 81));
        assert_eq!(
            settle_and_get_addresses(&mut sim, "d").len(),
            1,
            "the other load balancer does not use the port on the nodes"
        );
    }
}
