//! Keeps the forwarding table up to date with Services, EndpointSlices and Pods. A change recomputes only the frontends
//! of the objects that it affects. It does no I/O.
//!
//! Several objects can claim a frontend. The first in the order of [`ClaimKind`], namespace and name gets it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use forwarder::RuleChanges;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube_core::Resource;

use crate::frontends::forwarding_table::{
    Backends, ForwardingTable, Frontend, FrontendConflict, FrontendOwner, Protocol,
};
use crate::frontends::host_ports::{host_network_frontends, host_port_frontends};
use crate::frontends::local_targets::{LocalTarget, declared_tcp_ports};
use crate::frontends::node_context::NodeContext;
use crate::frontends::service_frontends::ServiceFrontends;
use crate::frontends::service_info::{EndpointSliceInfo, ServiceInfo, ServiceWarning};
use crate::{LoadBalancerAddresses, ProxyConfig};

/// Maximum number of frontends. It limits how many listeners users can open on this node through Services and
/// Pods.
const MAX_FRONTENDS: usize = 8192;

/// The namespace and name of an object. Copies share the text.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ObjectName {
    pub(crate) namespace: Arc<str>,
    pub(crate) name: Arc<str>,
}

impl ObjectName {
    pub(crate) fn of(object: &impl Resource) -> Self {
        let meta = object.meta();
        Self {
            namespace: meta.namespace.as_deref().unwrap_or_default().into(),
            name: meta.name.as_deref().unwrap_or_default().into(),
        }
    }
}

/// An object that claims frontends.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Claimant {
    Service(ObjectName),
    Pod(ObjectName),
}

/// Why an object claims a frontend, in the order of precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ClaimKind {
    /// An address or port that belongs to one Service.
    Service,
    /// A host port of a pod.
    HostPort,
    /// A port on which a pod in the host's network namespace listens itself.
    HostNetwork,
    /// A port of a load balancer that uses the node's own addresses. If it does not get the port, that is no conflict:
    /// its controller reports the error in the Service's status.
    NodeAddress,
}

#[derive(Debug)]
struct Claim {
    kind: ClaimKind,
    claimant: Claimant,
    backends: Arc<Backends>,
}

#[derive(Debug, Default)]
pub(crate) struct ServiceTable {
    node: NodeContext,
    /// Without Services that have no frontends.
    services: HashMap<ObjectName, Box<ServiceInfo>>,
    slices: HashMap<ObjectName, EndpointSliceInfo>,
    /// The names of the slices of each Service.
    slices_by_service: HashMap<ObjectName, Vec<Arc<str>>>,
    /// The ports of this node that each pod uses. Most pods use none.
    pod_ports: HashMap<ObjectName, Vec<(ClaimKind, Frontend, Backends)>>,
    /// The TCP ports in the containers of each pod of this node.
    declared_ports: HashMap<ObjectName, Vec<u16>>,
    /// Objects whose frontends have to be computed again.
    outdated_claimants: BTreeSet<Claimant>,
    /// The claims to each frontend, ordered by precedence.
    claims: BTreeMap<Frontend, Vec<Claim>>,
    frontends_by_claimant: HashMap<Claimant, Box<[Frontend]>>,
    table: ForwardingTable,
    conflicts: BTreeMap<Frontend, Vec<FrontendConflict>>,
    /// Frontends with endpoints that are not pods. Only these can lead back to the service proxy.
    frontends_with_other_hosts: BTreeSet<Frontend>,
    /// Frontends that would exceed [`MAX_FRONTENDS`].
    surplus_frontends: BTreeSet<Frontend>,
    /// Frontends that have changed since the last call of [`ServiceTable::take_changes`].
    changed_frontends: BTreeSet<Frontend>,
    /// Warnings that Services have got since the last call of [`ServiceTable::take_new_warnings`].
    new_warnings: Vec<(Arc<FrontendOwner>, ServiceWarning)>,
}

