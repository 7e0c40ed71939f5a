//! Watches the cluster, but only while a user views the status pages or another part lists the problems.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use api_client::watch::{ListWatch, ListWatchError, ObjectEvent};
use api_client::{ApiClient, ApiError, ResourceApi};
use cluster::raft_status::RaftStatus;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use jiff::Timestamp;
use machine_monitor::PodUsageHistory;
use problem_ledger::LedgerReport;
use problems::cluster_cache::{CachedRow, ClusterCache};
use problems::machines::MachineCache;
use problems::rows::{
    ClaimRow, CronJobRow, DaemonSetRow, DeploymentRow, EndpointSliceRow, EventRow, GatewayRow, HttpRouteRow,
    IngressRow, JobRow, KindAvailability, NodeRow, PodRow, ServiceRow, StatefulSetRow, VolumeRow,
};
use problems::text::sanitize_text;
use problems::{EventIndex, explain_pod, explain_pod_by_node, needs_stored_volumes};
use sys::Backoff;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::data::audience::{Audience, ViewerGuard};
use crate::data::machines::{
    MachineReportSource, QUICK_REPORT_TIMEOUT, REPORT_TIMEOUT, collect_reports, fetch_all_machines,
    fetch_machine, fetch_usage_reports,
};
use crate::data::monitoring::find_store_address;
use crate::data::usage::UsageSource;
use crate::filter::RowFilter;
use crate::pages::rendered_sections::RenderedSections;
use crate::status::{DashboardStatus, LimitedRows, has_site_with_host, pod_events};

/// Maximum time that a request waits for the first lists.
const FIRST_SYNC_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time that a request also waits for the reports of the machines. A node that is off sends none, and a phone has to
/// show the page within a second.
const FIRST_REPORTS_TIMEOUT: Duration = Duration::from_millis(200);
/// Changes within this time are rendered together.
const RENDER_DELAY: Duration = Duration::from_millis(500);
/// Delays before a failed watch starts again. The delay doubles after each failure.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(250);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(4);
/// Time between the requests for a kind that is not installed, or that nodes may not list.
const MISSING_KIND_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Why [`ClusterWatcher::find_pod`] has no pod.
#[derive(Debug)]
pub(crate) enum PodLookupError {
    NotFound,
    /// There is no current list of pods, so the pod may exist.
    NotSynced,
}

/// Watches the API for all viewers of the status pages. Clones share the watches.
#[derive(Clone)]
pub(crate) struct ClusterWatcher(Arc<ClusterWatcherState>);

struct ClusterWatcherState {
    client: ApiClient,
    raft: watch::Receiver<RaftStatus>,
    machine_reports: Arc<dyn MachineReportSource>,
    usage: Arc<dyn UsageSource>,
    cluster_audience: Audience,
    machine_audience: Audience,
    cluster_cache: watch::Sender<ClusterCache>,
    machine_cache: watch::Sender<MachineCache>,
    ledger: watch::Sender<LedgerReport>,
    rendered_sections: watch::Sender<RenderedSections>,
}

impl ClusterWatcher {
    pub(crate) fn new(
        client: ApiClient,
        raft: watch::Receiver<RaftStatus>,
        machine_reports: Arc<dyn MachineReportSource>,
        usage: Arc<dyn UsageSource>,
    ) -> Self {
        Self(Arc::new(ClusterWatcherState {
            client,
            raft,
            machine_reports,
            usage,
            cluster_audience: Audience::default(),
            machine_audience: Audience::default(),
            cluster_cache: watch::Sender::default(),
            machine_cache: watch::Sender::default(),
            ledger: watch::Sender::default(),
            rendered_sections: watch::Sender::default(),
        }))
    }

    /// Registers a viewer of the pages, which show the cluster and all machines.
    pub(crate) fn register_viewer(&self) -> [ViewerGuard; 2] {
        let (machine_viewer, must_start) = self.0.machine_audience.register();
        if must_start {
            tokio::spawn(self.clone().collect_machine_reports());
        }
        [self.register_cluster_viewer(), machine_viewer]
    }

    /// Registers a viewer who needs no machines, and starts the watches if they are not running.
    pub(super) fn register_cluster_viewer(&self) -> ViewerGuard {
        let (viewer, must_start) = self.0.cluster_audience.register();
        if must_start {
            self.0.cluster_cache.send_modify(ClusterCache::start_sync);
            tokio::spawn(self.clone().run_watches());
        }
        viewer
    }

