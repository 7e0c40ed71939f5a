//! What decides how well this node can serve each floating address.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use api_client::node::{EXCLUDE_NODE_LABEL, is_node_ready};
use api_client::watch::{ListWatch, ObjectStore};
use api_client::{ApiClient, ResourceApi};
use cluster::raft_status::RaftStatus;
use futures::StreamExt;
use k8s_openapi::api::core::v1::Node;
use kube_core::ResourceExt;
use resources::rules::floating_addresses::{FloatingAddressSettings, LoadBalancerAddresses};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::{AddressKind, PlannedAddress, Suitability};

/// A node counts as healthy for this time after it has lost its leader or is no longer Ready. A move of an address ends
/// all its connections, so an election or a restart of the agent must not cause one.
const HEALTH_GRACE: Duration = Duration::from_secs(5);

/// Why a node gives up addresses. Each value includes the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeDeparture {
    /// The API stops, while the forwarder continues to serve load balancers.
    AgentStops,
    PodsStop,
    /// The node drops its addresses even if no other node takes them.
    LeftCluster,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct SuitabilityInputs {
    pub(super) cluster_address: Option<IpAddr>,
    /// Only the cluster address and those in the pool.
    load_balancers: LoadBalancerAddresses,
    is_healthy: bool,
    is_excluded: bool,
}

impl SuitabilityInputs {
    /// `load_balancers` is `None` until the service proxy has listed the Services. Returns whether anything changed.
    pub(super) fn update_addresses(
        &mut self,
        settings: &FloatingAddressSettings,
        load_balancers: Option<&LoadBalancerAddresses>,
    ) -> bool {
        let mut load_balancers = load_balancers.unwrap_or(&self.load_balancers).clone();
        load_balancers.retain(|address, _| {
            settings.cluster_address == Some(*address)
                || settings.pool.as_ref().is_some_and(|pool| pool.contains(*address))
        });
        let inputs = Self { cluster_address: settings.cluster_address, load_balancers, ..*self };
        std::mem::replace(self, inputs) != *self
    }

    pub(super) fn plan_addresses(
        &self,
        departure: Option<NodeDeparture>,
        has_certificate: bool,
    ) -> BTreeMap<IpAddr, PlannedAddress> {
        if departure == Some(NodeDeparture::LeftCluster) {
            return BTreeMap::new();
        }
        let plan = |kind, ending_departure, limit: Suitability| {
            let suitability = if self.is_excluded || departure >= Some(ending_departure) {
                Suitability::Unavailable
            } else {
                limit.min(if self.is_healthy { Suitability::Healthy } else { Suitability::Degraded })
            };
            PlannedAddress { kind, suitability }
        };
        let addresses = self.load_balancers.keys().copied().chain(self.cluster_address);
        let plan_address = |address| {
            let has_endpoints = self.load_balancers.get(&address) != Some(&false);
            let limit = if has_endpoints { Suitability::Healthy } else { Suitability::WithoutEndpoint };
            if self.cluster_address != Some(address) {
                return plan(AddressKind::LoadBalancer, NodeDeparture::PodsStop, limit);
            }
            let limit = if has_certificate { limit } else { limit.min(Suitability::WithoutCertificate) };
            plan(AddressKind::Cluster, NodeDeparture::AgentStops, limit)
        };
        addresses.map(|address| (address, plan_address(address))).collect()
    }
}

/// Records whether this node is Ready and has a leader, and whether it is excluded from load balancers.
pub(super) async fn follow_node_health(
    client: &ApiClient,
    node_name: &str,
    mut raft_status: watch::Receiver<RaftStatus>,
    inputs: &watch::Sender<SuitabilityInputs>,
) {
    let nodes = ListWatch::new(ResourceApi::<Node>::all(client.clone()))
        .with_field_selector(&format!("metadata.name={node_name}"));
    let own_node = ObjectStore::default();
    let mut changes = std::pin::pin!(nodes.store_in(&own_node));
    let (mut is_ready, mut grace_end) = (false, None);
    loop {
        let is_working = is_ready && raft_status.borrow_and_update().leader.is_some();
        grace_end = (!is_working).then(|| grace_end.unwrap_or_else(|| Instant::now() + HEALTH_GRACE));
        let remaining_grace = grace_end.filter(|end| *end > Instant::now());
        if remaining_grace.is_none() {
            inputs.send_if_modified(|inputs| {
                std::mem::replace(&mut inputs.is_healthy, is_working) != is_working
            });
        }
        tokio::select! {
            Some(()) = changes.next() => {
                // A node whose Node object was deleted is not Ready.
                let node = own_node.state().pop();
                is_ready = node.as_deref().is_some_and(is_node_ready);
                if let Some(is_excluded) = node.map(|node| node.labels().contains_key(EXCLUDE_NODE_LABEL)) {
                    inputs.send_if_modified(|inputs| std::mem::replace(&mut inputs.is_excluded, is_excluded) != is_excluded);
                }
            }
            Ok(()) = raft_status.changed() => {}
            () = sleep_until(remaining_grace.unwrap_or_else(Instant::now)), if remaining_grace.is_some() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suitability_follows_health_endpoints_and_departure() {
        use Suitability::{Degraded, Healthy, Unavailable, WithoutCertificate, WithoutEndpoint};
        let address = |number| IpAddr::from([192, 168, 1, number]);
        let settings = FloatingAddressSettings {
            cluster_address: Some(address(1)),
            pool: "192.168.1.2/31".parse().ok(),
        };
        let mut inputs = SuitabilityInputs { is_healthy: true, ..SuitabilityInputs::default() };
        let load_balancers = [(address(2), true), (address(3), false), (address(4), true)].into();
        assert!(inputs.update_addresses(&settings, Some(&load_balancers)));
        assert!(
            !inputs.update_addresses(&settings, None),
            "saved addresses remain until the Services are known"
        );
        let plan = |inputs: &SuitabilityInputs, departure, has_certificate| {
            inputs
                .plan_addresses(departure, has_certificate)
                .values()
                .map(|planned| planned.suitability)
                .collect::<Vec<_>>()
        };
        assert_eq!(plan(&inputs, None, true), [Healthy, Healthy, WithoutEndpoint]);
        assert_eq!(plan(&inputs, None, false), [WithoutCertificate, Healthy, WithoutEndpoint]);
        assert_eq!(
            plan(&inputs, Some(NodeDeparture::AgentStops), true),
            [Unavailable, Healthy, WithoutEndpoint]
        );
        assert_eq!(plan(&inputs, Some(NodeDeparture::PodsStop), true), [Unavailable; 3]);
        assert_eq!(plan(&inputs, Some(NodeDeparture::LeftCluster), true), []);
        inputs.is_healthy = false;
        assert_eq!(plan(&inputs, None, true), [Degraded, Degraded, WithoutEndpoint]);
        inputs.update_addresses(&settings, Some(&[(address(1), false)].into()));
        assert_eq!(
            plan(&inputs, None, true),
            [WithoutEndpoint],
            "a service has asked for the cluster address"
        );
        inputs.update_addresses(&settings, Some(&load_balancers));
        inputs.is_excluded = true;
        assert_eq!(plan(&inputs, None, true), [Unavailable; 3]);
    }
}
