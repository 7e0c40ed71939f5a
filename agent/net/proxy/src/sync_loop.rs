//! Watches the API objects and the addresses of the node, and updates the forwarder after each change.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api_client::{ApiClient, EventRecorder};
use forwarder::{BindFailure, ForwarderError, ForwarderSettings, ForwarderStatistics, RuleChanges};
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use ipnet::IpNet;
use tokio::sync::watch::{Receiver, Sender};
use tokio::task::{JoinSet, yield_now};
use tokio_util::sync::CancellationToken;

use crate::connect_redirect::ConnectRedirect;
use crate::dnat_sync::DnatSync;
use crate::forwarder_session::ForwarderSession;
use crate::frontends::service_table::ServiceTable;
use crate::reports::failure_reporter::{BindFailureReporter, MIN_RETRY_DELAY};
use crate::reports::service_report::{ServiceReport, build_report};
use crate::reports::target_ports::report_target_ports;
use crate::watched_objects::{ObjectChange, WatchedObjects, watch_objects};
use crate::{BindNamespace, Frontend, ProxyConfig, ProxyError};

/// The delay before another attempt to reach or start the forwarder.
const FORWARDER_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The number of changes after which other tasks of the agent have their turn.
const CHANGES_PER_TURN: usize = 16;

pub(crate) async fn run_sync_loop(
    mut config: ProxyConfig,
    client: ApiClient,
    shutdown: CancellationToken,
) -> Result<(), ProxyError> {
    let mut changes = watch_objects(&config, &client);
    let progress = client.progress().clone();
    let mut report_requests = config.metrics.receive_requests();
    let mut addresses = NodeAddresses::new(&config);
    let (events, event_writer) = EventRecorder::new(client);
    let mut tasks = JoinSet::new();
    tasks.spawn(event_writer);
    let local_targets = Sender::new(Vec::new());
    tasks.spawn(report_target_ports(local_targets.subscribe(), config.faults.clone()));
    let mut reporter = BindFailureReporter::new(events, &config.node_name, &config.faults);
    let mut sync = ServiceSync::new(&config);
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return Ok(()),
            change = changes.next() => match change {
                Some(change) => sync.apply_change(change),
                None => return Err(ProxyError::WatchEnded),
            },
            () = progress.wait_until_checkpoint_is_due() => {}
            () = addresses.wait_for_change() => {}
            () = wait_for_networks(&mut config.client_address_networks) => {}
            () = wait_for_networks(&mut config.unreachable_networks) => {}
            () = wait_for_networks(&mut config.home_network) => {}
            // No routes exist without external addresses, and a failed attempt already has a scheduled retry.
            () = wait_for_update(&mut config.route_removals) => sync.must_set_routes |= !sync.routed_frontends.is_empty(),
            () = reporter.wait_for_retry() => {}
            () = sync.forwarder.wait_until_ended() => {
                config.metrics.forwarder_crashes.increment();
                tracing::warn!("the forwarder has ended, starting it again");
            }
            Some(request) = report_requests.recv() => {
                // The other side may no longer wait.
                let _ = request.send(sync.report().await);
                if sync.forwarder.is_connected() {
                    continue;
                }
            }
        }
        sync.apply_waiting_changes(&mut changes).await?;
        let checkpoint = progress.checkpoint();
        if !sync.objects.are_complete() {
            continue;
        }
        let started_at = Instant::now();
        let networks = config.client_address_networks.borrow_and_update().clone();
        sync.set_node_networks(addresses.current_addresses(), networks);
        sync.settings.home_network.clone_from(&config.home_network.borrow_and_update());
        sync.table.set_unreachable_networks(&config.unreachable_networks.borrow_and_update());
        sync.update_table().await;
        for (owner, warning) in sync.table.take_new_warnings() {
            reporter.report_warning(&owner, warning);
        }
        reporter.set_warnings(sync.table.warnings());
        let result = sync.update_forwarder().await;
        let targets = sync.table.local_targets();
        if *local_targets.borrow() != targets {
            local_targets.send_replace(targets);
        }
        let failures = result.is_ok().then_some(&sync.failures[..]);
        sync.dnat_sync.update(sync.table.table(), failures, &sync.settings.node_addresses).await;
        match result {
            Ok(()) => {
                reporter.report_failures(&sync.failures, sync.table.conflicts(), sync.table.table());
                let addresses = Some(sync.table.load_balancer_addresses());
                config
                    .load_balancer_addresses
                    .send_if_modified(|current| std::mem::replace(current, addresses) != *current);
                // A missing route of an external address must not hold back pods, which only need cluster IPs.
                sync.connect_redirect.finish_update(checkpoint);
            }
            Err(error) => {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(error, "cannot update the forwarder, trying again every second");
                reporter.schedule_retry(FORWARDER_RETRY_DELAY);
            }
        }
        if sync.must_set_routes {
            reporter.schedule_retry(MIN_RETRY_DELAY);
        }
        config.metrics.sync_duration.observe(started_at.elapsed());
    }
}

