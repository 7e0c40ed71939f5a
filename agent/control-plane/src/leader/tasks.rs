//! The tasks that run only on the Raft leader: controllers, scheduler, certificate signer and the selection
//! of voters.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api_client::node::MASTER_CONFIG_MAP;
use certificate_rules::SiteSnapshot;
use cluster::member_roster::{MEMBER_KEY_PREFIX, MemberRoster};
use cluster::members::{MembershipChange, RaftMembership, VoterCandidate, plan_membership_change};
use futures::FutureExt;
use problem_kinds::FaultRegistry;
use store::{Kv, KvWrite, Precondition, RaftMembershipChange, Store, StoreStatus, Txn, run_while_leading};
use sys::task_span;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::health::node_health::NodeHealth;
use crate::keys::cluster_keys::{ClusterKeys, SETTINGS_NAMESPACE_KEY};
use crate::keys::maintenance::maintain_cluster_keys;
use crate::leader::added_ipv6_ranges::store_ipv6_ranges;
use crate::leader::addon_updates::keep_addons_updated;
use crate::leader::renumbering::keep_objects_in_wanted_ranges;
use crate::options::ControlPlaneOptions;
use crate::peers::node_client;
use crate::settings::ControlPlaneSettings;
use crate::state::lease_store::LeaseStore;

/// A learner has caught up if it lacks at most this many log entries.
const MAX_LOG_LAG_OF_VOTERS: u64 = 64;
/// How often the leader selects the voters. A selection reads all members, so it is too expensive for each
/// heartbeat.
const VOTER_SELECTION_INTERVAL: Duration = Duration::from_secs(1);
/// How often the leader checks whether system objects were deleted and have to be restored.
const SYSTEM_OBJECTS_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Prefix of the store's keys for Node objects.
const NODE_KEY_PREFIX: &str = "/registry/core/nodes/";
const SYSTEM_CONFIG_MAP_PREFIX: &str = "/registry/core/configmaps/kube-system/";
/// How long a member without a Node object may be unhealthy before it is removed. A node that has just joined
/// creates its Node object within seconds.
const REMOVE_STALE_MEMBER_AFTER: Duration = Duration::from_secs(120);
/// Pause after a failed operation.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Runs the leader's tasks. It is cheap to clone.
#[derive(Clone)]
pub struct LeaderTasks {
    pub api_server: apiserver::ApiServer,
    pub store: Store,
    /// Contains the Leases.
    pub lease_store: Arc<LeaseStore>,
    pub roster: MemberRoster,
    pub node_health: NodeHealth,
    pub settings: ControlPlaneSettings,
    /// The settings that all nodes share, such as address ranges.
    pub cluster_settings: cluster::join::ClusterNetworks,
    pub options: Arc<ControlPlaneOptions>,
    pub cluster_keys: ClusterKeys,
    /// The certificates of the cluster's CAs in PEM.
    pub ca_certificates: watch::Receiver<String>,
    pub faults: FaultRegistry,
    pub sites: watch::Sender<SiteSnapshot>,
}

impl LeaderTasks {
    /// Runs the tasks whenever this node leads and serves the API.
    pub async fn run(self, serves_api: watch::Receiver<bool>) {
        run_while_leading(self.store.status(), || self.lead(serves_api.clone())).await;
    }

    /// Returns if one of the tasks ends, because a cluster with only some of them misbehaves.
    async fn lead(&self, mut serves_api: watch::Receiver<bool>) {
        // At the start of a term, the value can still be that of the previous term.
        while serves_api.wait_for(|serves_api| *serves_api).await.is_ok() {
            let term = LeaderTerm { end: CancellationToken::new(), sites: &self.sites };
            let mut tasks = self.spawn_tasks(&term.end);
            tokio::select! {
                _ = tasks.join_next() => return,
                true = async { serves_api.wait_for(|serves_api| !*serves_api).await.is_ok() } => {}
            }
        }
        std::future::pending().await
    }

