//! Tells the election which floating addresses exist and how well this node can serve them.
//!
//! What the node has learnt from the API is saved in the run directory, so the next agent continues without the API.

mod holder_faults;
mod suitability;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api_client::watch::ListWatch;
use api_client::{ApiClient, ResourceApi, WatchProgress};
use cluster::member_roster::MemberRoster;
use cluster::raft_status::RaftStatus;
use futures::StreamExt;
use k8s_openapi::api::core::v1::Namespace;
use problem_kinds::{FaultImpact, FaultRegistry, NodeFault, ProblemKind};
use resources::rules::floating_addresses::{
    FloatingAddressSettings, LoadBalancerAddresses, SETTINGS_NAMESPACE,
};
use serde::{Deserialize, Serialize};
use store::start_prioritized_runtime;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::{AddressError, AddressPlan, AddressStatuses, ElectionConfig, Suitability};
pub use suitability::NodeDeparture;
use suitability::{SuitabilityInputs, follow_node_health};

/// A handover takes less than a second. After this time, no other node can take the address.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);
const ELECTION_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The state of the floating addresses on this node. It is cheap to clone.
#[derive(Clone)]
pub struct FloatingAddresses {
    node_address: IpAddr,
    /// `None` until the API has answered.
    pub settings: watch::Sender<Option<FloatingAddressSettings>>,
    /// The service proxy sets it.
    pub load_balancers: watch::Sender<Option<LoadBalancerAddresses>>,
    pub statuses: watch::Sender<AddressStatuses>,
    inputs: watch::Sender<SuitabilityInputs>,
    plan: watch::Sender<AddressPlan>,
    departure: watch::Sender<Option<NodeDeparture>>,
}

impl FloatingAddresses {
    pub fn new(node_address: IpAddr) -> Self {
        Self {
            node_address,
            settings: watch::Sender::default(),
            load_balancers: watch::Sender::default(),
            statuses: watch::Sender::default(),
            inputs: watch::Sender::default(),
            plan: watch::Sender::default(),
            departure: watch::Sender::default(),
        }
    }

    /// The cluster address, if a node in this node's network holds it.
    pub fn reachable_cluster_address(&self) -> Option<IpAddr> {
        let address = self.inputs.borrow().cluster_address?;
        self.statuses.borrow().get(&address)?.holder.map(|_| address)
    }

    /// Lets other nodes take the addresses that this node will no longer serve, and waits until they have.
    pub async fn hand_over(&self, departure: NodeDeparture) {
        let departure = departure.max(self.departure.borrow().unwrap_or(departure));
        self.departure.send_replace(Some(departure));
        if self.plan.borrow().members.len() <= 1 && departure != NodeDeparture::LeftCluster {
            return;
        }
        let mut addresses = self.held_addresses();
        let plan = self.inputs.borrow().plan_addresses(Some(departure), true);
        addresses.retain(|address| {
            plan.get(address).is_none_or(|planned| planned.suitability == Suitability::Unavailable)
        });
        let has_moved = |statuses: &AddressStatuses, address| {
            statuses
                .get(address)
                .is_none_or(|status| status.holder.is_some_and(|node| node != self.node_address))
        };
        let mut statuses = self.statuses.subscribe();
        let all_moved =
            statuses.wait_for(|statuses| addresses.iter().all(|address| has_moved(statuses, address)));
        if timeout(HANDOVER_TIMEOUT, all_moved).await.is_err() {
            tracing::warn!(?addresses, "cannot hand over floating addresses, no other node takes them");
        }
    }

    /// Lets this node hold addresses again, because it stays in the cluster.
    pub fn cancel_handover(&self) {
        self.departure.send_replace(None);
    }

    fn held_addresses(&self) -> BTreeSet<IpAddr> {
        let statuses = self.statuses.borrow();
        let held = statuses.iter().filter(|(_, status)| status.holder == Some(self.node_address));
        held.map(|(address, _)| *address).collect()
    }
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct SavedAddressState {
    cluster_id: String,
    inputs: SuitabilityInputs,
    held: BTreeSet<IpAddr>,
}

/// Runs the floating addresses of this node.
pub struct FloatingAddressTask {
    pub addresses: FloatingAddresses,
    pub cluster_id: String,
    pub node_name: String,
    /// Only nodes that may vote get a certificate for the cluster address.
    pub may_vote: bool,
    pub state_file: PathBuf,
    /// The watch of the settings reports to this progress.
    pub settings_progress: WatchProgress,
    pub client: ApiClient,
    pub roster: MemberRoster,
    pub raft_status: watch::Receiver<RaftStatus>,
    pub faults: FaultRegistry,
    /// Makes the node ask the leader whether it needs a new certificate.
    pub key_sync_request: Arc<Notify>,
    pub shutdown: CancellationToken,
}

impl FloatingAddressTask {
    pub async fn run(self) {
        let path = self.state_file.clone();
        let bytes = sys::run_blocking(move || std::fs::read(path)).await.unwrap_or_default();
        let saved = serde_json::from_slice::<SavedAddressState>(&bytes).ok();
        let saved = saved.filter(|saved| saved.cluster_id == self.cluster_id).unwrap_or_default();
        self.addresses.inputs.send_replace(saved.inputs);
        tokio::join!(self.follow_settings(), self.publish_plans(), self.compete_when_needed(saved.held));
    }

