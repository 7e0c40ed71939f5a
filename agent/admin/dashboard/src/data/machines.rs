//! Collects the reports of all nodes about their machines, pods and volumes, while a user views the pages.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use machine_monitor::{DAY_SAMPLES, FaultImpact, HOUR_SAMPLES, MachineReport, ObjectFault, PodUsageSample};
use resources::values::time::format_duration_without_years;
use serde::Serialize;
use sys::format_size;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::data::usage::{NodeUsageReport, UsageSource};
use crate::diagnosis::{Diagnosis, MachineCondition, diagnose_fault, machine_conditions};
use crate::pages::chart::{UsageChart, draw_machine_charts};
use crate::pages::text::{MAX_MESSAGE_CHARS, sanitize_name, sanitize_optional_name, sanitize_text};
use crate::rows::PodRow;

/// The load changes only once a minute, but a fault has to show sooner.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
pub(crate) const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for a command or a scrape, which a node that is off must not delay much.
pub(crate) const QUICK_REPORT_TIMEOUT: Duration = Duration::from_secs(1);
const SECONDS_PER_DAY: u64 = 24 * 3600;
/// The page shows at most this many machines.
const MAX_MACHINES: usize = 128;
/// Limits the faults in one report. A node has fewer checks, so a valid report loses no fault.
const MAX_FAULTS: usize = 32;
/// This limits the memory that the report of one node can take.
const MAX_OBJECT_FAULTS: usize = 200;

/// Provides the reports of the nodes' machines.
#[async_trait::async_trait]
pub trait MachineReportSource: Send + Sync + 'static {
    /// Returns the names of the cluster's nodes.
    fn node_names(&self) -> Vec<String>;
    /// Requests the report of a node. Returns `None` if the node does not answer, or if its agent is too old.
    async fn fetch_report(&self, node_name: &str) -> Option<MachineReport>;
}

/// What the page shows of a machine.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct MachineSummary {
    pub(crate) name: String,
    #[serde(flatten)]
    pub(crate) report: MachineReport,
}

/// The reports that the nodes sent last.
#[derive(Debug, Default)]
pub(crate) struct MachineCache {
    machines: BTreeMap<String, MachineSummary>,
    usage_reports: BTreeMap<String, NodeUsageReport>,
    /// The nodes that were asked, and have sent no report.
    silent_nodes: BTreeSet<String>,
    /// Whether all nodes have been asked since the first viewer came.
    pub(crate) is_complete: bool,
}

impl MachineSummary {
    /// Limits and sanitizes what another node has sent.
    fn new(name: &str, mut report: MachineReport) -> Self {
        report.board = report.board.map(|board| sanitize_name(&board));
        report.boot_slot = report.boot_slot.filter(char::is_ascii_alphabetic);
        if let Some(writes) = &mut report.disk_writes {
            writes.disk = sanitize_name(&writes.disk);
        }
        report.last_hour.truncate(HOUR_SAMPLES);
        report.last_day.truncate(DAY_SAMPLES);
        report.faults.truncate(MAX_FAULTS);
        for fault in &mut report.faults {
            fault.name = sanitize_name(&fault.name);
            fault.message = sanitize_text(&fault.message, MAX_MESSAGE_CHARS);
            fault.remedy = sanitize_text(&fault.remedy, MAX_MESSAGE_CHARS);
        }
        report.object_faults =
            report.object_faults.iter().take(MAX_OBJECT_FAULTS).map(sanitize_object_fault).collect();
        Self { name: sanitize_name(name), report }
    }

    pub(crate) fn board(&self) -> String {
        sanitize_optional_name(self.report.board.as_deref())
    }

    pub(crate) fn conditions(&self) -> Vec<MachineCondition> {
        machine_conditions(&self.report)
    }

    /// Returns the name and the diagnosis of the first fault that keeps the node from running pods.
    pub(crate) fn fault_that_stops_pods(&self) -> Option<(&str, Diagnosis)> {
        let fault = self.report.faults.iter().find(|fault| fault.impact == FaultImpact::Pods)?;
        Some((&fault.name, diagnose_fault(fault)))
    }