impl ServiceTable {
    pub(crate) fn new(config: &ProxyConfig) -> Self {
        let node = NodeContext {
            node_name: config.node_name.clone(),
            zone: None,
            node_ips: config.node_ips.iter().copied().collect(),
            service_cidrs: config.service_cidrs.clone(),
            cluster_cidrs: config.cluster_cidrs.clone(),
            unreachable_networks: config.unreachable_networks.borrow().clone(),
            protected_ports: config.protected_ports.clone(),
            reserved_addresses: config.reserved_addresses.clone(),
        };
        Self { node, ..Self::default() }
    }

    /// Sets the current addresses of the node.
    pub(crate) fn set_node_ips(&mut self, node_ips: &BTreeSet<IpAddr>) {
        if self.node.node_ips != *node_ips {
            self.node.node_ips.clone_from(node_ips);
            self.outdate_all();
        }
    }

    pub(crate) fn set_zone(&mut self, zone: Option<String>) {
        if self.node.zone != zone {
            self.node.zone = zone;
            self.outdate_all();
        }
    }

    pub(crate) fn set_unreachable_networks(&mut self, networks: &BTreeSet<IpNet>) {
        if self.node.unreachable_networks != *networks {
            self.node.unreachable_networks.clone_from(networks);
            self.outdate_all();
        }
    }

    fn outdate_all(&mut self) {
        self.outdated_claimants.extend(self.services.keys().cloned().map(Claimant::Service));
        self.outdated_claimants.extend(self.pod_ports.keys().cloned().map(Claimant::Pod));
    }

    /// Sets a Service, or removes it.
    pub(crate) fn set_service(&mut self, name: ObjectName, service: Option<Service>) {
        let service = service.and_then(|service| ServiceInfo::new(&service, &self.node)).map(Box::new);
        let old_service = self.services.get(&name);
        if old_service != service.as_ref() {
            if let Some(service) = &service {
                let is_known = |warning: &ServiceWarning| {
                    old_service
                        .is_some_and(|old| old.owner == service.owner && old.warnings.contains(warning))
                };
                let warnings = service.warnings.iter().filter(|warning| !is_known(warning));
                self.new_warnings.extend(warnings.map(|warning| (service.owner.clone(), warning.clone())));
            }
            set_object(&mut self.services, name.clone(), service);
            self.outdated_claimants.insert(Claimant::Service(name));
        }
    }

    /// Sets an EndpointSlice, or removes it.
    pub(crate) fn set_slice(&mut self, name: ObjectName, slice: Option<EndpointSlice>) {
        let slice = slice.and_then(|slice| EndpointSliceInfo::new(&slice, &self.node.node_name));
        if self.slices.get(&name) == slice.as_ref() {
            return;
        }
        let service_of = |slice: &EndpointSliceInfo| ObjectName {
            namespace: name.namespace.clone(),
            name: slice.service.clone(),
        };
        if let Some(service) = self.slices.get(&name).map(service_of) {
            if let Some(slices) = self.slices_by_service.get_mut(&service) {
                slices.retain(|slice| *slice != name.name);
                if slices.is_empty() {
                    self.slices_by_service.remove(&service);
                }
            }
            self.outdated_claimants.insert(Claimant::Service(service));
        }
        if let Some(service) = slice.as_ref().map(service_of) {
            self.slices_by_service.entry(service.clone()).or_default().push(name.name.clone());
            self.outdated_claimants.insert(Claimant::Service(service));
        }
        set_object(&mut self.slices, name, slice);
    }

    /// Sets a Pod of this node, or removes it.
    pub(crate) fn set_pod(&mut self, name: ObjectName, pod: Option<Pod>) {
        set_object(&mut self.declared_ports, name.clone(), pod.as_ref().map(declared_tcp_ports));
        let ports = pod.map(|pod| ports_of_pod(&self.node.node_name, &pod)).filter(|ports| !ports.is_empty());
        if self.pod_ports.get(&name) != ports.as_ref() {
            set_object(&mut self.pod_ports, name.clone(), ports);
            self.outdated_claimants.insert(Claimant::Pod(name));
        }
    }

    pub(crate) fn service_names(&self) -> Vec<ObjectName> {
        self.services.keys().cloned().collect()
    }

