//! Collects what the pages show, while a user views them.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use cluster::raft_status::RaftStatus;
use futures::future::join_all;
use jiff::Timestamp;
use machine_monitor::{PodUsageHistory, WorkloadHistory, WorkloadKey};
use problem_finder::reports::{
    QUICK_REPORT_TIMEOUT, REPORT_TIMEOUT, collect_reports, fetch_all_machines, fetch_machine,
};
use problem_finder::{
    Audience, ClusterWatcher, MachineReportSource, ProblemFinder, UsageSource, ViewerGuard,
};
use problem_ledger::LedgerReport;
use problems::cluster_cache::{ApiOutage, ClusterCache};
use problems::machines::MachineCache;
use problems::rows::{EventRow, PodRow};
use problems::text::sanitize_name;
use problems::{EventIndex, ObjectKey, explain_pod, explain_pod_by_node};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::data::monitoring::find_store_address;
use crate::filter::RowFilter;
use crate::status::{DashboardStatus, LimitedRows, has_site_with_host, pod_events};

/// Maximum time that a request also waits for the reports of the machines. A node that is off sends none, and a phone has to
/// show the page within a second.
const FIRST_REPORTS_TIMEOUT: Duration = Duration::from_millis(200);
/// A page asks each node for the history of at most so many Jobs that were started by hand.
const MAX_MANUAL_JOBS: usize = 3;

/// Why [`PageData::find_pod`] has no pod.
#[derive(Debug)]
pub(crate) enum PodLookupError {
    NotFound,
    /// There is no current list of pods, so the pod may exist.
    NotSynced,
}

pub(crate) struct FoundPod {
    pub(crate) pod: PodRow,
    pub(crate) events: LimitedRows<EventRow>,
    pub(crate) workload: WorkloadKey,
    pub(crate) outage: Option<ApiOutage>,
}

/// Clones share the data.
#[derive(Clone)]
pub(crate) struct PageData(Arc<PageDataState>);

struct PageDataState {
    watcher: ClusterWatcher,
    machine_reports: Arc<dyn MachineReportSource>,
    usage: Arc<dyn UsageSource>,
    machine_audience: Audience,
    machine_cache: watch::Sender<MachineCache>,
    ledger: watch::Sender<LedgerReport>,
}

impl PageData {
    pub(crate) fn new(ProblemFinder { watcher, machine_reports, usage }: ProblemFinder) -> Self {
        Self(Arc::new(PageDataState {
            watcher,
            machine_reports,
            usage,
            machine_audience: Audience::default(),
            machine_cache: watch::Sender::default(),
            ledger: watch::Sender::default(),
        }))
    }

    /// Registers a viewer of the pages, which show the cluster and all machines.
    pub(crate) fn register_viewer(&self) -> [ViewerGuard; 2] {
        let cluster_viewer = self.0.watcher.register_viewer();
        let (machine_viewer, must_start) = self.0.machine_audience.register();
        if must_start {
            tokio::spawn(self.clone().collect_machine_reports());
        }
        [cluster_viewer, machine_viewer]
    }

    /// Returns the current status. Waits for the first response of the API, but at most `FIRST_SYNC_TIMEOUT`.
    pub(crate) async fn current_status(&self, filter: &RowFilter) -> DashboardStatus {
        let _viewers = self.register_viewer();
        tokio::join!(self.0.watcher.wait_for_lists(), self.wait_for_reports(FIRST_REPORTS_TIMEOUT));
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
        let _viewer = self.0.watcher.register_viewer();
        let source = &*self.0.machine_reports;
        let fetch_machines = async {
            if self.raft_status().leader.as_deref() == Some(node_name) {
                fetch_all_machines(source, QUICK_REPORT_TIMEOUT).await
            } else {
                fetch_machine(source, node_name).await
            }
        };
        let (machines, ledger, ()) =
            tokio::join!(fetch_machines, source.fetch_ledger(), self.0.watcher.wait_for_lists());
        let mut status = self.build_status(&machines, &ledger, &RowFilter::default());
        status.machines.retain(|machine| machine.name == node_name);
        status
    }

    /// Whether the host belongs to a site, or is `SERVICE.NAMESPACE` of a Service that can lead to the nodes.
    pub(crate) async fn is_published_host(&self, host: &str) -> bool {
        let _viewer = self.0.watcher.register_viewer();
        self.0.watcher.wait_for_lists().await;
        let cache = self.0.watcher.cache();
        let service = host.split_once('.').and_then(|(name, namespace)| cache.services.get(namespace, name));
        service.is_some_and(|service| service.selector.is_none()) || has_site_with_host(&cache, host)
    }