    /// Whether the fault with this name is part of each start of a node.
    pub(crate) fn is_start_fault(&self, name: &str) -> bool {
        self.report.faults.iter().any(|fault| fault.name == name && fault.impact == FaultImpact::Starting)
    }

    pub(crate) fn charts_of_hour(&self) -> Vec<UsageChart> {
        draw_machine_charts(&self.report.last_hour, HOUR_SAMPLES)
    }

    pub(crate) fn charts_of_day(&self) -> Vec<UsageChart> {
        draw_machine_charts(&self.report.last_day, DAY_SAMPLES)
    }

    /// Names and values for the node's page, such as `Memory used` and `1.2 of 3.7 GiB`.
    pub(crate) fn facts(&self) -> Vec<(&'static str, String)> {
        let amounts = &self.report.amounts;
        let used = |available: Option<u64>, total: Option<u64>| {
            // Older agents send a total of 0 if they cannot read it.
            let (Some(available), Some(total @ 1..)) = (available, total) else {
                return "unknown".to_owned();
            };
            let gibibytes = |bytes: u64| bytes as f64 / f64::from(1 << 30);
            format!("{:.1} of {:.1} GiB", gibibytes(total.saturating_sub(available)), gibibytes(total))
        };
        let unknown = || "unknown".to_owned();
        let uptime = self.report.uptime_seconds.and_then(|seconds| i64::try_from(seconds).ok());
        let writes = self.report.disk_writes.as_ref();
        let mut facts = vec![
            ("Memory used", used(amounts.available_memory_bytes, amounts.memory_bytes)),
            ("Disk used", used(amounts.available_disk_bytes, amounts.disk_bytes)),
            (
                "Writes per day",
                writes.map_or_else(unknown, |_| {
                    self.writes_per_day().unwrap_or_else(|| "known after an hour".to_owned())
                }),
            ),
            (
                "Written since boot",
                writes.map_or_else(unknown, |w| format!("{} to {}", format_size(w.bytes), w.disk)),
            ),
            ("Uptime", uptime.map_or_else(unknown, format_duration_without_years)),
        ];
        facts.extend(self.report.boot_slot.map(|slot| ("Slot", slot.to_string())));
        facts
    }

    /// Until the agent has run for a day, the value is extrapolated. Less than an hour would mostly show the pulls of
    /// images after a boot.
    fn writes_per_day(&self) -> Option<String> {
        let rates: Vec<u64> =
            self.report.last_day.iter().filter_map(|sample| sample.written.map(u64::from)).collect();
        let count = rates.len() as u64;
        let bytes = format_size((rates.iter().sum::<u64>() * SECONDS_PER_DAY).checked_div(count)?);
        match count * 24 / DAY_SAMPLES as u64 {
            0 => None,
            hours @ ..24 => Some(format!("{bytes}, estimated from {hours}h")),
            _ => Some(bytes),
        }
    }
}

impl MachineCache {
    /// Requests the report of only one node.
    pub(crate) async fn fetch_machine(source: &dyn MachineReportSource, name: &str) -> Self {
        let report = fetch_report(source, name, REPORT_TIMEOUT).await;
        let mut cache = Self::default();
        cache.set_report(name, report);
        cache
    }

    /// Requests the reports of all machines once.
    pub(crate) async fn fetch_all_machines(source: &dyn MachineReportSource, limit: Duration) -> Self {
        let names = list_node_names(source);
        let reports = join_all(names.iter().map(|name| fetch_report(source, name, limit))).await;
        let mut cache = Self::default();
        for (name, report) in names.iter().zip(reports) {
            cache.set_report(name, report);
        }
        cache
    }

    /// Requests the usage reports of the nodes that have answered before.
    pub(crate) async fn fetch_usage_reports(&mut self, source: &dyn UsageSource, limit: Duration) {
        let names: Vec<String> = self.machines.keys().cloned().collect();
        let reports = join_all(names.iter().map(|name| timeout(limit, source.fetch_usage(name)))).await;
        for (name, report) in names.iter().zip(reports) {
            self.set_usage_report(name, report.ok().flatten());
        }
    }

    pub(crate) fn machine(&self, name: &str) -> Option<&MachineSummary> {
        self.machines.get(name)
    }