    fn spawn_tasks(&self, term_end: &CancellationToken) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        let member_names = self.roster.get().iter().map(|m| m.name.clone()).collect();
        let lease_store: Arc<dyn Kv> = self.lease_store.clone();
        spawn_task(&mut tasks, self.node_health.clone().follow_heartbeats(lease_store, member_names));
        spawn_task(&mut tasks, self.clone().manage_voters());
        spawn_task(&mut tasks, keep_objects_in_wanted_ranges(self.store.clone()));
        spawn_task(&mut tasks, maintain_cluster_keys(self.cluster_keys.clone(), self.node_health.clone()));
        spawn_task(&mut tasks, self.clone().maintain_registry_objects());
        let (this, cancel) = (self.clone(), term_end.clone());
        let mut ca_certificates = self.ca_certificates.clone();
        let mut volume_defaults = self.options.volume_defaults.clone();
        spawn_task(&mut tasks, async move {
            loop {
                ca_certificates.mark_unchanged();
                volume_defaults.mark_unchanged();
                while let Err(error) = store_ipv6_ranges(&this.cluster_keys.kv, &this.cluster_settings).await
                {
                    tracing::warn!(error = format_args!("{error:#}"), "cannot update cluster settings yet");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                while let Err(error) = this.api_server.bootstrap().await {
                    tracing::warn!(%error, "cannot create system objects yet");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                let cancel = cancel.child_token();
                let client = this.api_server.in_process_client(node_client::system_user());
                let has_registry = registry::is_registry_enabled(client.clone()).await.unwrap_or_default();
                tokio::select! {
                    () = this.run_controllers_and_scheduler(has_registry, cancel.clone()) => return,
                    () = this.restore_system_objects() => return,
                    // The controllers have to give pods the new CA's certificate.
                    Ok(()) = ca_certificates.changed() => cancel.cancel(),
                    Ok(()) = volume_defaults.changed() => cancel.cancel(),
                    // The registry takes its port from load balancers, and returns it.
                    () = registry::wait_for_registry_change(client, has_registry) => cancel.cancel(),
                }
            }
        });
        tasks
    }

    /// Starts again when the cluster address may have changed, because that address is a name of the registry.
    async fn maintain_registry_objects(self) {
        loop {
            let (revision, address) = (self.store.revision(), self.cluster_keys.cluster_address());
            let client = self.api_server.in_process_client(node_client::system_user());
            tokio::select! {
                () = registry::maintain_registry_objects(client, self.roster.subscribe(), address) => return,
                () = store::wait_for_change(&self.store, SETTINGS_NAMESPACE_KEY, revision) => {}
            }
        }
    }

    /// Creates the API's own objects again when they were deleted, for example by `kubectl delete service
    /// --all`.
    async fn restore_system_objects(&self) {
        loop {
            tokio::time::sleep(SYSTEM_OBJECTS_CHECK_INTERVAL).await;
            if let Err(error) = self.api_server.ensure_system_objects().await {
                tracing::debug!(%error, "cannot restore system objects yet");
            }
        }
    }

    async fn run_controllers_and_scheduler(&self, has_registry: bool, cancel: CancellationToken) {
        let client = self.api_server.in_process_client(node_client::system_user());
        let mut reserved_ports = controllers::ReservedPort::of_all_nodes(
            self.settings.api_port,
            self.settings.kubelet_port,
            self.settings.status_port,
        );
        if has_registry {
            reserved_ports.push(controllers::ReservedPort {
                port: registry::REGISTRY_PORT,
                holder: "the image registry",
            });
        }
        let roster = self.roster.clone();
        let config = controllers::ControllerManagerConfig {
            joined_without_vote: controllers::NodePredicate(Arc::new(move |name| {
                roster.joined_without_vote(name)
            })),
            only_api_controllers: !self.options.run_controllers,
            reserved_ports,
            volume_defaults: *self.options.volume_defaults.borrow(),
            load_balancer: self.settings.load_balancer,
            node_monitor_grace: self.settings.node_monitor_grace,
            pod_eviction_timeout: self.settings.pod_eviction_timeout,
            api_addresses: self.options.api_addresses.clone(),
            faults: self.faults.clone(),
            ca_pem: self.ca_certificates.borrow().clone(),
            cluster_cidrs: self.cluster_settings.cluster_cidrs(),
            ..controllers::ControllerManagerConfig::new(
                self.cluster_settings.cluster_cidr,
                self.settings.api_port,
            )
        };
        let scheduler_config = scheduler::SchedulerConfig::default();
        let (queue_metrics, scheduler_metrics) = (config.metrics.clone(), scheduler_config.metrics.clone());
        self.api_server.set_component_metrics(move |text| {
            queue_metrics.append_to(text);
            scheduler_metrics.append_to(text);
        });
        let signer =
            crate::keys::csr_signer::run_csr_signer(Arc::new(self.cluster_keys.kv.clone()), client.clone());
        let signer = run_unless(!self.options.run_controllers, signer);
        let addons = keep_addons_updated(client.clone(), self.settings.addons, self.cluster_keys.kv.clone());
        // Without nodes, no pods can run.
        let has_nodes = self.options.api_addresses.is_empty();
        let addons = run_unless(!has_nodes, addons);
        let ingress_controller = ingress::run_ingress_controller(
            client.clone(),
            self.settings.ingress_ports,
            self.faults.clone(),
            self.sites.clone(),
        );
        let ingress_controller = run_unless(!has_nodes, ingress_controller);
        let [controller_pods, scheduler_pods] = controllers::watch_pods(client.clone());
        let controllers = controllers::run(config, client.clone(), controller_pods, cancel.clone());
        let scheduler = scheduler::run(scheduler_config, client, scheduler_pods, cancel.clone());
        let scheduler = run_unless(!self.options.run_scheduler, scheduler);
        // None of these should ever end. If one does, all are restarted, because a cluster with only some of
        // them misbehaves.
        let (component, error) = tokio::select! {
            result = controllers => ("controllers", result.err().map(|e| e.to_string())),
            result = scheduler => ("scheduler", result.err().map(|e| e.to_string())),
            () = signer => ("signer", None),
            () = addons => ("add-ons", None),
            () = ingress_controller => ("ingress controller", None),
        };
        if cancel.is_cancelled() {
            return;
        }
        let error = error.as_ref().map(tracing::field::display);
        tracing::error!(component = %component, error, "component of the leader stopped unexpectedly");
    }

    /// Selects the voters regularly, after each change of the member list, and while a learner catches up.
    async fn manage_voters(self) {
        let mut status = self.store.status();
        let mut members = self.roster.subscribe();
        let mut master_watch = MasterWatch::default();
        loop {
            let membership = self.raft_membership(&status.borrow_and_update().clone());
            if let Some(change) = plan_membership_change(&membership) {
                let new_voters = match &change {
                    MembershipChange::SetVoters(voters) => Some(self.node_names(voters)),
                    MembershipChange::AddLearner(_) | MembershipChange::RemoveLearner(_) => None,
                };
                match self.store.change_membership(to_store_change(change, &membership)).await {
                    Ok(()) => {
                        if let Some(voters) = new_voters {
                            tracing::info!(%voters, "changed voters");
                        }
                    }
                    Err(error) => {
                        tracing::debug!(%error, "cannot change Raft membership yet");
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                }
                continue;
            }
            self.remove_stale_members().await;
            self.vacate_lost_master(&mut master_watch).await;
            // The single learner of an only voter stays a learner.
            let is_promoting =
                !membership.learners.is_empty() && membership.voters.len() + membership.learners.len() > 2;
            tokio::select! {
                changed = status.changed(), if is_promoting => if changed.is_err() { return },
                _ = members.changed() => {}
                () = tokio::time::sleep(VOTER_SELECTION_INTERVAL) => {}
            }
        }
    }

    /// Lets another node take the duties of a master that has left, or has been offline for as long as a voter may be.
    async fn vacate_lost_master(&self, watch: &mut MasterWatch) {
        let record = self.store.get(&format!("{SYSTEM_CONFIG_MAP_PREFIX}{MASTER_CONFIG_MAP}"));
        let Some(name) = record.and_then(|record| manifests::parse_master_name(&record.value)) else {
            return;
        };
        let may_be_master = self.roster.find_by_name(&name).is_some_and(|member| member.vote);
        let offline_time =
            watch.measure_offline_time(&name, self.node_health.may_be_alive(&name), Instant::now());
        if may_be_master && offline_time.is_none_or(|time| time < self.settings.voter_replacement_delay) {
            return;
        }
        *watch = MasterWatch::default();
        let client = self.api_server.in_process_client(node_client::system_user());
        match manifests::vacate_master(&client, &name).await {
            Ok(()) => tracing::info!(node = %name, "released duties of master"),
            Err(error) => tracing::debug!(node = %name, %error, "cannot release duties of master yet"),
        }
    }

    /// Removes members that are offline and whose Node object was deleted. Otherwise they would count when
    /// the number of voters is chosen.
    async fn remove_stale_members(&self) {
        let own_raft_id = self.store.status().borrow().id;
        for member in self.roster.get().iter().filter(|member| member.id != own_raft_id) {
            let is_offline = self
                .node_health
                .healthy_or_unhealthy_for(&member.name)
                .1
                .is_some_and(|duration| duration >= REMOVE_STALE_MEMBER_AFTER);
            let (key, node) =
                (format!("{MEMBER_KEY_PREFIX}{}", member.name), format!("{NODE_KEY_PREFIX}{}", member.name));
            let record = self.store.get(&key).filter(|_| is_offline && self.store.get(&node).is_none());
            let Some(record) = record else { continue };
            let writes = vec![
                KvWrite { key, precondition: Precondition::ModRevision(record.mod_revision), value: None },
                KvWrite { key: node, precondition: Precondition::Absent, value: None },
            ];
            match self.store.commit(Txn { writes }).await {
                Ok(_) => tracing::info!(node = %member.name, "removed offline node from cluster"),
                Err(error) => {
                    tracing::debug!(node = %member.name, %error, "cannot remove offline node from cluster yet")
                }
            }
        }
    }

    /// The names of these members, separated by commas.
    fn node_names(&self, raft_ids: &BTreeSet<u64>) -> String {
        let members = self.roster.get();
        let names = members.iter().filter(|member| raft_ids.contains(&member.id));
        names.map(|member| member.name.as_str()).collect::<Vec<_>>().join(",")
    }

    fn raft_membership(&self, status: &StoreStatus) -> RaftMembership {
        let is_caught_up = |id: u64| {
            let progress = status.progress.iter().find(|p| p.id == id);
            id == status.id
                || progress.is_some_and(|p| {
                    p.recent_active && p.matched + MAX_LOG_LAG_OF_VOTERS >= status.last_index
                })
        };
        let members = self.roster.get();
        let candidates = members.iter().map(|member| {
            let (healthy_for, unhealthy_for) = self.node_health.healthy_or_unhealthy_for(&member.name);
            // A member gets a vote only when it could also read the cluster's state as the leader.
            let may_start_voting = status.voters.contains(&member.id) || self.cluster_keys.can_lead(member);
            VoterCandidate {
                raft_id: member.id,
                may_vote: member.vote,
                healthy_for: healthy_for.filter(|_| may_start_voting),
                unhealthy_for,
                is_log_caught_up: is_caught_up(member.id),
            }
        });
        RaftMembership {
            leader_id: status.id,
            voters: status.voters.iter().copied().collect(),
            learners: status.learners.iter().copied().collect(),
            candidates: candidates.collect(),
            voter_replacement_delay: self.settings.voter_replacement_delay,
        }
    }
}

/// Since when a node has been both the master and offline. A node that returns takes the duties before its first heartbeat, so
/// the time of its last heartbeat would take them away again.
#[derive(Default)]
struct MasterWatch(Option<(String, Instant)>);

impl MasterWatch {
    fn measure_offline_time(&mut self, master: &str, is_alive: bool, now: Instant) -> Option<Duration> {
        let since = self.0.take().filter(|(name, _)| name == master).map_or(now, |(_, since)| since);
        self.0 = (!is_alive).then(|| (master.to_owned(), since));
        (!is_alive).then(|| now - since)
    }
}

/// Is dropped at the end of the term.
struct LeaderTerm<'a> {
    end: CancellationToken,
    sites: &'a watch::Sender<SiteSnapshot>,
}

impl Drop for LeaderTerm<'_> {
    fn drop(&mut self) {
        self.end.cancel();
        // The hosts can have other owners when this node leads again.
        self.sites.send_replace(SiteSnapshot::default());
    }
}

fn spawn_task(tasks: &mut JoinSet<()>, task: impl Future<Output = ()> + Send + 'static) {
    let span = task_span(&task);
    tasks.spawn(task.instrument(span).boxed());
}

/// Runs a future, or waits forever if it is disabled.
async fn run_unless<T>(is_disabled: bool, work: impl Future<Output = T>) -> T {
    if is_disabled {
        // An unread shared watch in the future would block its other readers.
        drop(work);
        return std::future::pending().await;
    }
    work.await
}

fn to_store_change(change: MembershipChange, membership: &RaftMembership) -> RaftMembershipChange {
    match change {
        MembershipChange::AddLearner(id) => RaftMembershipChange::AddLearner(id),
        MembershipChange::RemoveLearner(id) => RaftMembershipChange::Remove(vec![id]),
        MembershipChange::SetVoters(voters) => {
            let learners: BTreeSet<u64> = membership.learners.difference(&voters).copied().collect();
            RaftMembershipChange::Set {
                voters: voters.into_iter().collect(),
                learners: learners.into_iter().collect(),
            }
        }
    }
}
