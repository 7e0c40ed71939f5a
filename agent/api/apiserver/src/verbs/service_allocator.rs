//! Allocates cluster IPs and node ports, each to at most one Service.
//!
//! Each allocation is a key in the store that is written in the same transaction as the Service. If two
//! writers choose the same value, one transaction fails, and that writer chooses again.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::sync::Arc;

use ipnet::IpNet;
use rand::seq::IndexedRandom;
use resources::{KindDescriptor, StatusCause, ip_family};
use serde_json::{Value, json};
use store::{KvWrite, Precondition};

use super::service_addresses::{assign_ip_families, sync_cluster_ip};
use crate::object::{self, array_at, str_at};
use crate::status::{Result, Status};
use crate::storage::ObjectStorage;

pub const CLUSTER_IP_PREFIX: &str = "/bramble/allocations/clusterips/";
const NODE_PORT_PREFIX: &str = "/bramble/allocations/nodeports/";
/// Cluster IPs are chosen among the first 65,536 addresses of an IPv6 range.
const MAX_HOST_BITS: u8 = 16;

fn is_service(kind: &KindDescriptor) -> bool {
    kind.group.is_empty() && kind.kind == "Service"
}

/// Allocates cluster IPs and node ports.
pub(super) struct ServiceAllocator {
    storage: Arc<ObjectStorage>,
    /// One range for each IP family. The first one is that of Services that name no family.
    service_cidrs: Vec<IpNet>,
    node_port_range: RangeInclusive<u16>,
}

impl ServiceAllocator {
    pub fn new(
        storage: Arc<ObjectStorage>,
        service_cidrs: Vec<IpNet>,
        node_port_range: RangeInclusive<u16>,
    ) -> Self {
        Self { storage, service_cidrs, node_port_range }
    }

    /// Allocates the cluster IP and node ports that a Service needs, and keeps those that it has. Returns
    /// writes to commit in the same transaction as the Service.
    pub fn allocate(
        &self,
        kind: &KindDescriptor,
        old: Option<&Value>,
        service: &mut Value,
    ) -> Result<Vec<KvWrite>> {
        if !is_service(kind) {
            return Ok(Vec::new());
        }
        if let Some(old) = old {
            patch_allocated_values(old, service);
            drop_type_dependent_fields(old, service);
        }
        sync_cluster_ip(old, service);
        let families: Vec<&str> = self.service_cidrs.iter().map(|range| ip_family(range.addr())).collect();
        assign_ip_families(&families, old, service).map_err(|causes| invalid_service(service, &causes))?;
        let old_keys = old.map(allocation_keys).unwrap_or_default();
        self.assign_cluster_ips(&old_keys, service)?;
        self.assign_node_ports(&old_keys, service)?;
        let new_keys = allocation_keys(service);
        let owner = format!("{}/{}", str_at(service, "/metadata/namespace"), object::object_name(service));
        let allocations = new_keys.difference(&old_keys).map(|key| KvWrite {
            key: key.clone(),
            precondition: Precondition::Absent,
            value: Some(owner.clone().into_bytes().into()),
        });
        let releases = old_keys.difference(&new_keys).map(|key| KvWrite {
            key: key.clone(),
            precondition: Precondition::Any,
            value: None,
        });
        Ok(allocations.chain(releases).collect())
    }

    /// Returns writes that free the cluster IP and node ports of a deleted Service.
    pub fn release(&self, kind: &KindDescriptor, service: &Value) -> Vec<KvWrite> {
        if !is_service(kind) {
            return Vec::new();
        }
        allocation_keys(service)
            .into_iter()
            .map(|key| KvWrite { key, precondition: Precondition::Any, value: None })
            .collect()
    }

    pub fn is_allocated(&self, ip: IpAddr) -> bool {
        self.storage.durable().get(&cluster_ip_key(&ip.to_string())).is_some()
    }

    /// Allocates an address for each IP family that the Service lacks one for, and checks those that it requests.
    fn assign_cluster_ips(&self, held_keys: &BTreeSet<String>, service: &mut Value) -> Result<()> {
        if !needs_cluster_ip(service) {
            return Ok(());
        }
        let mut cluster_ips = array_at(service, "/spec/clusterIPs").to_vec();
        for (i, family) in array_at(service, "/spec/ipFamilies").iter().enumerate() {
            let range = self.service_cidrs.iter().find(|range| *family == ip_family(range.addr()));
            match (cluster_ips.get(i), range) {
                (Some(ip), Some(range)) => self.check_requested_ip(ip, range, held_keys, service)?,
                (None, Some(range)) => cluster_ips.push(self.choose_cluster_ip(range)?.to_string().into()),
                // The cluster has no range for this family.
                (_, None) => {}
            }
        }
        let spec = object::map_field_mut(object::ensure_map(service), "spec");
        if let Some(first_ip) = cluster_ips.first() {
            spec.insert("clusterIP".into(), first_ip.clone());
            spec.insert("clusterIPs".into(), cluster_ips.into());
        }
        Ok(())
    }

