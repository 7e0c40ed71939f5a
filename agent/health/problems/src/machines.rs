//! The reports of all nodes about their machines, pods and volumes.

use std::collections::{BTreeMap, BTreeSet};

use machine_monitor::{DAY_SAMPLES, HOUR_SAMPLES, MachineReport, PodUsageSample};
use problem_kinds::{FaultImpact, NodeFault, ObjectFault, ProblemKind};
use resources::values::time::format_duration_without_years;
use serde::Serialize;
use sys::format_size;

use crate::diagnosis::{MachineCondition, machine_conditions};
use crate::rows::PodRow;
use crate::text::{sanitize_message, sanitize_name, sanitize_optional_name};
use crate::usage::NodeUsageReport;

const SECONDS_PER_DAY: u64 = 24 * 3600;
/// Limits the faults in one report. A node has fewer checks, so a valid report loses no fault.
const MAX_FAULTS: usize = 32;
/// This limits the memory that the report of one node can take.
const MAX_OBJECT_FAULTS: usize = 200;

/// What the page shows of a machine.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct MachineSummary {
    pub name: String,
    #[serde(flatten)]
    pub report: MachineReport,
}

/// The reports that the nodes sent last.
#[derive(Debug, Default)]
pub struct MachineCache {
    machines: BTreeMap<String, MachineSummary>,
    usage_reports: BTreeMap<String, NodeUsageReport>,
    /// The nodes that were asked, and have sent no report.
    silent_nodes: BTreeSet<String>,
    /// Whether all nodes have been asked since the first viewer came.
    pub is_complete: bool,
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
            fault.message = sanitize_message(&fault.message);
            *fault = fault.clone().with_remedy(fault.remedy().sanitized(sanitize_message));
        }
        report.object_faults =
            report.object_faults.iter().take(MAX_OBJECT_FAULTS).map(sanitize_object_fault).collect();
        Self { name: sanitize_name(name), report }
    }

    pub fn board(&self) -> String {
        sanitize_optional_name(self.report.board.as_deref())
    }

    pub(crate) fn find_fault(&self, kind: ProblemKind) -> Option<&NodeFault> {
        self.report.faults.iter().find(|fault| fault.is(kind))
    }

    /// Whether the node cannot write to its data directory.
    pub(crate) fn has_failed_disk(&self) -> bool {
        self.report.storage.is_read_only == Some(true) || self.find_fault(ProblemKind::ReadOnlyDisk).is_some()
    }

    pub(crate) fn is_symptom_of_failed_disk(&self, reason: &str) -> bool {
        use ProblemKind::{DiskFull, DiskStalled, DiskWriteFailed, FileSystemErrors, NodeFilesDamaged};
        let symptoms = [DiskFull, DiskStalled, DiskWriteFailed, FileSystemErrors, NodeFilesDamaged];
        self.has_failed_disk() && symptoms.iter().any(|kind| kind.reason() == reason)
    }

    pub fn conditions(&self) -> Vec<MachineCondition> {
        machine_conditions(&self.report)
    }

    /// Whether the fault with this name is part of each start of a node.
    pub fn is_start_fault(&self, name: &str) -> bool {
        self.report.faults.iter().any(|fault| fault.name == name && fault.impact == FaultImpact::Starting)
    }

    /// Names and values for the node's page, such as `Memory used` and `1.2 of 3.7 GiB`.
    pub fn facts(&self) -> Vec<(&'static str, String)> {
        let amounts = &self.report.amounts;
        let used = |available: Option<u64>, total: Option<u64>| {
            let (Some(available), Some(total)) = (available, total) else {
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
    /// Drops the reports of all other nodes. Returns whether the list of machines changed.
    pub fn retain_nodes(&mut self, names: &[String]) -> bool {
        let old_count = self.machines.len();
        self.machines.retain(|name, _| names.contains(name));
        self.usage_reports.retain(|name, _| names.contains(name));
        self.silent_nodes.retain(|name| names.contains(name));
        self.machines.len() != old_count
    }

    pub fn machine(&self, name: &str) -> Option<&MachineSummary> {
        self.machines.get(name)
    }

    /// With the name of the node that has reported each fault.
    pub fn object_faults(&self) -> impl Iterator<Item = (&str, &ObjectFault)> {
        self.machines().flat_map(|machine| {
            machine.report.object_faults.iter().map(|fault| (machine.name.as_str(), fault))
        })
    }

    pub fn silent_nodes(&self) -> &BTreeSet<String> {
        &self.silent_nodes
    }

    /// Sorted by name.
    pub fn machines(&self) -> impl Iterator<Item = &MachineSummary> {
        self.machines.values()
    }

    /// With the name of each node.
    pub fn usage_reports(&self) -> impl Iterator<Item = (&str, &NodeUsageReport)> {
        self.usage_reports.iter().map(|(name, report)| (name.as_str(), report))
    }

    /// Only the pod's own node counts, and only while the pod is active.
    pub fn pod_usage(&self, pod: &PodRow) -> Option<PodUsageSample> {
        let report = self.usage_reports.get(&pod.node_name).filter(|_| pod.is_active())?;
        report.pod_usage(&pod.namespace, &pod.name)
    }

    /// Returns whether the cache changed.
    pub fn set_usage_report(&mut self, name: &str, report: Option<NodeUsageReport>) -> bool {
        match report.map(NodeUsageReport::normalized) {
            Some(report) => self.usage_reports.insert(name.to_owned(), report.clone()) != Some(report),
            None => self.usage_reports.remove(name).is_some(),
        }
    }

    /// Returns whether the cache changed.
    pub fn set_report(&mut self, name: &str, report: Option<MachineReport>) -> bool {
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
    let mut sanitized = fault.clone().with_remedy(fault.remedy().sanitized(sanitize_message));
    for name in [&mut sanitized.kind, &mut sanitized.namespace, &mut sanitized.name, &mut sanitized.reason] {
        *name = sanitize_name(name);
    }
    sanitized
        .with_explanation(sanitize_message(&fault.explanation))
        .with_detail(sanitize_message(fault.detail.trim()))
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
