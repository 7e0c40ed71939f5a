//! The topology of a service's endpoints: the zone of each endpoint, and hints which zones or nodes should use it. Proxies
//! prefer the endpoints with a hint for their own node or zone.
//!
//! * The field `trafficDistribution` gives each endpoint a hint for its own zone, and with `PreferSameNode` also for its
//!   own node.
//! * The annotation `service.kubernetes.io/topology-mode: Auto` distributes the endpoints over the zones in proportion to
//!   their CPUs. It has priority over the field.
//!
//! Hints, events and messages are upstream's.

use std::{collections::BTreeMap, iter::zip};

use api_client::{ApiEvent, node::is_node_ready};
use k8s_openapi::api::{
    core::v1::{Node, Service},
    discovery::v1::{Endpoint, EndpointHints, ForNode, ForZone},
};
use resources::values::quantity::ResourceQuantity;

use crate::cache::cluster_state::ClusterState;
use crate::framework::controller::{ObjectChange, ObjectName, names_of};

const COMPONENT: &str = "endpoint-slice-controller";
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
/// The first one is deprecated, but has priority.
const TOPOLOGY_MODE_ANNOTATIONS: [&str; 2] =
    ["service.kubernetes.io/topology-aware-hints", "service.kubernetes.io/topology-mode"];
/// Nodes with one of these labels do not count as capacity of their zone.
const EXCLUDED_NODE_LABELS: [&str; 2] =
    ["node-role.kubernetes.io/control-plane", "node-role.kubernetes.io/master"];
/// How much more load an endpoint may get than with an equal distribution.
const OVERLOAD_THRESHOLD: f64 = 0.2;

/// Sets the zones and hints of a service's endpoints. Returns events for the service that explain missing hints.
pub(crate) fn set_topology<'a>(
    service: &Service,
    endpoints: impl Iterator<Item = &'a mut Endpoint>,
    cluster: &ClusterState,
) -> Vec<ApiEvent> {
    let mut endpoints: Vec<&mut Endpoint> = endpoints.collect();
    for endpoint in &mut endpoints {
        let node = endpoint.node_name.as_deref().and_then(|name| cluster.nodes.get("", name));
        endpoint.zone = node.and_then(node_zone).map(str::to_owned);
    }
    endpoints.retain(|endpoint| endpoint.conditions.as_ref().and_then(|c| c.ready) == Some(true));
    if !has_automatic_hints(service) {
        let distribution = service.spec.as_ref().and_then(|spec| spec.traffic_distribution.as_deref());
        endpoints
            .into_iter()
            .for_each(|endpoint| endpoint.hints = hints_for_own_location(endpoint, distribution));
        return Vec::new();
    }
    let is_ipv6 = |endpoint: &&mut Endpoint| endpoint.addresses.iter().any(|address| address.contains(':'));
    let (ipv6_endpoints, ipv4_endpoints) = endpoints.into_iter().partition(is_ipv6);
    let address_types: [(&str, Vec<&mut Endpoint>); 2] = [("IPv4", ipv4_endpoints), ("IPv6", ipv6_endpoints)];
    let mut events = Vec::new();
    for (address_type, mut endpoints) in address_types.into_iter().filter(|(_, list)| !list.is_empty()) {
        if let Err(reason) = distribute_over_zones(&mut endpoints, cluster) {
            let message = format!("{reason}, addressType: {address_type}");
            events.push(ApiEvent::warning(COMPONENT, service, "TopologyAwareHintsDisabled", message));
        }
    }
    events
}

/// Returns the services whose endpoints may have another zone or other hints after the change of a node.
pub(crate) fn services_of_changed_zone(change: &ObjectChange<'_, Node>) -> Vec<ObjectName> {
    let has_other_zone = change.other_version.and_then(node_zone) != node_zone(change.object);
    let has_other_capacity = change.other_version.and_then(node_capacity) != node_capacity(change.object);
    let is_affected =
        |service: &&Service| has_other_zone || (has_other_capacity && has_automatic_hints(service));
    names_of(change.cluster.services.all().filter(is_affected))
}

fn has_automatic_hints(service: &Service) -> bool {
    let annotations = service.metadata.annotations.as_ref();
    let mode = annotations.and_then(|all| TOPOLOGY_MODE_ANNOTATIONS.iter().find_map(|name| all.get(*name)));
    mode.is_some_and(|mode| mode == "Auto" || mode == "auto")
}

fn node_zone(node: &Node) -> Option<&str> {
    node.metadata.labels.as_ref()?.get(ZONE_LABEL).map(String::as_str).filter(|zone| !zone.is_empty())
}

/// Returns the thousandths of CPUs that a node adds to its zone. Returns `None` if it does not count, for example because
/// it is not ready.
fn node_capacity(node: &Node) -> Option<i64> {
    let labels = node.metadata.labels.as_ref();
    let is_excluded =
        EXCLUDED_NODE_LABELS.iter().any(|name| labels.is_some_and(|all| all.contains_key(*name)));
    if is_excluded || !is_node_ready(node) {
        return None;
    }
    let cpus = node.status.as_ref().and_then(|status| status.allocatable.as_ref()?.get("cpu"));
    Some(cpus.and_then(|cpus| ResourceQuantity::parse(&cpus.0).ok()).map_or(0, |cpus| cpus.milli_value()))
}