    fn check_requested_ip(
        &self,
        requested_ip: &Value,
        range: &IpNet,
        held_keys: &BTreeSet<String>,
        service: &Value,
    ) -> Result<()> {
        let requested_ip = requested_ip.as_str().unwrap_or_default();
        let key = cluster_ip_key(requested_ip);
        let problem = match requested_ip.parse::<IpAddr>() {
            // Validation reports a malformed address later.
            Err(_) => return Ok(()),
            Ok(_) if held_keys.contains(&key) => return Ok(()),
            Ok(ip) if !range.contains(&ip) || ip == range.network() || is_ipv4_broadcast(range, ip) => {
                format!("the provided IP ({ip}) is not in the valid range. The range of valid IPs is {range}")
            }
            Ok(_) if self.storage.durable().get(&key).is_some() => {
                "provided IP is already allocated".to_owned()
            }
            Ok(_) => return Ok(()),
        };
        let cause = StatusCause {
            reason: "FieldValueInvalid",
            message: format!(
                "Invalid value: [{requested_ip:?}]: failed to allocate IP {requested_ip}: {problem}"
            ),
            field: "spec.clusterIPs".into(),
        };
        Err(invalid_service(service, &[cause]))
    }

    /// Chooses a free cluster IP. The first address of the range belongs to the API server and the tenth to
    /// DNS.
    fn choose_cluster_ip(&self, range: &IpNet) -> Result<IpAddr> {
        let last = match range {
            // The broadcast address is reserved.
            IpNet::V4(range) => range.hostmask().to_bits().saturating_sub(1),
            IpNet::V6(range) => (1 << (128 - range.prefix_len()).min(MAX_HOST_BITS)) - 1,
        };
        // Requests at the same time start at different addresses, so that they seldom choose the same one.
        let start = rand::random_range(1..=last.max(1));
        // With thousands of Services, a list of all allocations would take much longer than some lookups.
        let is_free = |ip: &IpAddr| !self.is_allocated(*ip);
        (start..=last)
            .chain(1..start)
            .filter(|number| ![1, 10].contains(number))
            .map(|number| nth_address(range, number))
            .find(is_free)
            .ok_or_else(|| Status::internal_error("failed to allocate a serviceIP: range is full"))
    }

    fn assign_node_ports(&self, held_keys: &BTreeSet<String>, service: &mut Value) -> Result<()> {
        if !may_have_node_ports(service) {
            return Ok(());
        }
        let mut allocator = NodePortAllocator {
            service,
            held_keys,
            port_range: self.node_port_range.clone(),
            allocated_ports: self.list_allocated_node_ports(),
        };
        let mut chosen_ports: Vec<i64> = Vec::new();
        for (i, port) in array_at(service, "/spec/ports").iter().enumerate() {
            chosen_ports.push(match node_port(port) {
                None if !needs_node_ports(service) => 0,
                // A TCP and a UDP port of the same Service may share a node port.
                Some(number) if chosen_ports.contains(&number) => number,
                requested_port => allocator.allocate(requested_port, &format!("spec.ports[{i}].nodePort"))?,
            });
        }
        let health_check_port = resources::needs_health_check(service)
            .then(|| allocator.allocate(health_check_node_port(service), "spec.healthCheckNodePort"))
            .transpose()?;
        let spec = object::map_field_mut(object::ensure_map(service), "spec");
        spec.extend(health_check_port.map(|number| ("healthCheckNodePort".to_owned(), number.into())));
        let ports = spec.get_mut("ports").and_then(Value::as_array_mut).into_iter().flatten();
        for (port, number) in ports.zip(chosen_ports).filter(|(_, number)| *number != 0) {
            object::ensure_map(port).insert("nodePort".into(), number.into());
        }
        Ok(())
    }

    fn list_allocated_node_ports(&self) -> BTreeSet<String> {
        let page = self.storage.durable().list(NODE_PORT_PREFIX, None, 0);
        page.records.iter().filter_map(|r| r.key.strip_prefix(NODE_PORT_PREFIX)).map(str::to_owned).collect()
    }
}