    pub(crate) fn slice_names(&self) -> Vec<ObjectName> {
        self.slices.keys().cloned().collect()
    }

    pub(crate) fn pod_names(&self) -> Vec<ObjectName> {
        self.declared_ports.keys().cloned().collect()
    }

    /// Returns the ready pods of this node for each Service, sorted.
    pub(crate) fn local_targets(&self) -> Vec<LocalTarget> {
        let mut targets = Vec::new();
        for (name, service) in &self.services {
            let find_declared_ports = |pod: &str| {
                let pod = ObjectName { namespace: name.namespace.clone(), name: pod.into() };
                self.declared_ports.get(&pod).cloned().unwrap_or_default()
            };
            for slice in self.slices_of_service(name) {
                let endpoints = slice.endpoints.iter();
                targets.extend(
                    endpoints.filter_map(|endpoint| {
                        LocalTarget::new(service, slice, endpoint, find_declared_ports)
                    }),
                );
            }
        }
        targets.sort();
        targets
    }

    /// Recomputes the frontends of one object that has changed. Returns whether there was one.
    pub(crate) fn update_next_owner(&mut self) -> bool {
        let Some(claimant) = self.outdated_claimants.pop_first() else { return false };
        let old_frontends = self.frontends_by_claimant.remove(&claimant).unwrap_or_default();
        let mut affected_frontends: BTreeSet<Frontend> = old_frontends.into_iter().collect();
        for frontend in &affected_frontends {
            if let Some(claims) = self.claims.get_mut(frontend) {
                claims.retain(|claim| claim.claimant != claimant);
                if claims.is_empty() {
                    self.claims.remove(frontend);
                }
            }
        }
        let mut claimed_frontends = BTreeSet::new();
        for (kind, frontend, mut backends) in self.claims_of(&claimant) {
            if self.node.reserved_addresses.contains(&frontend.address) {
                continue;
            }
            backends.prefer_ip_version_of(frontend.address.ip());
            claimed_frontends.insert(frontend);
            let claims = self.claims.entry(frontend).or_default();
            let claim = Claim { kind, claimant: claimant.clone(), backends: Arc::new(backends) };
            let position = claims
                .partition_point(|other| (other.kind, &other.claimant) <= (claim.kind, &claim.claimant));
            // Nearly all frontends have a single claim.
            claims.reserve_exact(1);
            claims.insert(position, claim);
        }
        affected_frontends.extend(&claimed_frontends);
        if !claimed_frontends.is_empty() {
            self.frontends_by_claimant.insert(claimant, claimed_frontends.into_iter().collect());
        }
        affected_frontends.into_iter().for_each(|frontend| self.assign_frontend(frontend));
        while self.table.len() < MAX_FRONTENDS
            && let Some(frontend) = self.surplus_frontends.pop_first()
        {
            self.assign_frontend(frontend);
        }
        true
    }

    fn claims_of(&self, claimant: &Claimant) -> Vec<(ClaimKind, Frontend, Backends)> {
        let name = match claimant {
            Claimant::Service(name) => name,
            Claimant::Pod(name) => return self.pod_ports.get(name).cloned().unwrap_or_default(),
        };
        let Some(service) = self.services.get(name) else { return Vec::new() };
        let slices: Vec<&EndpointSliceInfo> = self.slices_of_service(name).collect();
        let frontends = ServiceFrontends::new(&self.node, service, &slices);
        let with_kind = |kind| move |(frontend, backends)| (kind, frontend, backends);
        let dedicated_frontends = frontends.dedicated_frontends().into_iter();
        let node_ip_frontends = frontends.node_ip_frontends().into_iter();
        dedicated_frontends
            .map(with_kind(ClaimKind::Service))
            .chain(node_ip_frontends.map(with_kind(ClaimKind::NodeAddress)))
            .collect()
    }

    fn slices_of_service(&self, service: &ObjectName) -> impl Iterator<Item = &EndpointSliceInfo> {
        let names = self.slices_by_service.get(service).into_iter().flatten();
        names.filter_map(|name| {
            let name = ObjectName { namespace: service.namespace.clone(), name: name.clone() };
            self.slices.get(&name)
        })
    }

