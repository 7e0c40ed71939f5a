//! The endpoint slice controller: divides the endpoints of each service into EndpointSlices.

use std::collections::BTreeMap;

use api_client::endpoint_slice::{SERVICE_NAME_LABEL, service_name};
use k8s_openapi::{
    api::{
        core::v1::{Endpoints, Service},
        discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice},
    },
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference},
};
use resources::ip_family;

use crate::cache::kind::TypedKind;
use crate::framework::controller::{Controller, ObjectChange, ObjectName, Watch, names_of};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileOutcome, TargetObject};
use crate::services::endpoints::{
    BackendPort, ServiceBackend, api_service_of_node, backends_from_endpoints, find_backends,
    has_managed_endpoints, ip_families, is_api_service, services_of_pod,
};
use crate::services::topology_hints::{services_of_changed_zone, set_topology};
use crate::workloads::shared::generated_names::random_name;
use crate::workloads::shared::ownership::{is_namespace_terminating, owner_reference};

const MANAGED_BY_LABEL: &str = "endpointslice.kubernetes.io/managed-by";
const SLICE_CONTROLLER_NAME: &str = "endpointslice-controller.k8s.io";
/// The manager of slices that are copies of Endpoints that a user created.
const SLICE_MIRRORING_CONTROLLER_NAME: &str = "endpointslicemirroring-controller.k8s.io";
/// The label of Endpoints that must not be copied to slices.
const SKIP_MIRROR_LABEL: &str = "endpointslice.kubernetes.io/skip-mirror";
/// The annotation of Endpoints that are only used for leader election.
const LEADER_ANNOTATION: &str = "control-plane.alpha.kubernetes.io/leader";
const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";
/// Upstream also puts at most 100 endpoints into a slice by default.
const MAX_ENDPOINTS_PER_SLICE: usize = 100;

/// What the slices of a service are created from.
struct EndpointSliceSource<'a> {
    labels: BTreeMap<String, String>,
    owner: OwnerReference,
    backends: Vec<ServiceBackend>,
    /// The Service, if the backends are its pods.
    managed_service: Option<&'a Service>,
}

pub(crate) static ENDPOINT_SLICE_CONTROLLER: Controller = Controller {
    name: "endpointslice-controller",
    reconcile: reconcile_endpoint_slices,
    kind: Some(Service::KIND),
    owns: &[],
    watches: &[
        &Watch(service_of_slice),
        &Watch::<Endpoints>(|change| names_of([change.object])),
        &Watch(services_of_pod),
        &Watch(api_service_of_node),
        &Watch(services_of_changed_zone),
    ],
};

pub(crate) fn service_of_slice(change: &ObjectChange<'_, EndpointSlice>) -> Vec<ObjectName> {
    let namespace = change.object.metadata.namespace.as_deref().unwrap_or_default();
    Vec::from_iter(service_name(change.object).map(|name| ObjectName::new(namespace, name)))
}

/// Reconciles the slices of a service. They contain its pods, or the Endpoints that a user created for it.
fn reconcile_endpoint_slices(namespace: &str, name: &str, cx: &mut ReconcileContext<'_>) -> ReconcileOutcome {
    let cluster = cx.cluster;
    let slices: Vec<&EndpointSlice> = cluster
        .slices_of_service(namespace, name)
        .filter(|s| {
            [Some(SLICE_CONTROLLER_NAME), Some(SLICE_MIRRORING_CONTROLLER_NAME)]
                .contains(&get_slice_label(s, MANAGED_BY_LABEL))
        })
        .filter(|s| s.metadata.deletion_timestamp.is_none())
        .collect();
    let service = cluster.services.get(namespace, name);
    if service.is_some_and(|s| s.metadata.deletion_timestamp.is_some())
        || is_namespace_terminating(cluster, namespace)
    {
        return ReconcileOutcome::default();
    }
    let source = match service {
        Some(service) if has_managed_endpoints(service) => Some(EndpointSliceSource {
            labels: slice_labels(service),
            owner: owner_reference(service),
            backends: find_backends(service, cx),
            managed_service: Some(service),
        }),
        Some(service) => source_from_endpoints(service, cluster.endpoints.get(namespace, name)),
        None => None,
    };
    let message = "Another controller keeps changing the EndpointSlices of this service, so they are written less and \
        less often. That controller has to use slices of its own.";
    match source.zip(service) {
        Some((source, service)) => ReconcileOutcome::new(sync_slices(namespace, name, source, &slices, cx))
            .with_rewrite_backoff(ENDPOINT_SLICE_CONTROLLER.name, service, message),
        None => ReconcileOutcome::new(
            slices.into_iter().map(|s| ApiWrite::delete(TargetObject::from_object(s))).collect(),
        ),
    }
}

