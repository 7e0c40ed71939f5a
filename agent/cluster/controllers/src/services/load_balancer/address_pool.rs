//! Gives each load balancer an address of the cluster's pool, if there is one. The nodes announce these addresses.
//!
//! Each reconcile computes the addresses of all services, so two that run before the cache has seen the other's write
//! do not choose the same address.

use std::collections::BTreeMap;
use std::net::IpAddr;

use api_client::ApiEvent;
use k8s_openapi::api::core::v1::{LoadBalancerIngress, LoadBalancerStatus, Service, ServiceStatus};
use kube_core::ResourceExt;
use resources::rules::floating_addresses::AddressPool;

use super::conditions::{ServiceCondition, find_condition, replace_condition};
use super::{
    COMPONENT, NODE_ADDRESS_IP_MODE, PORTS_ERROR_CONDITION, address_settings, creation_order,
    is_address_of_nodes, is_policy_local, load_balancer_ingress, requested_address, service_ports,
    uses_default_load_balancer,
};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::ApiWrite;
use crate::services::endpoints;

/// True while the service has an address of the pool. It tells this address from that of another load balancer after
/// the pool has changed.
const POOL_ADDRESS_CONDITION: &str = "bramble.io/PoolAddress";
const ADDRESS_UNAVAILABLE: &str = "AddressUnavailable";
/// Services with the same value and different ports can have the same address.
const SHARING_ANNOTATIONS: [&str; 2] = ["metallb.io/allow-shared-ip", "metallb.universe.tf/allow-shared-ip"];
const POOL_NAME_ANNOTATIONS: [&str; 2] = ["metallb.io/address-pool", "metallb.universe.tf/address-pool"];

#[derive(Clone, Debug, PartialEq, Eq)]
enum PoolAssignment {
    Assigned(IpAddr),
    /// The service gets the addresses of the nodes.
    PoolExhausted,
    /// The requested address is not available, for this reason. The service gets none.
    Refused(String),
}

fn has_pool_address(service: &Service) -> bool {
    find_condition(service, POOL_ADDRESS_CONDITION).is_some_and(|condition| condition.status == "True")
}

/// Returns why the service does not get the address that it asks for.
pub(super) fn find_pool_refusal(service: &Service) -> Option<&str> {
    let condition = find_condition(service, POOL_ADDRESS_CONDITION)?;
    (condition.reason == ADDRESS_UNAVAILABLE).then_some(condition.message.as_str())
}

/// Returns `None` if the service has no address of the pool, and its status says so.
pub(super) fn reconcile_pool_address(service: &Service, cx: &ReconcileContext<'_>) -> Option<Vec<ApiWrite>> {
    let pool = address_settings(cx).pool.filter(|_| cx.config.load_balancer);
    let assignment = pool.and_then(|pool| assign_addresses(&pool, cx).remove(&service_name(service)));
    let old_status = service.status.clone().unwrap_or_default();
    let condition = assignment.as_ref().map(|assignment| describe_assignment(service, assignment));
    let warning = condition.clone().filter(|condition| {
        !condition.is_true
            && find_condition(service, POOL_ADDRESS_CONDITION)
                .is_none_or(|old| old.message != condition.message)
    });
    let mut status = ServiceStatus {
        conditions: replace_condition(
            old_status.conditions.as_deref(),
            POOL_ADDRESS_CONDITION,
            condition,
            cx,
        ),
        ..old_status.clone()
    };
    match assignment {
        Some(PoolAssignment::Assigned(address)) => {
            let ingress = LoadBalancerIngress {
                ip: Some(address.to_string()),
                ip_mode: Some("VIP".to_owned()),
                ..LoadBalancerIngress::default()
            };
            status.load_balancer = Some(LoadBalancerStatus { ingress: Some(vec![ingress]) });
            status.conditions =
                replace_condition(status.conditions.as_deref(), PORTS_ERROR_CONDITION, None, cx);
        }
        Some(PoolAssignment::Refused(_)) if warning.is_some() => {
            status.load_balancer = Some(LoadBalancerStatus::default())
        }
        _ if has_pool_address(service) => status.load_balancer = Some(LoadBalancerStatus::default()),
        _ => {}
    }
    let is_same = status.load_balancer == old_status.load_balancer
        && status.conditions.as_deref().unwrap_or_default()
            == old_status.conditions.as_deref().unwrap_or_default();
    if is_same || service.metadata.deletion_timestamp.is_some() {
        return has_pool_address(service).then(Vec::new);
    }
    let event = warning.map(|condition| {
        ApiWrite::RecordEvent(ApiEvent::warning(COMPONENT, service, condition.reason, condition.message))
    });
    let update = ApiWrite::update_status(Service { status: Some(status), ..service.clone() });
    Some([update].into_iter().chain(event).collect())
}

fn describe_assignment(service: &Service, assignment: &PoolAssignment) -> ServiceCondition {
    let (reason, mut message) = match assignment {
        PoolAssignment::Assigned(address) => ("Assigned", format!("the service has the address {address} of the pool")),
        PoolAssignment::PoolExhausted => (
            "PoolExhausted",
            "all addresses of the pool are in use, so the service gets those of the nodes: kube-config address-pool \
             can add more"
                .to_owned(),
        ),
        PoolAssignment::Refused(message) => (ADDRESS_UNAVAILABLE, message.clone()),
    };
    if let Some(name) = POOL_NAME_ANNOTATIONS.iter().find(|name| service.annotations().contains_key(**name)) {
        message = format!("{message}; {name} has no effect, because the cluster has only one pool");
    }
    let is_assigned = matches!(assignment, PoolAssignment::Assigned(_));
    if is_assigned && endpoints::ip_families(service).len() > 1 {
        message = format!("{message}; it has no external IPv6 address, because the pool has none");
    }
    ServiceCondition { is_true: is_assigned, reason, message }
}