    async fn follow_settings(&self) {
        let client = self.client.with_progress(&self.settings_progress);
        let namespaces = ListWatch::new(ResourceApi::<Namespace>::all(client))
            .with_field_selector(&format!("metadata.name={SETTINGS_NAMESPACE}"));
        let mut namespaces = std::pin::pin!(namespaces.applied_objects());
        let mut load_balancers = self.addresses.load_balancers.subscribe();
        loop {
            tokio::select! {
                Some(namespace) = namespaces.next() => {
                    let settings = FloatingAddressSettings::from_namespace(&namespace);
                    if settings.cluster_address != self.addresses.inputs.borrow().cluster_address {
                        self.key_sync_request.notify_one();
                    }
                    self.addresses.settings.send_replace(Some(settings));
                }
                _ = load_balancers.changed() => {}
            }
            if let Some(settings) = &*self.addresses.settings.borrow() {
                let load_balancers = load_balancers.borrow_and_update();
                self.addresses
                    .inputs
                    .send_if_modified(|inputs| inputs.update_addresses(settings, load_balancers.as_ref()));
            }
        }
    }

    async fn publish_plans(&self) {
        let (mut inputs, mut departure) =
            (self.addresses.inputs.subscribe(), self.addresses.departure.subscribe());
        let mut members = self.roster.subscribe();
        loop {
            let plan = AddressPlan {
                members: members
                    .borrow_and_update()
                    .iter()
                    .flat_map(|member| member.addresses.clone())
                    .collect(),
                addresses: inputs
                    .borrow_and_update()
                    .plan_addresses(*departure.borrow_and_update(), self.may_vote),
            };
            self.addresses.plan.send_replace(plan);
            tokio::select! {
                _ = inputs.changed() => {}
                _ = departure.changed() => {}
                Ok(()) = members.changed() => {}
            }
        }
    }

    /// A cluster without floating addresses needs neither the thread of the election nor the watch of the Node.
    async fn compete_when_needed(&self, formerly_held: BTreeSet<IpAddr>) {
        let _ = self.addresses.plan.subscribe().wait_for(|plan| !plan.addresses.is_empty()).await;
        let health = follow_node_health(
            &self.client,
            &self.node_name,
            self.raft_status.clone(),
            &self.addresses.inputs,
        );
        tokio::join!(
            health,
            self.save_state(),
            self.report_problems(),
            self.keep_election_running(formerly_held)
        );
    }

    async fn keep_election_running(&self, mut formerly_held: BTreeSet<IpAddr>) {
        loop {
            let config = ElectionConfig {
                cluster_id: self.cluster_id.clone(),
                node_address: self.addresses.node_address,
                formerly_held: formerly_held.clone(),
                plan: self.addresses.plan.subscribe(),
                statuses: self.addresses.statuses.clone(),
            };
            let error = self.run_election(config).await;
            // The shutdown ends the thread of the election, which is not a fault.
            if self.shutdown.is_cancelled() {
                return;
            }
            if let Some(AddressError::NotEthernet(address)) = error.downcast_ref() {
                tracing::info!(%address, "leaving floating addresses to other nodes, this one is on a VPN");
                return;
            }
            let held = self.addresses.held_addresses();
            if !self.addresses.statuses.send_replace(AddressStatuses::new()).is_empty() {
                formerly_held = held;
            }
            let message = format!("this node cannot hold floating addresses ({error:#})");
            self.faults.record(NodeFault::with_log_remedy(
                ProblemKind::FloatingAddresses,
                FaultImpact::Warning,
                message,
            ));
            sleep(ELECTION_RETRY_DELAY).await;
            if self.addresses.plan.borrow().addresses.is_empty() {
                self.faults.clear(ProblemKind::FloatingAddresses);
                let _ = self.addresses.plan.subscribe().wait_for(|plan| !plan.addresses.is_empty()).await;
            }
        }
    }

    /// On a busy node, a holder must still release its addresses in time, and answer ARP requests.
    async fn run_election(&self, config: ElectionConfig) -> anyhow::Error {
        let stop_thread = self.shutdown.child_token();
        let _stop_guard = stop_thread.clone().drop_guard();
        let runtime = match start_prioritized_runtime("addresses", stop_thread) {
            Ok(runtime) => runtime,
            Err(error) => return error.into(),
        };
        match runtime.spawn(crate::run_address_election(config)).await {
            Ok(Err(error)) => error.into(),
            Err(error) => error.into(),
        }
    }

    /// Saves the state for the next agent after each change.
    async fn save_state(&self) {
        let (mut statuses, mut inputs) =
            (self.addresses.statuses.subscribe(), self.addresses.inputs.subscribe());
        loop {
            tokio::select! {
                _ = statuses.changed() => {}
                _ = inputs.changed() => {}
            }
            let (cluster_id, held) = (self.cluster_id.clone(), self.addresses.held_addresses());
            let state = SavedAddressState { cluster_id, inputs: inputs.borrow_and_update().clone(), held };
            let path = self.state_file.clone();
            let save = move || sys::write_atomic_unsynced(&path, &serde_json::to_vec(&state)?);
            if let Err(error) = sys::run_blocking(save).await {
                tracing::warn!(%error, "cannot save floating addresses for the next agent");
            }
        }
    }
}