/// Returns the content of Endpoints that a user created for a service without a selector, unless they must
/// not be copied.
fn source_from_endpoints<'a>(
    service: &Service,
    endpoints: Option<&Endpoints>,
) -> Option<EndpointSliceSource<'a>> {
    let spec = service.spec.as_ref()?;
    let has_selector = spec.selector.as_ref().is_some_and(|selector| !selector.is_empty());
    let endpoints = endpoints.filter(|e| !has_selector && e.metadata.deletion_timestamp.is_none())?;
    let mut labels = endpoints.metadata.labels.clone().unwrap_or_default();
    let is_leader_election = endpoints
        .metadata
        .annotations
        .as_ref()
        .is_some_and(|annotations| annotations.contains_key(LEADER_ANNOTATION));
    if is_leader_election || labels.get(SKIP_MIRROR_LABEL).is_some_and(|skip| skip == "true") {
        return None;
    }
    labels.insert(SERVICE_NAME_LABEL.to_owned(), service.metadata.name.clone()?);
    labels.insert(MANAGED_BY_LABEL.to_owned(), SLICE_MIRRORING_CONTROLLER_NAME.to_owned());
    let backends = backends_from_endpoints(endpoints);
    (!backends.is_empty()).then(|| EndpointSliceSource {
        labels,
        owner: owner_reference(endpoints),
        backends,
        managed_service: None,
    })
}

fn sync_slices(
    namespace: &str,
    name: &str,
    source: EndpointSliceSource<'_>,
    slices: &[&EndpointSlice],
    cx: &mut ReconcileContext<'_>,
) -> Vec<ApiWrite> {
    let EndpointSliceSource { labels, owner, backends, managed_service } = source;
    // A slice has addresses of one IP family.
    let mut groups: BTreeMap<(String, Vec<BackendPort>), Vec<Endpoint>> = BTreeMap::new();
    for backend in backends {
        let Ok(ip) = backend.ip.parse() else { continue };
        let key = (ip_family(ip).to_owned(), backend.ports.clone());
        groups.entry(key).or_default().push(to_slice_endpoint(backend));
    }
    let mut writes = Vec::new();
    if let Some(service) = managed_service {
        // A service without endpoints still gets an empty slice for each IP family, which shows that the service has
        // been reconciled.
        for family in ip_families(service) {
            if !groups.keys().any(|(address_type, _)| address_type == family) {
                let old_slice = slices.iter().find(|s| s.address_type == family);
                let ports = old_slice.map(|s| slice_ports(s)).unwrap_or_default();
                groups.insert((family.to_owned(), ports), Vec::new());
            }
        }
        let events = set_topology(service, groups.values_mut().flatten(), cx.cluster);
        writes.extend(events.into_iter().map(ApiWrite::RecordEvent));
    }
    let mut used_slices: Vec<&str> = Vec::new();
    for ((address_type, ports), endpoints) in groups {
        let has_same_ports = |s: &&EndpointSlice| s.address_type == address_type && slice_ports(s) == ports;
        let slices_with_ports: Vec<&EndpointSlice> = slices.iter().copied().filter(has_same_ports).collect();
        // Clients read the API's addresses from one slice with the name of the service, as upstream has it.
        let named_slice = slices
            .iter()
            .copied()
            .find(|s| s.metadata.name.as_deref() == Some(name) && s.address_type == address_type);
        let uses_service_name = is_api_service(namespace, name)
            && managed_service.is_some_and(|service| ip_families(service)[0] == address_type)
            && (named_slice.is_some() || cx.cluster.endpoint_slices.get(namespace, name).is_none());
        let assignments = if uses_service_name {
            vec![(named_slice, endpoints)]
        } else {
            distribute_endpoints(&slices_with_ports, endpoints)
        };
        for (slice, endpoints) in assignments {
            match slice {
                Some(old_slice) => {
                    used_slices.push(old_slice.metadata.name.as_deref().unwrap_or_default());
                    writes.extend(update_slice_if_changed(&labels, old_slice, &ports, endpoints));
                }
                None => {
                    let slice_name = if uses_service_name {
                        name.to_owned()
                    } else {
                        random_name(&format!("{name}-"), cx.rng)
                    };
                    let metadata = ObjectMeta {
                        name: Some(slice_name),
                        namespace: Some(namespace.to_owned()),
                        labels: Some(labels.clone()),
                        owner_references: Some(vec![owner.clone()]),
                        ..ObjectMeta::default()
                    };
                    writes.push(ApiWrite::create(EndpointSlice {
                        metadata,
                        address_type: address_type.clone(),
                        endpoints: Some(endpoints),
                        ports: Some(ports.iter().map(to_slice_port).collect()),
                    }));
                }
            }
        }
    }
    let unused_slices =
        slices.iter().filter(|s| !used_slices.contains(&s.metadata.name.as_deref().unwrap_or_default()));
    writes.extend(unused_slices.map(|s| ApiWrite::delete(TargetObject::from_object(*s))));
    writes
}