/// Returns the store keys of a Service's allocations.
fn allocation_keys(service: &Value) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    if needs_cluster_ip(service) {
        let cluster_ips = array_at(service, "/spec/clusterIPs").iter().filter_map(Value::as_str);
        keys.extend(
            cluster_ips
                .chain([str_at(service, "/spec/clusterIP")])
                .filter(|ip| !ip.is_empty())
                .map(cluster_ip_key),
        );
    }
    if may_have_node_ports(service) {
        let ports = service_node_ports(service).into_iter().chain(health_check_node_port(service));
        keys.extend(ports.map(|port| format!("{NODE_PORT_PREFIX}{port}")));
    }
    keys
}

/// Returns the store key of a cluster IP. An IPv6 address can be written in several ways, but has one key.
fn cluster_ip_key(ip: &str) -> String {
    let canonical_ip = ip.parse::<IpAddr>().map_or_else(|_| ip.to_owned(), |ip| ip.to_string());
    format!("{CLUSTER_IP_PREFIX}{canonical_ip}")
}

fn is_ipv4_broadcast(range: &IpNet, ip: IpAddr) -> bool {
    matches!(range, IpNet::V4(range) if ip == range.broadcast())
}

/// Returns an address of a range, counted from the network's own address.
pub(crate) fn nth_address(range: &IpNet, number: u32) -> IpAddr {
    match range {
        IpNet::V4(range) => Ipv4Addr::from_bits(range.network().to_bits().saturating_add(number)).into(),
        IpNet::V6(range) => {
            Ipv6Addr::from_bits(range.network().to_bits().saturating_add(number.into())).into()
        }
    }
}

fn is_external_name(service: &Value) -> bool {
    str_at(service, "/spec/type") == "ExternalName"
}

fn is_load_balancer(service: &Value) -> bool {
    str_at(service, "/spec/type") == "LoadBalancer"
}

fn needs_cluster_ip(service: &Value) -> bool {
    !is_external_name(service) && str_at(service, "/spec/clusterIP") != "None"
}

fn may_have_node_ports(service: &Value) -> bool {
    str_at(service, "/spec/type") == "NodePort" || is_load_balancer(service)
}

/// With `allocateLoadBalancerNodePorts: false`, a load balancer gets only the node ports that the client
/// names.
fn needs_node_ports(service: &Value) -> bool {
    may_have_node_ports(service)
        && !(is_load_balancer(service)
            && service.pointer("/spec/allocateLoadBalancerNodePorts") == Some(&Value::Bool(false)))
}

fn node_port(port: &Value) -> Option<i64> {
    port["nodePort"].as_i64().filter(|n| *n != 0)
}

fn health_check_node_port(service: &Value) -> Option<i64> {
    service["spec"]["healthCheckNodePort"].as_i64().filter(|n| *n != 0)
}

/// Copies allocated values from the old Service if an update leaves them out.
fn patch_allocated_values(old: &Value, service: &mut Value) {
    let have_health_checks = resources::needs_health_check(old) && resources::needs_health_check(service);
    if let Some(port) = health_check_node_port(old)
        .filter(|_| have_health_checks && health_check_node_port(service).is_none())
    {
        service["spec"]["healthCheckNodePort"] = port.into();
    }
    if !is_external_name(old) && !is_external_name(service) {
        let spec = object::map_field_mut(object::ensure_map(service), "spec");
        for field in ["clusterIP", "clusterIPs"] {
            if is_unset(spec.get(field)) {
                old["spec"].get(field).map(|value| spec.insert(field.into(), value.clone()));
            }
        }
    }
    if !needs_node_ports(old) || !needs_node_ports(service) {
        return;
    }
    let mut used_ports = &service_node_ports(old) & &service_node_ports(service);
    let ports = service.pointer_mut("/spec/ports").and_then(Value::as_array_mut);
    for port in ports.into_iter().flatten().filter(|port| port.is_object() && node_port(port).is_none()) {
        let has_same_name = |old_port: &&Value| str_at(old_port, "/name") == str_at(port, "/name");
        let old_number = array_at(old, "/spec/ports").iter().find(has_same_name).and_then(node_port);
        if let Some(old_number) = old_number.filter(|number| used_ports.insert(*number)) {
            port["nodePort"] = old_number.into();
        }
    }
}

fn service_node_ports(service: &Value) -> BTreeSet<i64> {
    array_at(service, "/spec/ports").iter().filter_map(node_port).collect()
}

