//! The endpoints controller: lists the pods behind each service, with their addresses and ports.

use std::net::IpAddr;

use api_client::{node::ready_node_addresses, object_reference};
use k8s_openapi::{
    api::core::v1::{
        EndpointAddress, EndpointPort, EndpointSubset, Endpoints, Node, ObjectReference, Pod, Service,
        ServicePort,
    },
    apimachinery::pkg::{apis::meta::v1::ObjectMeta, util::intstr::IntOrString},
};
use resources::ip_family;

use crate::cache::kind::TypedKind;
use crate::framework::controller::{Controller, ObjectChange, ObjectName, Watch, names_of};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileOutcome, TargetObject};
use crate::workloads::shared::ownership::{is_namespace_terminating, long_running_containers};
use crate::{pod, selector};

const MANAGED_BY_LABEL: &str = "endpoints.kubernetes.io/managed-by";
const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";
/// Upstream also limits an Endpoints object to 1000 addresses.
const MAX_ENDPOINT_ADDRESSES: usize = 1000;

/// One endpoint of a service. Endpoints with the same ports are grouped.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ServiceBackend {
    pub(crate) ip: String,
    pub(crate) node_name: Option<String>,
    pub(crate) hostname: Option<String>,
    pub(crate) target_ref: Option<ObjectReference>,
    pub(crate) ports: Vec<BackendPort>,
    pub(crate) ready: bool,
    pub(crate) serving: bool,
    pub(crate) terminating: bool,
}

/// A port of an endpoint. Its name is that of the service port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BackendPort {
    pub(crate) name: String,
    pub(crate) protocol: String,
    pub(crate) app_protocol: Option<String>,
    pub(crate) port: i32,
}

/// The IP families of a service, its main one first.
pub(crate) fn ip_families(service: &Service) -> Vec<&str> {
    let families = service.spec.as_ref().and_then(|spec| spec.ip_families.as_ref());
    let families: Vec<&str> = families.into_iter().flatten().map(String::as_str).collect();
    if families.is_empty() { vec!["IPv4"] } else { families }
}

/// Whether this is the service `kubernetes`, which leads to the API.
pub(crate) fn is_api_service(namespace: &str, name: &str) -> bool {
    namespace == "default" && name == "kubernetes"
}

/// Whether this controller created an Endpoints object.
fn is_created_by_controller(endpoints: &Endpoints) -> bool {
    endpoints.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(MANAGED_BY_LABEL))
}

/// Returns the backends in an Endpoints object that a user created.
pub(crate) fn backends_from_endpoints(endpoints: &Endpoints) -> Vec<ServiceBackend> {
    let mut backends = Vec::new();
    for subset in endpoints.subsets.iter().flatten() {
        let ports = subset.ports.iter().flatten().map(|port| BackendPort {
            name: port.name.clone().unwrap_or_default(),
            protocol: port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
            app_protocol: port.app_protocol.clone(),
            port: port.port,
        });
        let mut ports: Vec<BackendPort> = ports.collect();
        ports.sort();
        for (addresses, ready) in [(&subset.addresses, true), (&subset.not_ready_addresses, false)] {
            let valid_addresses = addresses.iter().flatten().filter(|a| a.ip.parse::<IpAddr>().is_ok());
            backends.extend(valid_addresses.map(|address| ServiceBackend {
                ip: address.ip.clone(),
                node_name: address.node_name.clone(),
                hostname: address.hostname.clone(),
                target_ref: address.target_ref.clone(),
                ports: ports.clone(),
                ready,
                serving: ready,
                terminating: false,
            }));
        }
    }
    backends
}

/// Whether this controller creates the endpoints of a service.
pub(crate) fn has_managed_endpoints(service: &Service) -> bool {
    let meta = &service.metadata;
    let leads_to_api = is_api_service(
        meta.namespace.as_deref().unwrap_or_default(),
        meta.name.as_deref().unwrap_or_default(),
    );
    let spec = service.spec.as_ref();
    let is_external_name = spec.and_then(|s| s.type_.as_deref()) == Some("ExternalName");
    let has_selector = spec.and_then(|s| s.selector.as_ref()).is_some_and(|s| !s.is_empty());
    leads_to_api || (has_selector && !is_external_name)
}