    /// Gives a frontend to the first object that claims it.
    fn assign_frontend(&mut self, frontend: Frontend) {
        let claims = self.claims.get(&frontend).map(Vec::as_slice).unwrap_or_default();
        let winner = claims.first().filter(|claim| claim.kind != ClaimKind::HostNetwork);
        let conflicts: Vec<FrontendConflict> = winner.map_or_else(Vec::new, |winner| {
            let is_rejected = |claim: &&Claim| {
                claim.claimant != winner.claimant
                    && matches!(claim.kind, ClaimKind::Service | ClaimKind::HostPort)
            };
            let new_conflict = |claim: &Claim| FrontendConflict {
                frontend,
                rejected_owner: claim.backends.owner.clone(),
                current_owner: winner.backends.owner.clone(),
            };
            claims.iter().filter(is_rejected).map(new_conflict).collect()
        });
        let is_other_host = |endpoint: &SocketAddr| !self.node.is_pod_ip(endpoint.ip());
        let has_other_hosts = winner.is_some_and(|winner| winner.backends.all_endpoints().any(is_other_host));
        let backends = winner.map(|winner| self.without_loops(&frontend, &winner.backends));
        if has_other_hosts {
            self.frontends_with_other_hosts.insert(frontend);
        } else {
            self.frontends_with_other_hosts.remove(&frontend);
        }
        if conflicts.is_empty() {
            self.conflicts.remove(&frontend);
        } else {
            self.conflicts.insert(frontend, conflicts);
        }
        let existed = self.table.contains_key(&frontend);
        match backends {
            Some(_) if !existed && self.table.len() >= MAX_FRONTENDS => {
                self.surplus_frontends.insert(frontend);
                return;
            }
            Some(backends) => {
                let old_backends = self.table.insert(frontend, Arc::clone(&backends));
                if old_backends != Some(backends) {
                    self.changed_frontends.insert(frontend);
                }
                if existed {
                    return;
                }
            }
            None if existed => {
                self.table.remove(&frontend);
                self.changed_frontends.insert(frontend);
            }
            None => return,
        }
        self.update_loops_through(&frontend);
    }

    /// Removes endpoints that lead back to the service proxy. Users can name any address as an endpoint, and a
    /// connection that the proxy forwards to itself would multiply until the connection limit is reached.
    fn without_loops(&self, frontend: &Frontend, backends: &Arc<Backends>) -> Arc<Backends> {
        let is_loop_free = |endpoint: &SocketAddr| !self.leads_back(frontend.protocol, *endpoint);
        if backends.all_endpoints().all(is_loop_free) {
            return Arc::clone(backends);
        }
        let mut backends = Backends::clone(backends);
        backends.endpoints.retain(is_loop_free);
        backends.cluster_endpoints.iter_mut().for_each(|endpoints| endpoints.retain(is_loop_free));
        Arc::new(backends)
    }

    fn leads_back(&self, protocol: Protocol, endpoint: SocketAddr) -> bool {
        let has_frontend = |ip| {
            self.table.contains_key(&Frontend { protocol, address: SocketAddr::new(ip, endpoint.port()) })
        };
        let all_addresses: IpAddr =
            if endpoint.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        // Every node serves all cluster IPs, so a cluster IP could also cause a loop through another node.
        self.node.is_cluster_ip(endpoint.ip())
            || has_frontend(endpoint.ip())
            || (self.is_node_address(endpoint.ip()) && has_frontend(all_addresses))
    }

    fn is_node_address(&self, ip: IpAddr) -> bool {
        ip == Ipv4Addr::LOCALHOST || ip == Ipv6Addr::LOCALHOST || self.node.node_ips.contains(&ip)
    }

