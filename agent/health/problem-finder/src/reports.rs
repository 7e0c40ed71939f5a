//! Collects the reports of all nodes about their machines, pods and volumes.

use std::time::Duration;

use futures::future::join_all;
use machine_monitor::MachineReport;
use problem_ledger::LedgerReport;
use problems::machines::MachineCache;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::usage::UsageSource;

/// The load changes only once a minute, but a fault has to show sooner.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
pub const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for a command or a scrape, which a node that is off must not delay much.
pub const QUICK_REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// The page shows at most this many machines.
const MAX_MACHINES: usize = 128;

/// Provides the reports of the nodes' machines.
#[async_trait::async_trait]
pub trait MachineReportSource: Send + Sync + 'static {
    /// Returns the names of the cluster's nodes.
    fn node_names(&self) -> Vec<String>;
    /// Requests the report of a node. Returns `None` if the node does not answer, or if its agent is too old.
    async fn fetch_report(&self, node_name: &str) -> Option<MachineReport>;
    /// Returns what the leader remembers of the problems. It takes at most a second, and is empty without an answer.
    async fn fetch_ledger(&self) -> LedgerReport {
        LedgerReport::default()
    }
}

/// Requests the report of only one node.
pub async fn fetch_machine(source: &dyn MachineReportSource, name: &str) -> MachineCache {
    let report = fetch_report(source, name, REPORT_TIMEOUT).await;
    let mut cache = MachineCache::default();
    cache.set_report(name, report);
    cache
}

/// Requests the reports of all machines once.
pub async fn fetch_all_machines(source: &dyn MachineReportSource, limit: Duration) -> MachineCache {
    let names = list_node_names(source);
    let reports = join_all(names.iter().map(|name| fetch_report(source, name, limit))).await;
    let mut cache = MachineCache::default();
    for (name, report) in names.iter().zip(reports) {
        cache.set_report(name, report);
    }
    cache
}

/// Requests the usage reports of the nodes that have answered before.
pub(crate) async fn fetch_usage_reports(cache: &mut MachineCache, source: &dyn UsageSource, limit: Duration) {
    let names: Vec<String> = cache.machines().map(|machine| machine.name.clone()).collect();
    let reports = join_all(names.iter().map(|name| timeout(limit, source.fetch_usage(name)))).await;
    for (name, report) in names.iter().zip(reports) {
        cache.set_usage_report(name, report.ok().flatten());
    }
}

fn list_node_names(source: &dyn MachineReportSource) -> Vec<String> {
    let mut names = source.node_names();
    names.sort();
    names.truncate(MAX_MACHINES);
    names
}

/// Requests the reports of all nodes periodically. Each report is shown as soon as it arrives.
pub async fn collect_reports(
    source: &dyn MachineReportSource,
    usage: &dyn UsageSource,
    cache: &watch::Sender<MachineCache>,
    ledger: &watch::Sender<LedgerReport>,
) {
    loop {
        let names = list_node_names(source);
        cache.send_if_modified(|cache| cache.retain_nodes(&names));
        tokio::join!(
            // The rules depend on the time, so this also wakes the renderer if nothing has changed.
            async { drop(ledger.send_replace(source.fetch_ledger().await)) },
            join_all(names.iter().map(|name| update_report(source, cache, name))),
            join_all(names.iter().map(|name| update_usage_report(usage, cache, name))),
        );
        cache.send_if_modified(|cache| !std::mem::replace(&mut cache.is_complete, true));
        sleep(REPORT_INTERVAL).await;
    }
}

async fn update_report(source: &dyn MachineReportSource, cache: &watch::Sender<MachineCache>, name: &str) {
    let report = fetch_report(source, name, REPORT_TIMEOUT).await;
    cache.send_if_modified(|cache| cache.set_report(name, report));
}

async fn update_usage_report(source: &dyn UsageSource, cache: &watch::Sender<MachineCache>, name: &str) {
    let report = timeout(REPORT_TIMEOUT, source.fetch_usage(name)).await.ok().flatten();
    cache.send_if_modified(|cache| cache.set_usage_report(name, report));
}

async fn fetch_report(
    source: &dyn MachineReportSource,
    name: &str,
    limit: Duration,
) -> Option<MachineReport> {
    timeout(limit, source.fetch_report(name)).await.ok().flatten()
}