/// The objects of the cluster, and what the forwarder knows of them.
struct ServiceSync {
    objects: WatchedObjects,
    table: ServiceTable,
    settings: ForwarderSettings,
    forwarder: ForwarderSession,
    connect_redirect: ConnectRedirect,
    dnat_sync: DnatSync,
    /// Whether the forwarder may have other rules than those that were sent.
    must_send_all_rules: bool,
    bind_namespace: Option<Arc<dyn BindNamespace>>,
    /// Frontends with external addresses whose packets are routed to the namespace of the cluster IPs.
    routed_frontends: BTreeSet<Frontend>,
    must_set_routes: bool,
    /// The addresses that the forwarder cannot bind.
    failures: Vec<BindFailure>,
}

impl ServiceSync {
    fn new(config: &ProxyConfig) -> Self {
        let settings = ForwarderSettings {
            service_cidrs: config.service_cidrs.clone(),
            has_service_namespace: config.bind_namespace.is_some(),
            cluster_cidrs: config.cluster_cidrs.clone(),
            client_address_mark: config.client_address_mark,
            bridged_networks: config.bridged_networks.clone(),
            max_connections: config.max_connections,
            ..ForwarderSettings::default()
        };
        Self {
            objects: WatchedObjects::default(),
            table: ServiceTable::new(config),
            settings,
            forwarder: ForwarderSession::new(config),
            connect_redirect: ConnectRedirect::start(config),
            dnat_sync: DnatSync::new(config),
            must_send_all_rules: true,
            bind_namespace: config.bind_namespace.clone(),
            routed_frontends: BTreeSet::new(),
            must_set_routes: config.bind_namespace.is_some(),
            failures: Vec::new(),
        }
    }

    fn apply_change(&mut self, change: ObjectChange) {
        self.objects.apply(change, &mut self.table);
    }

    /// Applies the changes that have already arrived, so that a burst causes one update.
    async fn apply_waiting_changes(
        &mut self,
        changes: &mut BoxStream<'static, ObjectChange>,
    ) -> Result<(), ProxyError> {
        for count in 1_usize.. {
            match changes.next().now_or_never() {
                Some(Some(change)) => self.apply_change(change),
                Some(None) => return Err(ProxyError::WatchEnded),
                None => break,
            }
            if count.is_multiple_of(CHANGES_PER_TURN) {
                yield_now().await;
            }
        }
        Ok(())
    }

    fn set_node_networks(
        &mut self,
        node_addresses: BTreeSet<IpAddr>,
        client_address_networks: BTreeSet<IpNet>,
    ) {
        if self.settings.node_addresses != node_addresses {
            self.table.set_node_ips(&node_addresses);
            self.settings.node_addresses = node_addresses;
            // Other external addresses may need a route now.
            self.must_send_all_rules = true;
        }
        self.settings.client_address_networks = client_address_networks;
    }