/// Returns the backends of a service, sorted by address. A pod has one backend for each IP family of the service.
pub(crate) fn find_backends(service: &Service, cx: &ReconcileContext<'_>) -> Vec<ServiceBackend> {
    let meta = &service.metadata;
    let (namespace, name) =
        (meta.namespace.as_deref().unwrap_or_default(), meta.name.as_deref().unwrap_or_default());
    let mut backends: Vec<ServiceBackend> = if is_api_service(namespace, name) {
        let ports = api_service_ports(service, cx.config.api_port);
        let nodes = cx.cluster.nodes.all().filter_map(node_api_address);
        // Without nodes, the API is served at the control plane's own addresses.
        let control_plane_addresses =
            cx.config.api_addresses.iter().filter(|ip| !ip.is_loopback()).map(IpAddr::to_string);
        nodes.chain(control_plane_addresses).map(|ip| new_api_backend(ip, &ports)).collect()
    } else {
        let selector = service.spec.as_ref().and_then(|s| s.selector.as_ref());
        let pods = cx.cluster.pods.in_namespace(namespace);
        pods.filter(|p| selector::contains_labels(selector, p.metadata.labels.as_ref()))
            .flat_map(|p| new_pod_backends(service, p))
            .collect()
    };
    backends.sort_by(|a, b| a.ip.cmp(&b.ip));
    // Pods on the host network share an address. Each pod is listed, so that a terminating pod hides no ready pod.
    backends.dedup();
    backends
}

/// Returns the address at which a node serves the API, if the node is ready.
fn node_api_address(node: &Node) -> Option<String> {
    ready_node_addresses(node).next().map(str::to_owned)
}

fn new_api_backend(ip: String, ports: &[BackendPort]) -> ServiceBackend {
    // Do not set the node's name: the address belongs to the node itself, not to a pod on it.
    ServiceBackend {
        ip,
        node_name: None,
        hostname: None,
        target_ref: None,
        ports: ports.to_vec(),
        ready: true,
        serving: true,
        terminating: false,
    }
}

fn api_service_ports(service: &Service, api_port: u16) -> Vec<BackendPort> {
    let ports = service.spec.as_ref().and_then(|s| s.ports.as_deref()).unwrap_or_default();
    ports.iter().map(|p| new_backend_port(p, i32::from(api_port))).collect()
}

/// Returns the address of a pod that belongs to an IP family.
fn pod_ip_of_family<'a>(p: &'a Pod, family: &str) -> Option<&'a str> {
    let status = p.status.as_ref()?;
    let all_ips = status.pod_ips.iter().flatten().map(|pod_ip| pod_ip.ip.as_str());
    all_ips.chain(status.pod_ip.as_deref()).find(|ip| ip.parse().is_ok_and(|ip| ip_family(ip) == family))
}

fn new_pod_backends(service: &Service, p: &Pod) -> Vec<ServiceBackend> {
    let ips = ip_families(service).into_iter().filter_map(|family| pod_ip_of_family(p, family));
    ips.filter_map(|ip| new_pod_backend(service, p, ip)).collect()
}

fn new_pod_backend(service: &Service, p: &Pod, ip: &str) -> Option<ServiceBackend> {
    if pod::is_pod_finished(p) {
        return None;
    }
    let spec = service.spec.as_ref()?;
    let publish_not_ready = spec.publish_not_ready_addresses == Some(true);
    let (serving, terminating) = (pod::is_pod_ready(p), p.metadata.deletion_timestamp.is_some());
    let mut ports: Vec<BackendPort> =
        spec.ports.iter().flatten().filter_map(|port| resolve_target_port(port, p)).collect();
    ports.sort();
    let pod_spec = p.spec.as_ref()?;
    let has_service_subdomain = pod_spec.subdomain.is_some() && pod_spec.subdomain == service.metadata.name;
    Some(ServiceBackend {
        ip: ip.to_owned(),
        node_name: pod::assigned_node(p).map(str::to_owned),
        hostname: pod_spec.hostname.clone().filter(|hostname| has_service_subdomain && !hostname.is_empty()),
        // Omit the resource version, as otherwise each change of the pod would also change the endpoints.
        target_ref: Some(ObjectReference {
            resource_version: None,
            api_version: None,
            ..object_reference(p)
        }),
        ports,
        ready: publish_not_ready || (serving && !terminating),
        serving,
        terminating,
    })
}