    /// Returns the current status. Waits for the first response of the API, but at most `FIRST_SYNC_TIMEOUT`.
    pub(crate) async fn current_status(&self, filter: &RowFilter) -> DashboardStatus {
        let _viewers = self.register_viewer();
        tokio::join!(self.wait_for_lists(), self.wait_for_reports(FIRST_REPORTS_TIMEOUT));
        self.build_status(&self.0.machine_cache.borrow(), &self.0.ledger.borrow(), filter)
    }

    /// Waits longer for the first reports than a page does. A program gets no later push, so it would miss their faults.
    pub(crate) async fn wait_for_slow_reports(&self) {
        let _viewers = self.register_viewer();
        self.wait_for_reports(QUICK_REPORT_TIMEOUT).await;
    }

    /// Returns the status for a scrape, with only this node's machine. Only the leader asks the other nodes for their
    /// faults, because a scrape of all nodes would otherwise cause a request between each pair of nodes.
    pub(crate) async fn status_with_machine(&self, node_name: &str) -> DashboardStatus {
        let _viewer = self.register_cluster_viewer();
        let source = &*self.0.machine_reports;
        let fetch_machines = async {
            if self.raft_status().leader.as_deref() == Some(node_name) {
                fetch_all_machines(source, QUICK_REPORT_TIMEOUT).await
            } else {
                fetch_machine(source, node_name).await
            }
        };
        let (machines, ledger, ()) =
            tokio::join!(fetch_machines, source.fetch_ledger(), self.wait_for_lists());
        let mut status = self.build_status(&machines, &ledger, &RowFilter::default());
        status.machines.retain(|machine| machine.name == node_name);
        status
    }

    /// Waits for the lists, and returns new reports of all nodes. The caller has to be a viewer.
    pub(super) async fn fetch_problem_sources(&self, report_timeout: Duration) -> MachineCache {
        let wait_for_lists = async {
            if self.raft_status().leader.is_some() {
                self.wait_for_lists().await;
            }
        };
        let fetch_machines = fetch_all_machines(&*self.0.machine_reports, report_timeout);
        let (mut machines, ()) = tokio::join!(fetch_machines, wait_for_lists);
        let needs_usage = needs_stored_volumes(&self.0.cluster_cache.borrow(), &machines);
        if needs_usage {
            fetch_usage_reports(&mut machines, &*self.0.usage, report_timeout).await;
        }
        machines
    }

    pub(super) async fn fetch_ledger(&self) -> LedgerReport {
        self.0.machine_reports.fetch_ledger().await
    }

    pub(super) fn read_cache<T>(&self, read: impl FnOnce(&ClusterCache) -> T) -> T {
        read(&self.0.cluster_cache.borrow())
    }

    /// Whether the host belongs to a site, or is `SERVICE.NAMESPACE` of a Service that can lead to the nodes.
    pub(crate) async fn is_published_host(&self, host: &str) -> bool {
        let _viewer = self.register_cluster_viewer();
        self.wait_for_lists().await;
        let cache = self.0.cluster_cache.borrow();
        let service = host.split_once('.').and_then(|(name, namespace)| cache.services.get(namespace, name));
        service.is_some_and(|service| service.selector.is_none()) || has_site_with_host(&cache, host)
    }