/// Distributes endpoints over slices so that few slices change: endpoints stay in their slice.
fn distribute_endpoints<'a>(
    slices: &[&'a EndpointSlice],
    mut endpoints: Vec<Endpoint>,
) -> Vec<(Option<&'a EndpointSlice>, Vec<Endpoint>)> {
    let mut assignments: Vec<(Option<&EndpointSlice>, Vec<Endpoint>)> = Vec::new();
    for slice in slices {
        let mut slice_endpoints = Vec::new();
        for old_endpoint in slice.endpoints.iter().flatten() {
            if let Some(index) = endpoints.iter().position(|e| e.addresses == old_endpoint.addresses) {
                slice_endpoints.push(endpoints.remove(index));
            }
        }
        assignments.push((Some(slice), slice_endpoints));
    }
    for (_, list) in &mut assignments {
        let room = MAX_ENDPOINTS_PER_SLICE.saturating_sub(list.len()).min(endpoints.len());
        list.extend(endpoints.drain(..room));
    }
    while !endpoints.is_empty() {
        let rest = endpoints.split_off(endpoints.len().min(MAX_ENDPOINTS_PER_SLICE));
        assignments.push((None, std::mem::replace(&mut endpoints, rest)));
    }
    let has_endpoints = assignments.iter().any(|(_, list)| !list.is_empty());
    if !has_endpoints {
        assignments.truncate(1);
        return if assignments.is_empty() { vec![(None, Vec::new())] } else { assignments };
    }
    assignments.retain(|(_, list)| !list.is_empty());
    assignments
}

fn update_slice_if_changed(
    labels: &BTreeMap<String, String>,
    old_slice: &EndpointSlice,
    ports: &[BackendPort],
    endpoints: Vec<Endpoint>,
) -> Option<ApiWrite> {
    let is_unchanged = old_slice.metadata.labels.as_ref() == Some(labels)
        && slice_ports(old_slice) == ports
        && old_slice.endpoints.as_deref().unwrap_or_default() == endpoints.as_slice();
    let metadata = ObjectMeta { labels: Some(labels.clone()), ..old_slice.metadata.clone() };
    (!is_unchanged).then(|| {
        let ports = Some(ports.iter().map(to_slice_port).collect());
        ApiWrite::update(EndpointSlice { metadata, endpoints: Some(endpoints), ports, ..old_slice.clone() })
    })
}

fn slice_labels(service: &Service) -> BTreeMap<String, String> {
    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    labels.insert(SERVICE_NAME_LABEL.to_owned(), service.metadata.name.clone().unwrap_or_default());
    labels.insert(MANAGED_BY_LABEL.to_owned(), SLICE_CONTROLLER_NAME.to_owned());
    if service.spec.as_ref().and_then(|s| s.cluster_ip.as_deref()) == Some("None") {
        labels.insert(HEADLESS_LABEL.to_owned(), String::new());
    } else {
        // If the slice inherited this label from its Service, service proxies would ignore the slice.
        labels.remove(HEADLESS_LABEL);
    }
    labels
}

fn get_slice_label<'a>(slice: &'a EndpointSlice, key: &str) -> Option<&'a str> {
    slice.metadata.labels.as_ref()?.get(key).map(String::as_str)
}

fn to_slice_port(port: &BackendPort) -> EndpointPort {
    EndpointPort {
        name: Some(port.name.clone()),
        port: Some(port.port),
        protocol: Some(port.protocol.clone()),
        app_protocol: port.app_protocol.clone(),
    }
}

fn slice_ports(slice: &EndpointSlice) -> Vec<BackendPort> {
    let ports = slice.ports.iter().flatten().map(|p| BackendPort {
        name: p.name.clone().unwrap_or_default(),
        protocol: p.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
        app_protocol: p.app_protocol.clone(),
        port: p.port.unwrap_or(0),
    });
    let mut ports: Vec<BackendPort> = ports.collect();
    ports.sort();
    ports
}

fn to_slice_endpoint(backend: ServiceBackend) -> Endpoint {
    Endpoint {
        addresses: vec![backend.ip],
        conditions: Some(EndpointConditions {
            ready: Some(backend.ready),
            serving: Some(backend.serving),
            terminating: Some(backend.terminating),
        }),
        hostname: backend.hostname,
        node_name: backend.node_name,
        target_ref: backend.target_ref,
        ..Endpoint::default()
    }
}
