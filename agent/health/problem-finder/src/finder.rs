//! Lists the problems for the ledger, for commands and for updates.

use std::sync::Arc;
use std::time::Duration;

use agent_socket::{NodeOverview, ProblemList};
use jiff::Timestamp;
use machine_monitor::UsageSample;
use problem_kinds::{ObjectFault, ProblemKind};
use problem_ledger::{ClusterFact, LedgerReport};
use problems::cluster_cache::ClusterCache;
use problems::machines::{MachineCache, MachineSummary};
use problems::rows::EventRow;
use problems::text::sanitize_name;
use problems::{build_problem_list, needs_stored_volumes};

use crate::cluster_watcher::ClusterWatcher;
use crate::reports::{
    MachineReportSource, QUICK_REPORT_TIMEOUT, REPORT_TIMEOUT, fetch_all_machines, fetch_usage_reports,
};
use crate::usage::UsageSource;

/// Limits what the ledger stores about events, which users can also create.
const MAX_RECOVERY_EVENTS: usize = 50;

/// What the leader passes to its ledger.
pub struct ClusterObservation {
    pub list: ProblemList,
    pub facts: Vec<ClusterFact>,
    /// Whether a time server has set the leader's clock.
    pub is_clock_synchronized: bool,
}

/// Clones share the watches.
#[derive(Clone)]
pub struct ProblemFinder {
    pub watcher: ClusterWatcher,
    pub machine_reports: Arc<dyn MachineReportSource>,
    pub usage: Arc<dyn UsageSource>,
}

impl ProblemFinder {
    /// Returns the current problems. Each call requests one report from each node, and waits some seconds for a node that
    /// is off. The watches continue for 75 s, so a caller that asks more often causes no new lists.
    pub async fn list(&self) -> ProblemList {
        let _viewer = self.watcher.register_viewer();
        self.list_with_timeout(REPORT_TIMEOUT).await.0
    }

    /// Lists the problems for a user who waits. A node counts as silent sooner, and the watches stop sooner.
    pub async fn list_quickly(&self) -> ProblemList {
        let viewer = self.watcher.register_viewer();
        let (mut list, machines) = self.list_with_timeout(QUICK_REPORT_TIMEOUT).await;
        list.nodes = describe_nodes(&self.watcher.cache(), &machines);
        // If the lists take longer than one call waits, the next call needs the same watches.
        if list.is_complete {
            viewer.leave_without_returning();
        }
        list
    }

    pub async fn observe(&self, ledger: &LedgerReport) -> ClusterObservation {
        let _viewer = self.watcher.register_viewer();
        let machines = self.fetch_reports(REPORT_TIMEOUT).await;
        let mut facts = Vec::from_iter(machines.machines().filter_map(find_unclean_boot));
        facts.extend(machines.object_faults().filter_map(|(_, fault)| find_erasure(fault)));
        facts.extend(self.watcher.cache().events.rows().filter_map(find_recovery).take(MAX_RECOVERY_EVENTS));
        let leader = self.watcher.raft_status().leader.and_then(|name| machines.machine(&name));
        let is_clock_synchronized =
            leader.is_some_and(|leader| leader.report.is_clock_synchronized == Some(true));
        ClusterObservation { list: self.find_problems(&machines, ledger), facts, is_clock_synchronized }
    }

    async fn list_with_timeout(&self, report_timeout: Duration) -> (ProblemList, MachineCache) {
        let (machines, ledger) =
            tokio::join!(self.fetch_reports(report_timeout), self.machine_reports.fetch_ledger());
        (self.find_problems(&machines, &ledger), machines)
    }

    /// Waits for the lists, and returns new reports of all nodes. The caller has to be a viewer.
    async fn fetch_reports(&self, report_timeout: Duration) -> MachineCache {
        let wait_for_lists = async {
            if self.watcher.raft_status().leader.is_some() {
                self.watcher.wait_for_lists().await;
            }
        };
        let fetch_machines = fetch_all_machines(&*self.machine_reports, report_timeout);
        let (mut machines, ()) = tokio::join!(fetch_machines, wait_for_lists);
        let needs_usage = needs_stored_volumes(&self.watcher.cache(), &machines);
        if needs_usage {
            fetch_usage_reports(&mut machines, &*self.usage, report_timeout).await;
        }
        machines
    }

    fn find_problems(&self, machines: &MachineCache, ledger: &LedgerReport) -> ProblemList {
        let (raft, cache) = (self.watcher.raft_status(), self.watcher.cache());
        build_problem_list(&cache, &raft, machines, ledger, Timestamp::now()).0
    }
}

fn describe_nodes(cache: &ClusterCache, machines: &MachineCache) -> Vec<NodeOverview> {
    let nodes = cache.nodes.rows().map(|node| {
        let load = machines.machine(&node.name).and_then(|machine| machine.report.last_hour.last().copied());
        let UsageSample { cpu, memory, disk, .. } = load.unwrap_or_default();
        NodeOverview {
            name: node.name.clone(),
            status: node.status.clone(),
            is_ready: node.ready,
            addresses: node.addresses.clone(),
            pods: cache.pods.rows().filter(|pod| pod.node_name == node.name && pod.is_active()).count(),
            cpu_percent: cpu,
            memory_percent: memory,
            disk_percent: disk,
        }
    });
    nodes.collect()
}

fn find_unclean_boot(machine: &MachineSummary) -> Option<ClusterFact> {
    Some(ClusterFact::UncleanBoot {
        boot_id: sanitize_name(machine.report.unclean_boot_id.as_ref()?),
        node: machine.name.clone(),
        uptime: Duration::from_secs(machine.report.uptime_seconds?),
    })
}

fn find_erasure(fault: &ObjectFault) -> Option<ClusterFact> {
    let claim = format!("{}/{}", fault.namespace, fault.name);
    fault
        .is(ProblemKind::VolumeErased)
        .then(|| ClusterFact::VolumeErased { claim, id: sanitize_name(&fault.detail) })
}

fn find_recovery(event: &EventRow) -> Option<ClusterFact> {
    let (name, event_time) = (event.object_name(), event.last_timestamp.0?.as_second());
    match event.reason.as_str() {
        "VolumeRecovered" => {
            Some(ClusterFact::VolumeRecovered { claim: format!("{}/{name}", event.namespace), event_time })
        }
        "ClusterStateRecovered" => Some(ClusterFact::ReplicaRecovered { node: name.to_owned(), event_time }),
        _ => None,
    }
}