    /// Returns a pod with the reason why it does not run, and its events.
    pub(crate) async fn find_pod(&self, namespace: &str, name: &str) -> Result<FoundPod, PodLookupError> {
        // The advice for a dead node needs the reports, which have the copies of its volumes.
        let _viewers = self.register_viewer();
        tokio::join!(self.0.watcher.wait_for_lists(), self.wait_for_reports(FIRST_REPORTS_TIMEOUT));
        let (raft, machines) = (self.raft_status(), self.0.machine_cache.borrow());
        let cache = self.0.watcher.cache();
        let error = if cache.pods.is_synced() { PodLookupError::NotFound } else { PodLookupError::NotSynced };
        let pod = cache.pods.get(namespace, name).ok_or(error)?;
        let mut pod = cache.correct_pod_status(pod).into_owned();
        pod.problem = explain_pod_by_node(&pod, &cache, &raft, &machines, Timestamp::now())
            .or_else(|| explain_pod(&pod, &cache, &EventIndex::new(&cache)));
        let events = pod_events(&cache.events, &pod);
        let ObjectKey { kind, namespace, name } = cache.workload_of(&pod);
        Ok(FoundPod {
            pod,
            events,
            workload: WorkloadKey { namespace, kind, name },
            outage: cache.current_outage(),
        })
    }

    /// Asks the nodes first. The node of a lost pod is off, and then only the beginning of the name tells the workload.
    pub(crate) async fn find_workload_of_missing_pod(
        &self,
        namespace: &str,
        name: &str,
    ) -> Option<WorkloadKey> {
        let (history, _) = self.fetch_workload_history(&WorkloadKey::new("Pod", namespace, name)).await;
        history.map(|history| history.key).or_else(|| {
            let cache = self.0.watcher.cache();
            let owners = cache.replicated_workloads().filter(|row| {
                row.namespace == namespace
                    && name.strip_prefix(&row.name).is_some_and(|rest| rest.starts_with('-'))
            });
            owners
                .max_by_key(|row| row.name.len())
                .map(|row| WorkloadKey::new(row.kind, namespace, &row.name))
        })
    }

    /// Returns what the nodes remember of a workload, and the names of the nodes that have not answered.
    pub(crate) async fn fetch_workload_history(
        &self,
        key: &WorkloadKey,
    ) -> (Option<WorkloadHistory>, Vec<String>) {
        let own_key = WorkloadKey::new(&key.kind, &key.namespace, &key.name);
        let mut keys = vec![own_key.clone()];
        if key.kind == "CronJob" {
            let cache = self.0.watcher.cache();
            let jobs = cache.jobs.rows().filter(|job| {
                job.namespace == key.namespace && job.cron_job_name.as_ref() == Some(&key.name)
            });
            let job_keys = jobs.map(|job| WorkloadKey::new("Job", &job.namespace, &job.name));
            keys.extend(job_keys.filter(|job_key| *job_key != own_key).take(MAX_MANUAL_JOBS));
        }
        let nodes = self.0.machine_reports.node_names();
        let requests = Vec::from_iter(keys.iter().flat_map(|key| nodes.iter().map(move |node| (node, key))));
        let fetches = requests
            .iter()
            .map(|(node, key)| timeout(REPORT_TIMEOUT, self.0.usage.fetch_workload_history(node, key)));
        let answers = join_all(Vec::from_iter(fetches)).await;
        let (mut merged, mut silent_nodes) = (None::<WorkloadHistory>, BTreeSet::new());
        for ((node, _), answer) in requests.into_iter().zip(answers) {
            match (answer.ok().flatten(), &mut merged) {
                (Some(Some(history)), Some(merged)) => merged.merge(history),
                (Some(history), None) => merged = history,
                (Some(None), Some(_)) => {}
                (None, _) => drop(silent_nodes.insert(sanitize_name(node))),
            }
        }
        (merged, silent_nodes.into_iter().collect())
    }

    pub(crate) async fn fetch_pod_history(&self, pod: &PodRow) -> Option<PodUsageHistory> {
        let history = self.0.usage.fetch_pod_history(&pod.node_name, &pod.namespace, &pod.name);
        timeout(REPORT_TIMEOUT, history).await.ok().flatten()
    }

    pub(crate) fn monitoring_address(&self) -> Option<SocketAddr> {
        find_store_address(&self.0.watcher.cache())
    }

    /// Whether the list of nodes is current.
    pub(crate) fn has_current_nodes(&self) -> bool {
        self.0.watcher.cache().nodes.is_synced()
    }

    async fn wait_for_reports(&self, limit: Duration) {
        let mut machines = self.0.machine_cache.subscribe();
        let _ = timeout(limit, machines.wait_for(|machines| machines.is_complete)).await;
    }

    pub(crate) fn subscribe(&self) -> (watch::Receiver<ClusterCache>, watch::Receiver<RaftStatus>) {
        self.0.watcher.subscribe()
    }

    pub(crate) fn raft_status(&self) -> RaftStatus {
        self.0.watcher.raft_status()
    }

    fn build_status(
        &self,
        machines: &MachineCache,
        ledger: &LedgerReport,
        filter: &RowFilter,
    ) -> DashboardStatus {
        DashboardStatus::new(&self.0.watcher.cache(), &self.raft_status(), machines, ledger, filter)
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
}