    /// Returns a pod with the reason why it does not run, and its events.
    pub(crate) async fn find_pod(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<(PodRow, LimitedRows<EventRow>), PodLookupError> {
        // The advice for a dead node needs the reports, which have the copies of its volumes.
        let _viewers = self.register_viewer();
        tokio::join!(self.wait_for_lists(), self.wait_for_reports(FIRST_REPORTS_TIMEOUT));
        let (raft, machines) = (self.raft_status(), self.0.machine_cache.borrow());
        let cache = self.0.cluster_cache.borrow();
        let error = if cache.pods.is_synced() { PodLookupError::NotFound } else { PodLookupError::NotSynced };
        let mut pods = cache.pods.rows();
        let pod = pods.find(|pod| pod.namespace == namespace && pod.name == name).ok_or(error)?;
        let mut pod = cache.correct_pod_status(pod).into_owned();
        pod.problem = explain_pod_by_node(&pod, &cache, &raft, &machines, Timestamp::now())
            .or_else(|| explain_pod(&pod, &cache, &EventIndex::new(&cache)));
        let events = pod_events(&cache.events, &pod);
        Ok((pod, events))
    }

    pub(crate) async fn fetch_pod_history(&self, pod: &PodRow) -> Option<PodUsageHistory> {
        let history = self.0.usage.fetch_pod_history(&pod.node_name, &pod.namespace, &pod.name);
        timeout(REPORT_TIMEOUT, history).await.ok().flatten()
    }

    pub(crate) fn monitoring_address(&self) -> Option<SocketAddr> {
        find_store_address(&self.0.cluster_cache.borrow())
    }

    /// Whether the list of nodes is current.
    pub(crate) fn has_current_nodes(&self) -> bool {
        self.0.cluster_cache.borrow().nodes.is_synced()
    }

    /// Waits for the first lists of the API. After a timeout, the status says that the data is outdated.
    async fn wait_for_lists(&self) {
        let mut cache = self.0.cluster_cache.subscribe();
        // The result is dropped at once, because it locks the cache.
        let _ = timeout(FIRST_SYNC_TIMEOUT, cache.wait_for(ClusterCache::is_sync_finished)).await;
    }

    async fn wait_for_reports(&self, limit: Duration) {
        let mut machines = self.0.machine_cache.subscribe();
        let _ = timeout(limit, machines.wait_for(|machines| machines.is_complete)).await;
    }

    /// Subscribes to the rendered sections of the page.
    pub(crate) fn subscribe_sections(&self) -> watch::Receiver<RenderedSections> {
        self.0.rendered_sections.subscribe()
    }

    pub(crate) fn raft_status(&self) -> RaftStatus {
        self.0.raft.borrow().clone()
    }

    fn build_status(
        &self,
        machines: &MachineCache,
        ledger: &LedgerReport,
        filter: &RowFilter,
    ) -> DashboardStatus {
        DashboardStatus::new(&self.0.cluster_cache.borrow(), &self.raft_status(), machines, ledger, filter)
    }

    async fn run_watches(self) {
        // Unlike `join!`, this polls only the watch that has an event.
        let watches = FuturesUnordered::from_iter([
            self.watch_kind::<NodeRow>().boxed(),
            self.watch_kind::<PodRow>().boxed(),
            self.watch_kind::<ServiceRow>().boxed(),
            self.watch_kind::<EventRow>().boxed(),
            self.watch_kind::<DeploymentRow>().boxed(),
            self.watch_kind::<StatefulSetRow>().boxed(),
            self.watch_kind::<DaemonSetRow>().boxed(),
            self.watch_kind::<JobRow>().boxed(),
            self.watch_kind::<CronJobRow>().boxed(),
            self.watch_kind::<ClaimRow>().boxed(),
            self.watch_kind::<EndpointSliceRow>().boxed(),
            self.watch_kind::<VolumeRow>().boxed(),
            self.watch_kind::<IngressRow>().boxed(),
            self.watch_kind::<GatewayRow>().boxed(),
            self.watch_kind::<HttpRouteRow>().boxed(),
            self.render_changes().boxed(),
        ]);
        let stop = || self.0.cluster_cache.send_modify(|cache| cache.stop_sync(Timestamp::now()));
        tokio::select! {
            () = watches.collect::<()>() => {}
            () = self.0.cluster_audience.wait_until_idle(stop) => {}
        }
    }

    async fn collect_machine_reports(self) {
        // Old reports would look current to the next viewer.
        let drop_reports = || {
            self.0.machine_cache.send_replace(MachineCache::default());
            self.0.ledger.send_replace(LedgerReport::default());
        };
        tokio::select! {
            () = collect_reports(&*self.0.machine_reports, &*self.0.usage, &self.0.machine_cache, &self.0.ledger) => {}
            () = self.0.machine_audience.wait_until_idle(drop_reports) => {}
        }
    }

    /// Watches one kind forever. After a failure it lists again, because only a complete list proves that the
    /// API works.
    async fn watch_kind<R: CachedRow>(&self) {
        let mut failing_since: Option<Timestamp> = None;
        let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        loop {
            let mut events =
                pin!(ListWatch::new(ResourceApi::<R::Object>::all(self.0.client.clone())).into_stream());
            let error = loop {
                match events.next().await {
                    Some(Ok(event)) => {
                        if matches!(event, ObjectEvent::InitDone) {
                            failing_since = None;
                            backoff.reset();
                        }
                        self.0
                            .cluster_cache
                            .send_if_modified(|cache| R::cached_rows(cache).apply_event(event));
                    }
                    Some(Err(error)) => break Some(error),
                    None => break None,
                }
            };
            if error.as_ref().is_some_and(|error| is_expected_refusal(R::AVAILABILITY, error)) {
                self.0.cluster_cache.send_modify(|cache| {
                    R::cached_rows(cache).apply_event(ObjectEvent::Init);
                    R::cached_rows(cache).apply_event(ObjectEvent::InitDone);
                });
                failing_since = None;
                sleep(MISSING_KIND_RETRY_DELAY).await;
                continue;
            }
            // One failure is normal when the leader changes. Only a second failure in a row is reported.
            if let (Some(failure_time), Some(error)) = (failing_since, &error) {
                let reason = describe_watch_error(error);
                self.0
                    .cluster_cache
                    .send_modify(|cache| R::cached_rows(cache).mark_failed(failure_time, reason));
            }
            failing_since.get_or_insert_with(Timestamp::now);
            backoff.wait().await;
        }
    }

    /// Renders changed sections, once for all viewers.
    async fn render_changes(&self) {
        let mut cache = self.0.cluster_cache.subscribe();
        let mut raft = self.0.raft.clone();
        self.update_leader(&mut raft);
        // The first viewer already has a complete page. It must not be replaced by a page without some of the
        // lists.
        let _ = timeout(FIRST_SYNC_TIMEOUT, cache.wait_for(ClusterCache::is_sync_finished)).await;
        cache.mark_changed();
        let mut machines = self.0.machine_cache.subscribe();
        let mut ledger = self.0.ledger.subscribe();
        loop {
            let is_closed = tokio::select! {
                changed = raft.changed() => changed.is_err(),
                changed = cache.changed() => changed.is_err(),
                changed = machines.changed() => changed.is_err(),
                changed = ledger.changed() => changed.is_err(),
            };
            if is_closed {
                // The agent stops. Open event streams would delay the shutdown of the server.
                return self.0.rendered_sections.send_modify(|sections| sections.is_closed = true);
            }
            self.update_leader(&mut raft);
            sleep(RENDER_DELAY).await;
            self.update_leader(&mut raft);
            cache.mark_unchanged();
            machines.mark_unchanged();
            ledger.mark_unchanged();
            // A caller that only lists problems needs no HTML. The reports for the next viewer wake this loop.
            if !self.0.machine_audience.is_collecting() {
                continue;
            }
            let view = self.build_status(
                &self.0.machine_cache.borrow(),
                &self.0.ledger.borrow(),
                &RowFilter::default(),
            );
            self.0
                .rendered_sections
                .send_if_modified(|sections| sections.render_changes(view, Timestamp::now()));
        }
    }

    /// Records whether Raft has a leader, and since when it has none.
    fn update_leader(&self, raft: &mut watch::Receiver<RaftStatus>) {
        let has_leader = raft.borrow_and_update().leader.is_some();
        self.0.cluster_cache.send_if_modified(|cache| cache.set_has_leader(has_leader, Timestamp::now()));
    }
}

fn is_expected_refusal(availability: KindAvailability, error: &ListWatchError) -> bool {
    let ListWatchError::InitialListFailed(error) = error else { return false };
    availability == KindAvailability::MayBeMissing && error.status_code() == Some(404)
}

/// Describes an error in one sentence for the page. Details such as internal addresses are left out.
fn describe_watch_error(error: &ListWatchError) -> String {
    use ListWatchError::{InitialListFailed, WatchFailed, WatchStartFailed};
    match error {
        InitialListFailed(ApiError::Status(status))
        | WatchStartFailed(ApiError::Status(status))
        | WatchFailed(ApiError::Status(status)) => {
            format!("The API answers {} {}.", status.code, sanitize_text(&status.reason, 64))
        }
        _ => "The API does not answer.".to_owned(),
    }
}