fn service_name(service: &Service) -> String {
    format!("{}/{}", service.namespace().unwrap_or_default(), service.name_any())
}

fn current_address(service: &Service, pool: &AddressPool) -> Option<IpAddr> {
    let mut addresses =
        load_balancer_ingress(service).iter().filter_map(|ingress| ingress.ip.as_ref()?.parse().ok());
    addresses.find(|address| pool.contains(*address))
}

/// Services that ask for the addresses of nodes, or that another load balancer serves, do not use the pool.
fn uses_pool(service: &Service, pool: &AddressPool, cx: &ReconcileContext<'_>) -> bool {
    let has_only_node_addresses = load_balancer_ingress(service)
        .iter()
        .all(|ingress| ingress.ip_mode.as_deref() == Some(NODE_ADDRESS_IP_MODE));
    uses_default_load_balancer(service)
        && endpoints::ip_families(service).contains(&"IPv4")
        && (has_only_node_addresses || has_pool_address(service) || current_address(service, pool).is_some())
        && !requested_address(service).is_some_and(|address| is_address_of_nodes(address, cx))
}

fn can_share_address(service: &Service, other: &Service) -> bool {
    let sharing_key = |service: &Service| {
        SHARING_ANNOTATIONS
            .iter()
            .find_map(|name| service.annotations().get(*name).cloned())
            .filter(|key| !key.is_empty())
    };
    // One node holds a shared address, so two services with the policy `Local` have to select the same pods.
    let selector = |service: &Service| {
        (service.namespace(), service.spec.as_ref().and_then(|spec| spec.selector.clone()))
    };
    let has_same_nodes =
        !(is_policy_local(service) && is_policy_local(other)) || selector(service) == selector(other);
    sharing_key(service).is_some_and(|key| Some(key) == sharing_key(other))
        && has_same_nodes
        && !service_ports(service).any(|port| service_ports(other).any(|other_port| other_port == port))
}

/// The services that have each address.
#[derive(Default)]
struct AddressUsers<'a>(BTreeMap<IpAddr, Vec<&'a Service>>);

impl<'a> AddressUsers<'a> {
    fn find_conflict(&self, address: IpAddr, service: &Service) -> Option<&'a Service> {
        self.0.get(&address)?.iter().copied().find(|user| !can_share_address(service, user))
    }

    fn assign(&mut self, address: IpAddr, service: &'a Service) -> PoolAssignment {
        self.0.entry(address).or_default().push(service);
        PoolAssignment::Assigned(address)
    }

    fn assign_requested(&mut self, text: &str, service: &'a Service, pool: &AddressPool) -> PoolAssignment {
        let Some(address) = text.parse().ok().filter(|address| pool.contains(*address)) else {
            return PoolAssignment::Refused(format!(
                "the requested address {text:?} is not in the pool {pool}"
            ));
        };
        match self.find_conflict(address, service) {
            Some(user) => PoolAssignment::Refused(format!(
                "the requested address {address} belongs to the service {}: to share it, give both the same value of {} \
                 and different ports, and the same selector if both have the traffic policy Local",
                service_name(user),
                SHARING_ANNOTATIONS[0]
            )),
            None => self.assign(address, service),
        }
    }

    /// Prefers an address that the service can share.
    fn assign_any(&mut self, service: &'a Service, pool: &AddressPool) -> PoolAssignment {
        let mut addresses = self.0.keys().copied().chain(pool.addresses());
        let address = addresses.find(|address| self.find_conflict(*address, service).is_none());
        address.map_or(PoolAssignment::PoolExhausted, |address| self.assign(address, service))
    }
}

/// Services first keep their addresses, then get those they ask for, then any. The older service comes first each time.
fn assign_addresses(pool: &AddressPool, cx: &ReconcileContext<'_>) -> BTreeMap<String, PoolAssignment> {
    let (mut services, others): (Vec<&Service>, Vec<&Service>) =
        cx.cluster.services.all().partition(|service| uses_pool(service, pool, cx));
    services.sort_by_key(|service| creation_order(service));
    let (mut users, mut assignments) = (AddressUsers::default(), BTreeMap::new());
    for service in others {
        if let Some(address) = current_address(service, pool) {
            users.assign(address, service);
        }
    }
    services.retain(|service| {
        let kept_address = current_address(service, pool).filter(|address| {
            requested_address(service).is_none_or(|text| text.parse() == Ok(*address))
                && users.find_conflict(*address, service).is_none()
        });
        assignments
            .extend(kept_address.map(|address| (service_name(service), users.assign(address, service))));
        kept_address.is_none()
    });
    services.sort_by_key(|service| requested_address(service).is_none());
    for service in services {
        let assignment = match requested_address(service) {
            Some(text) => users.assign_requested(text, service, pool),
            None => users.assign_any(service, pool),
        };
        assignments.insert(service_name(service), assignment);
    }
    assignments
}