fn hints_for_own_location(endpoint: &Endpoint, distribution: Option<&str>) -> Option<EndpointHints> {
    let prefers_node = distribution == Some("PreferSameNode");
    if !prefers_node && !matches!(distribution, Some("PreferClose" | "PreferSameZone")) {
        return None;
    }
    let for_zones = endpoint.zone.clone().map(|name| vec![ForZone { name }]);
    let node = endpoint.node_name.clone().filter(|_| prefers_node);
    let for_nodes = node.map(|name| vec![ForNode { name }]);
    (for_zones.is_some() || for_nodes.is_some()).then_some(EndpointHints { for_nodes, for_zones })
}

#[derive(Debug, thiserror::Error)]
enum HintError {
    #[error("One or more endpoints do not have a zone specified")]
    EndpointWithoutZone,
    #[error("Insufficient Node information: allocatable CPU or zone not specified on one or more nodes")]
    NodeWithoutZone,
    #[error("Nodes only ready in one zone")]
    OneZone,
    #[error("Insufficient number of endpoints ({endpoint_count} endpoints, {zone_count} zones)")]
    TooFewEndpoints { endpoint_count: usize, zone_count: usize },
    #[error(
        "Unable to allocate minimum required endpoints to each zone without exceeding overload threshold ({endpoint_count} endpoints, {zone_count} zones)"
    )]
    Overload { endpoint_count: usize, zone_count: usize },
}

/// Gives each endpoint a hint for one zone. Returns the reason if that is impossible.
fn distribute_over_zones(endpoints: &mut [&mut Endpoint], cluster: &ClusterState) -> Result<(), HintError> {
    let shares = cpu_shares(cluster)?;
    let zones: Option<Vec<String>> = endpoints.iter().map(|endpoint| endpoint.zone.clone()).collect();
    let zones = zones.ok_or(HintError::EndpointWithoutZone)?;
    let zones: Vec<&str> = zones.iter().map(String::as_str).collect();
    for (endpoint, zone) in zip(endpoints, assign_zones(&zones, &shares)?) {
        let for_zones = Some(vec![ForZone { name: zone.to_owned() }]);
        endpoint.hints = Some(EndpointHints { for_zones, for_nodes: None });
    }
    Ok(())
}

/// Returns the share of each zone in the CPUs of the cluster.
fn cpu_shares(cluster: &ClusterState) -> Result<BTreeMap<&str, f64>, HintError> {
    let mut cpus_by_zone: BTreeMap<&str, i64> = BTreeMap::new();
    for (node, cpus) in cluster.nodes.all().filter_map(|node| Some((node, node_capacity(node)?))) {
        let zone = node_zone(node).filter(|_| cpus > 0).ok_or(HintError::NodeWithoutZone)?;
        *cpus_by_zone.entry(zone).or_default() += cpus;
    }
    if cpus_by_zone.len() < 2 {
        return Err(HintError::OneZone);
    }
    let total: i64 = cpus_by_zone.values().sum();
    Ok(cpus_by_zone.into_iter().map(|(zone, cpus)| (zone, cpus as f64 / total as f64)).collect())
}

/// Assigns each endpoint to a zone: its own, unless another one has too few endpoints for its share.
fn assign_zones<'a>(
    endpoint_zones: &[&'a str],
    shares: &BTreeMap<&'a str, f64>,
) -> Result<Vec<&'a str>, HintError> {
    let (endpoint_count, zone_count) = (endpoint_zones.len(), shares.len());
    if endpoint_count < zone_count {
        return Err(HintError::TooFewEndpoints { endpoint_count, zone_count });
    }
    let mut required_endpoints = 0.0;
    // How many endpoints each zone has more than it should have.
    let mut surplus: BTreeMap<&str, f64> = BTreeMap::new();
    for (zone, share) in shares {
        let expected = share * endpoint_count as f64;
        let minimum = (expected / (1.0 + OVERLOAD_THRESHOLD)).ceil();
        required_endpoints += minimum;
        let count = endpoint_zones.iter().filter(|endpoint_zone| *endpoint_zone == zone).count();
        surplus.insert(zone, count as f64 - expected.max(minimum));
    }
    if required_endpoints > endpoint_count as f64 {
        return Err(HintError::Overload { endpoint_count, zone_count });
    }
    let mut assigned_zones = endpoint_zones.to_vec();
    loop {
        let by_surplus = |a: &(&&'a str, &f64), b: &(&&'a str, &f64)| a.1.total_cmp(b.1);
        let most = surplus.iter().max_by(by_surplus).map(|(zone, surplus)| (*zone, *surplus));
        let least = surplus.iter().min_by(by_surplus).map(|(zone, surplus)| (*zone, -*surplus));
        let (Some((giver, extra)), Some((receiver, missing))) = (most, least) else { break };
        // Moving less than half an endpoint too much or too few does not improve the distribution.
        if extra.max(missing) < 1.0 || extra.min(missing) < 0.5 {
            break;
        }
        let Some(zone) = assigned_zones.iter_mut().find(|zone| **zone == giver) else { break };
        *zone = receiver;
        surplus.insert(giver, extra - 1.0);
        surplus.insert(receiver, 1.0 - missing);
    }
    Ok(assigned_zones)
}

#[cfg(test)]
mod tests;