    /// With the name of the node that has reported each fault.
    pub(crate) fn object_faults(&self) -> impl Iterator<Item = (&str, &ObjectFault)> {
        self.machines().flat_map(|machine| {
            machine.report.object_faults.iter().map(|fault| (machine.name.as_str(), fault))
        })
    }

    pub(crate) fn silent_nodes(&self) -> &BTreeSet<String> {
        &self.silent_nodes
    }

    /// Sorted by name.
    pub(crate) fn machines(&self) -> impl Iterator<Item = &MachineSummary> {
        self.machines.values()
    }

    /// With the name of each node.
    pub(crate) fn usage_reports(&self) -> impl Iterator<Item = (&str, &NodeUsageReport)> {
        self.usage_reports.iter().map(|(name, report)| (name.as_str(), report))
    }

    /// Only the pod's own node counts, and only while the pod is active.
    pub(crate) fn pod_usage(&self, pod: &PodRow) -> Option<PodUsageSample> {
        let report = self.usage_reports.get(&pod.node_name).filter(|_| pod.is_active())?;
        report.pod_usage(&pod.namespace, &pod.name)
    }

    /// Returns whether the cache changed.
    pub(crate) fn set_usage_report(&mut self, name: &str, report: Option<NodeUsageReport>) -> bool {
        match report.map(NodeUsageReport::normalized) {
            Some(report) => self.usage_reports.insert(name.to_owned(), report.clone()) != Some(report),
            None => self.usage_reports.remove(name).is_some(),
        }
    }

    /// Returns whether the cache changed.
    pub(crate) fn set_report(&mut self, name: &str, report: Option<MachineReport>) -> bool {
        let Some(report) = report else {
            self.machines.remove(name);
            return self.silent_nodes.insert(name.to_owned());
        };
        self.silent_nodes.remove(name);
        let machine = MachineSummary::new(name, report);
        self.machines.insert(name.to_owned(), machine.clone()) != Some(machine)
    }
}

fn sanitize_object_fault(fault: &ObjectFault) -> ObjectFault {
    ObjectFault {
        kind: sanitize_name(&fault.kind),
        namespace: sanitize_name(&fault.namespace),
        name: sanitize_name(&fault.name),
        reason: sanitize_name(&fault.reason),
        explanation: sanitize_text(&fault.explanation, MAX_MESSAGE_CHARS),
        next_step: sanitize_text(&fault.next_step, MAX_MESSAGE_CHARS),
        detail: sanitize_text(fault.detail.trim(), MAX_MESSAGE_CHARS),
        update_impact: fault.update_impact,
    }
}

fn list_node_names(source: &dyn MachineReportSource) -> Vec<String> {
    let mut names = source.node_names();
    names.sort();
    names.truncate(MAX_MACHINES);
    names
}

/// Requests the reports of all nodes periodically. Each report is shown as soon as it arrives.
pub(crate) async fn collect_reports(
    source: &dyn MachineReportSource,
    usage: &dyn UsageSource,
    cache: &watch::Sender<MachineCache>,
) {
    loop {
        let names = list_node_names(source);
        cache.send_if_modified(|cache| {
            let old_count = cache.machines.len();
            cache.machines.retain(|name, _| names.contains(name));
            cache.usage_reports.retain(|name, _| names.contains(name));
            cache.silent_nodes.retain(|name| names.contains(name));
            cache.machines.len() != old_count
        });
        tokio::join!(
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

#[cfg(test)]
mod tests {
    use machine_monitor::UsageSample;

    use super::*;

    #[test]
    fn writes_per_day_are_estimated_after_an_hour() {
        let writes = |samples: usize| {
            let last_day = vec![UsageSample { written: Some(1024), ..UsageSample::default() }; samples];
            MachineSummary::new("pi", MachineReport { last_day, ..MachineReport::default() }).writes_per_day()
        };
        assert_eq!((writes(0), writes(3)), (None, None));
        assert_eq!(writes(9).as_deref(), Some("84 MiB, estimated from 2h"));
        assert_eq!(writes(DAY_SAMPLES).as_deref(), Some("84 MiB"));
    }
}