/// Removes fields that the new type of a Service does not use, unless the update changes them too: then they
/// are a mistake, which validation reports.
fn drop_type_dependent_fields(old: &Value, service: &mut Value) {
    let mut unused_fields: Vec<&[&str]> = Vec::new();
    if is_external_name(service) && !is_external_name(old) {
        unused_fields.extend([&["clusterIP", "clusterIPs"][..], &["ipFamilies"], &["ipFamilyPolicy"]]);
    }
    if is_external_name(old) && !is_external_name(service) {
        unused_fields.push(&["externalName"]);
    }
    if is_load_balancer(old) && !is_load_balancer(service) {
        unused_fields.extend([&["allocateLoadBalancerNodePorts"][..], &["loadBalancerClass"]]);
    }
    if resources::is_externally_accessible(old) && !resources::is_externally_accessible(service) {
        unused_fields.push(&["externalTrafficPolicy"]);
    }
    if resources::needs_health_check(old) && !resources::needs_health_check(service) {
        unused_fields.push(&["healthCheckNodePort"]);
    }
    let drops_node_ports = may_have_node_ports(old)
        && !may_have_node_ports(service)
        && service_node_ports(service).is_subset(&service_node_ports(old));
    let clears_load_balancer_status =
        is_load_balancer(old) && !is_load_balancer(service) && service["status"]["loadBalancer"].is_object();
    let spec = object::map_field_mut(object::ensure_map(service), "spec");
    for fields in unused_fields {
        if fields.iter().all(|field| spec.get(*field) == old["spec"].get(*field)) {
            fields.iter().for_each(|field| drop(spec.remove(*field)));
        }
    }
    if drops_node_ports {
        let ports = spec.get_mut("ports").and_then(Value::as_array_mut).into_iter().flatten();
        ports.filter_map(Value::as_object_mut).for_each(|port| drop(port.remove("nodePort")));
    }
    if clears_load_balancer_status {
        service["status"]["loadBalancer"] = json!({});
    }
}

fn is_unset(value: Option<&Value>) -> bool {
    value.is_none_or(|v| v.is_null() || v == "" || *v == json!([]))
}

/// Chooses and checks the node ports of one Service.
struct NodePortAllocator<'a> {
    service: &'a Value,
    /// The keys (in the store) of the cluster IPs and node ports that the Service already holds.
    held_keys: &'a BTreeSet<String>,
    port_range: RangeInclusive<u16>,
    allocated_ports: BTreeSet<String>,
}

impl NodePortAllocator<'_> {
    /// Allocates the requested port, or any free port if there is none. `field` is named in errors.
    fn allocate(&mut self, requested: Option<i64>, field: &str) -> Result<i64> {
        let error_message = match requested {
            Some(number) if self.held_keys.contains(&format!("{NODE_PORT_PREFIX}{number}")) => None,
            Some(number) if !u16::try_from(number).is_ok_and(|n| self.port_range.contains(&n)) => {
                Some(format!(
                    "provided port is not in the valid range. The range of valid ports is {}-{}",
                    self.port_range.start(),
                    self.port_range.end()
                ))
            }
            Some(number) if self.allocated_ports.contains(&number.to_string()) => {
                Some("provided port is already allocated".to_owned())
            }
            _ => None,
        };
        if let (Some(number), Some(error_message)) = (requested, error_message) {
            let message = format!("Invalid value: {number}: {error_message}");
            let cause = StatusCause { reason: "FieldValueInvalid", message, field: field.to_owned() };
            return Err(invalid_service(self.service, &[cause]));
        }
        let choose_free_port = || {
            let free_ports: Vec<u16> =
                self.port_range.clone().filter(|n| !self.allocated_ports.contains(&n.to_string())).collect();
            // As upstream does, this keeps the lowest ports for services that name their port, until no other is free.
            let static_port_count = (self.port_range.len() / 32).clamp(16, 128);
            let is_static = |port: &u16| usize::from(port - self.port_range.start()) < static_port_count;
            let (static_ports, dynamic_ports) = free_ports.split_at(free_ports.partition_point(is_static));
            let random = &mut rand::rng();
            dynamic_ports.choose(random).or_else(|| static_ports.choose(random)).copied().map(i64::from)
        };
        let number = requested
            .or_else(choose_free_port)
            .ok_or_else(|| Status::internal_error("failed to allocate a nodePort: range is full"))?;
        self.allocated_ports.insert(number.to_string());
        Ok(number)
    }
}

fn invalid_service(service: &Value, causes: &[StatusCause]) -> Status {
    Status::invalid_for_kind("", "Service", object::object_name(service), causes)
}
