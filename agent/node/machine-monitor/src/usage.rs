//! Reads how much CPU, memory, disk and network the machine uses.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Instant;

use serde::{Deserialize, Serialize};
use sys::{CpuTicks, InterfaceStats, MachineMemory};

use crate::disk_writes::{DiskWrites, read_disk_writes};
use crate::history::UsageSample;

/// Sizes of the machine's memory and disk, and what its network has transferred since the boot. All are bytes. Values
/// that could not be read are `None`. They are left out of the JSON, because older agents refuse `null`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ResourceAmounts {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub available_memory_bytes: Option<u64>,
    /// The size of the file system with the agent's state.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub available_disk_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub received_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sent_bytes: Option<u64>,
}

/// The kernel's counters at one moment.
#[derive(Clone, Debug)]
pub(crate) struct UsageCounters {
    taken_at: Instant,
    cpu: Option<CpuTicks>,
    pub(crate) amounts: ResourceAmounts,
    pub(crate) disk_writes: Option<DiskWrites>,
}

impl UsageCounters {
    pub(crate) fn read(system_root: &Path, data_dir: &Path) -> Self {
        let proc_dir = system_root.join("proc");
        let memory = MachineMemory::read(&proc_dir);
        let transferred = InterfaceStats::read_all(&proc_dir)
            .zip(fs::read_to_string(proc_dir.join("net/route")).ok())
            .map(|(interfaces, routes)| sum_transferred_bytes(&interfaces, &routes));
        let disk = rustix::fs::statvfs(data_dir).ok();
        Self {
            taken_at: Instant::now(),
            cpu: CpuTicks::read(&proc_dir),
            disk_writes: read_disk_writes(system_root, data_dir),
            amounts: ResourceAmounts {
                memory_bytes: memory.map(|memory| memory.total_bytes),
                available_memory_bytes: memory.and_then(|memory| memory.available_bytes),
                disk_bytes: disk.as_ref().map(|disk| disk.f_blocks * disk.f_frsize),
                available_disk_bytes: disk.as_ref().map(|disk| disk.f_bavail * disk.f_frsize),
                received_bytes: transferred.map(|[received, _]| received),
                sent_bytes: transferred.map(|[_, sent]| sent),
            },
        }
    }

    /// The average load since earlier counters.
    pub(crate) fn usage_since(&self, earlier: &UsageCounters) -> UsageSample {
        let (amounts, earlier_amounts) = (&self.amounts, &earlier.amounts);
        let milliseconds = self.taken_at.duration_since(earlier.taken_at).as_millis().max(1);
        let bytes_per_second = |now: Option<u64>, before: Option<u64>| {
            let rate = u128::from(now?.saturating_sub(before?)) * 1000 / milliseconds;
            Some(u32::try_from(rate).unwrap_or(u32::MAX))
        };
        let written_bytes = |counters: &Self| counters.disk_writes.as_ref().map(|writes| writes.bytes);
        UsageSample {
            cpu: self.cpu.zip(earlier.cpu).map(|(now, before)| {
                percent(now.busy.saturating_sub(before.busy), now.total.saturating_sub(before.total))
            }),
            memory: percent_used(amounts.available_memory_bytes, amounts.memory_bytes),
            disk: percent_used(amounts.available_disk_bytes, amounts.disk_bytes),
            received: bytes_per_second(amounts.received_bytes, earlier_amounts.received_bytes),
            sent: bytes_per_second(amounts.sent_bytes, earlier_amounts.sent_bytes),
            written: bytes_per_second(written_bytes(self), written_bytes(earlier)),
        }
    }
}

fn percent_used(available: Option<u64>, total: Option<u64>) -> Option<u8> {
    Some(percent(total?.saturating_sub(available?), total?))
}

fn percent(part: u64, total: u64) -> u8 {
    let percent = u128::from(part) * 100 / u128::from(total.max(1));
    u8::try_from(percent.min(100)).unwrap_or(100)
}

/// Returns the bytes that the machine has received from and sent to its network. Only interfaces with a default
/// route count, because traffic of pods also passes the bridge and their own interfaces. Without a default route, all
/// interfaces but the loopback count.
fn sum_transferred_bytes(interfaces: &[InterfaceStats], routes: &str) -> [u64; 2] {
    let default_interfaces: BTreeSet<&str> = routes
        .lines()
        .filter_map(|line| {
            let mut fields = line.split_whitespace();
            let (interface, destination) = (fields.next()?, fields.next()?);
            (destination == "00000000").then_some(interface)
        })
        .collect();
    let mut sums = [0, 0];
    for interface in interfaces {
        if default_interfaces.is_empty() || default_interfaces.contains(interface.name.as_str()) {
            sums[0] += interface.received.bytes;
            sums[1] += interface.transmitted.bytes;
        }
    }
    sums
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sys::TrafficCounters;

    use super::*;

    #[test]
    fn traffic_of_pods_is_not_counted_twice() {
        let counters = |bytes| TrafficCounters { bytes, ..TrafficCounters::default() };
        let interfaces = [("eth0", 1000, 4096), ("vethab", 70, 80)].map(|(name, received, sent)| {
            InterfaceStats { name: name.into(), received: counters(received), transmitted: counters(sent) }
        });
        let routes = "Iface\tDestination\tGateway\neth0\t00000000\t0101A8C0\nbramble0\t0000010A\t00000000\n";
        assert_eq!(sum_transferred_bytes(&interfaces, routes), [1000, 4096]);
        assert_eq!(sum_transferred_bytes(&interfaces, ""), [1070, 4176]);
    }

    #[test]
    fn usage_is_the_average_since_the_earlier_counters() {
        let earlier = UsageCounters {
            taken_at: Instant::now(),
            cpu: Some(CpuTicks { busy: 100, total: 1000 }),
            disk_writes: Some(DiskWrites { disk: "sda".into(), bytes: 1000 }),
            amounts: ResourceAmounts {
                received_bytes: Some(1000),
                sent_bytes: Some(5000),
                ..ResourceAmounts::default()
            },
        };
        let later = UsageCounters {
            taken_at: earlier.taken_at + Duration::from_secs(60),
            cpu: Some(CpuTicks { busy: 150, total: 1200 }),
            disk_writes: Some(DiskWrites { disk: "sda".into(), bytes: 7000 }),
            amounts: ResourceAmounts {
                memory_bytes: Some(1000),
                available_memory_bytes: Some(600),
                disk_bytes: Some(100),
                available_disk_bytes: Some(0),
                received_bytes: Some(61_000),
                // The interface was replaced, so its counter began again.
                sent_bytes: Some(10),
            },
        };
        let expected = UsageSample {
            cpu: Some(25),
            memory: Some(40),
            disk: Some(100),
            received: Some(1000),
            sent: Some(0),
            written: Some(100),
        };
        assert_eq!(later.usage_since(&earlier), expected);
    }

    #[test]
    fn unreadable_counters_are_unknown() {
        let missing = Path::new("/does/not/exist");
        let counters = UsageCounters::read(missing, missing);
        assert_eq!(serde_json::to_string(&counters.amounts).unwrap(), "{}");
        assert_eq!(serde_json::to_string(&counters.usage_since(&counters)).unwrap(), "{}");
    }
}