/// Returns the port of the pod to which a service port leads, or `None` if no container defines it.
fn resolve_target_port(port: &ServicePort, p: &Pod) -> Option<BackendPort> {
    let number = match &port.target_port {
        None | Some(IntOrString::Int(0)) => port.port,
        Some(IntOrString::Int(number)) => *number,
        Some(IntOrString::String(name)) => find_container_port(p, name, port_protocol(port))?,
    };
    Some(new_backend_port(port, number))
}

fn find_container_port(p: &Pod, name: &str, protocol: &str) -> Option<i32> {
    let ports = long_running_containers(p.spec.as_ref()?).flat_map(|c| c.ports.iter().flatten());
    ports
        .filter(|cp| cp.protocol.as_deref().unwrap_or("TCP") == protocol)
        .find(|cp| cp.name.as_deref() == Some(name))
        .map(|cp| cp.container_port)
}

fn port_protocol(port: &ServicePort) -> &str {
    port.protocol.as_deref().unwrap_or("TCP")
}

fn new_backend_port(port: &ServicePort, number: i32) -> BackendPort {
    BackendPort {
        name: port.name.clone().unwrap_or_default(),
        protocol: port_protocol(port).to_owned(),
        app_protocol: port.app_protocol.clone(),
        port: number,
    }
}

pub(crate) static ENDPOINTS_CONTROLLER: Controller = Controller {
    name: "endpoints-controller",
    reconcile: reconcile_endpoints,
    kind: Some(Service::KIND),
    owns: &[],
    watches: &[&Watch(service_of_endpoints), &Watch(services_of_pod), &Watch(api_service_of_node)],
};

/// Returns the service of an Endpoints object. Skips objects that a user created without a service, so that
/// they are not deleted.
fn service_of_endpoints(change: &ObjectChange<'_, Endpoints>) -> Vec<ObjectName> {
    let key = ObjectName::from_metadata(&change.object.metadata);
    let has_service = change.cluster.services.get(&key.namespace, &key.name).is_some();
    Vec::from_iter((has_service || is_created_by_controller(change.object)).then_some(key))
}

/// Returns the services whose selectors match a pod.
pub(crate) fn services_of_pod(change: &ObjectChange<'_, Pod>) -> Vec<ObjectName> {
    let namespace = change.object.metadata.namespace.as_deref().unwrap_or_default();
    names_of(change.cluster.services.in_namespace(namespace).filter(|service| {
        let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
        selector::contains_labels(selector, change.object.metadata.labels.as_ref())
    }))
}

/// Returns the service `kubernetes`: its endpoints are the nodes, because every node serves the API.
pub(crate) fn api_service_of_node(_: &ObjectChange<'_, Node>) -> Vec<ObjectName> {
    vec![ObjectName::new("default", "kubernetes")]
}