    /// Checks the endpoints at the address of a frontend again, after it was added or removed.
    fn update_loops_through(&mut self, frontend: &Frontend) {
        let (ip, port) = (frontend.address.ip(), frontend.address.port());
        // Endpoints at cluster IPs are always removed.
        if self.node.is_cluster_ip(ip) {
            return;
        }
        let is_affected = |endpoint: &SocketAddr| {
            endpoint.port() == port
                && (endpoint.ip() == ip || (ip.is_unspecified() && self.is_node_address(endpoint.ip())))
        };
        let winner_of = |frontend: &Frontend| self.claims.get(frontend).and_then(|claims| claims.first());
        let mut changes = Vec::new();
        for other in
            self.frontends_with_other_hosts.iter().filter(|other| other.protocol == frontend.protocol)
        {
            if let Some(winner) = winner_of(other)
                && winner.backends.all_endpoints().any(is_affected)
            {
                changes.push((*other, self.without_loops(other, &winner.backends)));
            }
        }
        for (other, backends) in changes {
            if let Some(current) = self.table.get_mut(&other)
                && *current != backends
            {
                *current = backends;
                self.changed_frontends.insert(other);
            }
        }
    }

    pub(crate) fn load_balancer_addresses(&self) -> LoadBalancerAddresses {
        let mut addresses = LoadBalancerAddresses::new();
        for (name, service) in &self.services {
            for ingress in &service.load_balancer_ingress {
                let mut endpoints = self.slices_of_service(name).flat_map(|slice| &slice.endpoints);
                *addresses.entry(ingress.ip).or_insert(true) &= !service.is_external_policy_local
                    || endpoints.any(|endpoint| endpoint.is_on_node && service.uses_as_ready(endpoint));
            }
        }
        addresses
    }

    pub(crate) fn table(&self) -> &ForwardingTable {
        &self.table
    }

    pub(crate) fn conflicts(&self) -> impl Iterator<Item = &FrontendConflict> + Clone {
        self.conflicts.values().flatten()
    }

    pub(crate) fn warnings(&self) -> impl Iterator<Item = (&FrontendOwner, &ServiceWarning)> {
        self.services
            .values()
            .flat_map(|service| service.warnings.iter().map(|warning| (&*service.owner, warning)))
    }

    pub(crate) fn take_new_warnings(&mut self) -> Vec<(Arc<FrontendOwner>, ServiceWarning)> {
        std::mem::take(&mut self.new_warnings)
    }

    /// Returns the rules that have changed since the last call.
    pub(crate) fn take_changes(&mut self) -> RuleChanges {
        let mut changes = RuleChanges::default();
        for frontend in std::mem::take(&mut self.changed_frontends) {
            match self.table.get(&frontend).and_then(|backends| backends.to_rule(frontend.protocol)) {
                Some(rule) => changes.rules.push((frontend, rule)),
                None => changes.removed.push(frontend),
            }
        }
        changes
    }

    /// Returns all rules, for a forwarder that may have others.
    pub(crate) fn take_all_rules(&mut self) -> RuleChanges {
        self.changed_frontends.clear();
        let rules = self.table.iter();
        let rules =
            rules.filter_map(|(frontend, backends)| Some((*frontend, backends.to_rule(frontend.protocol)?)));
        RuleChanges { rules: rules.collect(), replaces_all: true, ..RuleChanges::default() }
    }
}

fn set_object<K>(objects: &mut HashMap<ObjectName, K>, name: ObjectName, object: Option<K>) {
    match object {
        Some(object) => drop(objects.insert(name, object)),
        None => drop(objects.remove(&name)),
    }
}

/// Returns the ports of this node that a pod uses: its host ports, and those on which it listens itself.
fn ports_of_pod(node_name: &str, pod: &Pod) -> Vec<(ClaimKind, Frontend, Backends)> {
    let host_ports = host_port_frontends(node_name, pod).into_iter();
    let own_ports = host_network_frontends(node_name, pod).into_iter();
    host_ports
        .map(|(frontend, backends)| (ClaimKind::HostPort, frontend, backends))
        .chain(own_ports.map(|frontend| (ClaimKind::HostNetwork, frontend, Backends::default())))
        .collect()
}

#[cfg(test)]
mod tests;