    async fn update_table(&mut self) {
        let mut count = 0_usize;
        while self.table.update_next_owner() {
            count += 1;
            if count.is_multiple_of(CHANGES_PER_TURN) {
                yield_now().await;
            }
        }
    }

    /// Sends the changed rules to the forwarder, and starts it if it does not run.
    async fn update_forwarder(&mut self) -> Result<(), ForwarderError> {
        self.must_send_all_rules |= self.forwarder.connect().await?;
        self.forwarder.configure(&self.settings).await?;
        let changes =
            if self.must_send_all_rules { self.table.take_all_rules() } else { self.table.take_changes() };
        self.connect_redirect.update(self.table.table(), &changes);
        self.update_routes(&changes).await;
        if changes != RuleChanges::default() || !self.failures.is_empty() {
            // After an error, it is unknown which rules the forwarder has.
            self.must_send_all_rules = true;
            self.failures = self.forwarder.change_rules(changes).await?;
        }
        self.must_send_all_rules = false;
        Ok(())
    }

    /// Routes the packets for external addresses to the namespace of the cluster IPs, before the forwarder binds them.
    async fn update_routes(&mut self, changes: &RuleChanges) {
        let mut frontends = self.routed_frontends.clone();
        if changes.replaces_all {
            frontends.clear();
        }
        for frontend in &changes.removed {
            frontends.remove(frontend);
        }
        for (frontend, rule) in &changes.rules {
            if self.settings.is_routed_to_service_namespace(frontend.address.ip(), rule.is_external) {
                frontends.insert(*frontend);
            } else {
                frontends.remove(frontend);
            }
        }
        self.must_set_routes |= frontends != self.routed_frontends;
        self.routed_frontends = frontends;
        if let Some(namespace) = &self.bind_namespace
            && self.must_set_routes
        {
            match namespace.set_routes_to_namespace(&self.routed_frontends).await {
                Ok(()) => self.must_set_routes = false,
                Err(error) => tracing::warn!(
                    error = &*error as &dyn std::error::Error,
                    "cannot route external addresses of Services"
                ),
            }
        }
    }

    async fn report(&mut self) -> ServiceReport {
        let mut statistics = self.forwarder.read_statistics().await.unwrap_or_else(|error| {
            tracing::debug!(
                error = &error as &dyn std::error::Error,
                "cannot read statistics of the forwarder"
            );
            ForwarderStatistics::default()
        });
        self.dnat_sync.add_statistics(self.table.table(), &mut statistics).await;
        build_report(&self.table, &self.failures, statistics)
    }
}

/// The configured and the current addresses of the node.
struct NodeAddresses {
    configured: BTreeSet<IpAddr>,
    updates: Option<Receiver<BTreeSet<IpAddr>>>,
}

impl NodeAddresses {
    fn new(config: &ProxyConfig) -> Self {
        Self {
            configured: config.node_ips.iter().copied().collect(),
            updates: config.node_ip_updates.clone(),
        }
    }

    async fn wait_for_change(&mut self) {
        wait_for_update(&mut self.updates).await;
    }

    /// Configured addresses count even while the node lacks them, for example during the renewal of a DHCP
    /// lease.
    fn current_addresses(&mut self) -> BTreeSet<IpAddr> {
        let mut addresses = self.configured.clone();
        if let Some(receiver) = &mut self.updates {
            addresses.extend(receiver.borrow_and_update().iter());
        }
        addresses
    }
}

/// Waits for the next change. Never completes if no more changes can come.
async fn wait_for_update<T>(receiver: &mut Option<Receiver<T>>) {
    if let Some(update_receiver) = receiver
        && update_receiver.changed().await.is_ok()
    {
        return;
    }
    *receiver = None;
    std::future::pending().await
}

/// Waits for the next change. Never completes if no more changes can come.
async fn wait_for_networks<T>(receiver: &mut Receiver<T>) {
    if receiver.changed().await.is_err() {
        std::future::pending().await
    }
}