fn reconcile_endpoints(namespace: &str, name: &str, cx: &mut ReconcileContext<'_>) -> ReconcileOutcome {
    let old_endpoints = cx.cluster.endpoints.get(namespace, name);
    let Some(service) = cx.cluster.services.get(namespace, name) else {
        let obsolete_endpoints = old_endpoints.filter(|e| e.metadata.deletion_timestamp.is_none());
        return ReconcileOutcome::new(
            obsolete_endpoints.map(|e| ApiWrite::delete(TargetObject::from_object(e))).into_iter().collect(),
        );
    };
    if !has_managed_endpoints(service)
        || service.metadata.deletion_timestamp.is_some()
        || is_namespace_terminating(cx.cluster, namespace)
    {
        return ReconcileOutcome::default();
    }
    let mut backends = find_backends(service, cx);
    // An Endpoints object has only addresses of the service's main IP family.
    if let [main_family, _] = ip_families(service)[..] {
        backends.retain(|backend| backend.ip.parse().is_ok_and(|ip| ip_family(ip) == main_family));
    }
    let subsets = group_into_subsets(service, &backends);
    let subsets = Some(subsets).filter(|s| !s.is_empty());
    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    if service.spec.as_ref().and_then(|s| s.cluster_ip.as_deref()) == Some("None") {
        labels.insert(HEADLESS_LABEL.to_owned(), String::new());
    } else {
        labels.remove(HEADLESS_LABEL);
    }
    labels.insert(MANAGED_BY_LABEL.to_owned(), "endpoint-controller".to_owned());
    let writes = match old_endpoints {
        None => vec![ApiWrite::create(Endpoints {
            metadata: ObjectMeta {
                name: Some(name.to_owned()),
                namespace: Some(namespace.to_owned()),
                labels: Some(labels),
                ..ObjectMeta::default()
            },
            subsets,
        })],
        Some(old) => {
            let metadata = ObjectMeta { labels: Some(labels), ..old.metadata.clone() };
            let new = Endpoints { metadata, subsets };
            let is_unchanged = old.metadata.labels == new.metadata.labels
                && old.subsets.clone().unwrap_or_default() == new.subsets.clone().unwrap_or_default();
            if is_unchanged || old.metadata.deletion_timestamp.is_some() {
                Vec::new()
            } else {
                vec![ApiWrite::update(new)]
            }
        }
    };
    let message = "Another controller keeps changing the Endpoints of this service, so they are written less and less \
        often. Remove the service's selector to leave them to that controller.";
    ReconcileOutcome::new(writes).with_rewrite_backoff(ENDPOINTS_CONTROLLER.name, service, message)
}

fn group_into_subsets(service: &Service, backends: &[ServiceBackend]) -> Vec<EndpointSubset> {
    let publish_not_ready = service.spec.as_ref().and_then(|s| s.publish_not_ready_addresses) == Some(true);
    let has_ports =
        service.spec.as_ref().and_then(|s| s.ports.as_ref()).is_some_and(|ports| !ports.is_empty());
    let mut subsets: Vec<(&[BackendPort], EndpointSubset)> = Vec::new();
    // An Endpoints object cannot mark an address as terminating, so leave out terminating backends. Pods without any
    // port of the service are only in slices, which give them a DNS name.
    let published_backends = backends
        .iter()
        .filter(|b| publish_not_ready || !b.terminating)
        .filter(|b| !has_ports || !b.ports.is_empty());
    for backend in published_backends.take(MAX_ENDPOINT_ADDRESSES) {
        let index =
            subsets.iter().position(|(ports, _)| *ports == backend.ports.as_slice()).unwrap_or_else(|| {
                subsets.push((
                    &backend.ports,
                    EndpointSubset { ports: to_endpoint_ports(&backend.ports), ..Default::default() },
                ));
                subsets.len() - 1
            });
        let subset = &mut subsets[index].1;
        let list = if backend.ready { &mut subset.addresses } else { &mut subset.not_ready_addresses };
        list.get_or_insert_default().push(EndpointAddress {
            ip: backend.ip.clone(),
            hostname: backend.hostname.clone(),
            node_name: backend.node_name.clone(),
            target_ref: backend.target_ref.clone(),
        });
    }
    subsets.sort_by(|a, b| a.0.cmp(b.0));
    subsets.into_iter().map(|(_, subset)| subset).collect()
}

fn to_endpoint_ports(ports: &[BackendPort]) -> Option<Vec<EndpointPort>> {
    let list = ports.iter().map(|p| EndpointPort {
        name: Some(p.name.clone()).filter(|name| !name.is_empty()),
        port: p.port,
        protocol: Some(p.protocol.clone()),
        app_protocol: p.app_protocol.clone(),
    });
    Some(list.collect::<Vec<_>>()).filter(|list| !list.is_empty())
}

#[cfg(test)]
mod tests;
