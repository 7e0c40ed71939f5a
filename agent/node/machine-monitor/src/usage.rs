//! Reads how much CPU, memory, disk and network the machine uses.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Instant;

use serde::{Deserialize, Serialize};

use crate::history::UsageSample;

/// Sizes of the machine's memory and disk, and what its network has transferred since the boot. All are bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ResourceAmounts {
    pub memory_bytes: u64,
    pub available_memory_bytes: u64,
    /// The size of the file system with the agent's state.
    pub disk_bytes: u64,
    pub available_disk_bytes: u64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
}

/// The kernel's counters at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UsageCounters {
    taken_at: Instant,
    cpu: CpuTicks,
    pub(crate) amounts: ResourceAmounts,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct CpuTicks {
    busy: u64,
    total: u64,
}

impl UsageCounters {
    pub(crate) fn read(system_root: &Path, data_dir: &Path) -> Self {
        let read = |path: &str| fs::read_to_string(system_root.join(path)).unwrap_or_default();
        let [memory_bytes, available_memory_bytes] = parse_memory(&read("proc/meminfo"));
        let [received_bytes, sent_bytes] =
            parse_transferred_bytes(&read("proc/net/dev"), &read("proc/net/route"));
        let disk = rustix::fs::statvfs(data_dir).ok();
        Self {
            taken_at: Instant::now(),
            cpu: parse_cpu_ticks(&read("proc/stat")),
            amounts: ResourceAmounts {
                memory_bytes,
                available_memory_bytes,
                disk_bytes: disk.as_ref().map_or(0, |disk| disk.f_blocks * disk.f_frsize),
                available_disk_bytes: disk.as_ref().map_or(0, |disk| disk.f_bavail * disk.f_frsize),
                received_bytes,
                sent_bytes,
            },
        }
    }

    /// The average load since earlier counters.
    pub(crate) fn usage_since(&self, earlier: &UsageCounters) -> UsageSample {
        let (amounts, earlier_amounts) = (&self.amounts, &earlier.amounts);
        let milliseconds = self.taken_at.duration_since(earlier.taken_at).as_millis().max(1);
        let bytes_per_second = |now: u64, before: u64| {
            let rate = u128::from(now.saturating_sub(before)) * 1000 / milliseconds;
            u32::try_from(rate).unwrap_or(u32::MAX)
        };
        let cpu = (
            self.cpu.busy.saturating_sub(earlier.cpu.busy),
            self.cpu.total.saturating_sub(earlier.cpu.total),
        );
        UsageSample {
            cpu: percent(cpu.0, cpu.1),
            memory: percent_used(amounts.available_memory_bytes, amounts.memory_bytes),
            disk: percent_used(amounts.available_disk_bytes, amounts.disk_bytes),
            received: bytes_per_second(amounts.received_bytes, earlier_amounts.received_bytes),
            sent: bytes_per_second(amounts.sent_bytes, earlier_amounts.sent_bytes),
        }
    }
}

fn percent_used(available: u64, total: u64) -> u8 {
    percent(total.saturating_sub(available), total)
}

fn percent(part: u64, total: u64) -> u8 {
    let percent = u128::from(part) * 100 / u128::from(total.max(1));
    u8::try_from(percent.min(100)).unwrap_or(100)
}

/// Parses the first line of `/proc/stat`. Fields 3 and 4 are the time without work; fields after 7 are part of
/// earlier ones.
fn parse_cpu_ticks(stat: &str) -> CpuTicks {
    let fields = stat.lines().next().unwrap_or_default().split_whitespace().skip(1).take(8);
    let mut ticks = CpuTicks::default();
    for (index, field) in fields.enumerate() {
        let count: u64 = field.parse().unwrap_or(0);
        ticks.total += count;
        ticks.busy += if matches!(index, 3 | 4) { 0 } else { count };
    }
    ticks
}

/// Returns the total and the available memory in bytes.
fn parse_memory(meminfo: &str) -> [u64; 2] {
    ["MemTotal:", "MemAvailable:"].map(|name| {
        let value = meminfo.lines().find_map(|line| line.strip_prefix(name));
        let kibibytes = value.and_then(|value| value.trim().trim_end_matches(" kB").parse::<u64>().ok());
        kibibytes.unwrap_or(0) * 1024
    })
}

/// Returns the bytes that the machine has received from and sent to its network. Only interfaces with a default
/// route count, because traffic of pods also passes the bridge and their own interfaces. Without a default route, all
/// interfaces but the loopback count.
fn parse_transferred_bytes(devices: &str, routes: &str) -> [u64; 2] {
    let default_interfaces: BTreeSet<&str> = routes
        .lines()
        .filter_map(|line| {
            let mut fields = line.split_whitespace();
            let (interface, destination) = (fields.next()?, fields.next()?);
            (destination == "00000000").then_some(interface)
        })
        .collect();
    let mut sums = [0, 0];
    for line in devices.lines() {
        let Some((name, counters)) = line.split_once(':') else { continue };
        let name = name.trim();
        let is_counted =
            if default_interfaces.is_empty() { name != "lo" } else { default_interfaces.contains(name) };
        let counters: Vec<u64> = counters.split_whitespace().map_while(|field| field.parse().ok()).collect();
        if let (true, [received, .., sent, _, _, _, _, _, _, _]) = (is_counted, &counters[..]) {
            sums[0] += received;
            sums[1] += sent;
        }
    }
    sums
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const NET_DEV: &str = "Inter-|   Receive                                                |  Transmit\n \
        face |bytes    packets errs drop fifo frame compressed multicast|bytes    packets errs drop fifo colls carrier compressed\n    \
        lo: 500 1 0 0 0 0 0 0 500 1 0 0 0 0 0 0\n  eth0: 1000 16 1 2 0 0 0 3 4096 17 5 6 0 0 0 0\n \
        vethab: 70 16 1 2 0 0 0 3 80 17 5 6 0 0 0 0\n";

    #[test]
    fn traffic_of_pods_is_not_counted_twice() {
        let routes = "Iface\tDestination\tGateway\neth0\t00000000\t0101A8C0\nbramble0\t0000010A\t00000000\n";
        assert_eq!(parse_transferred_bytes(NET_DEV, routes), [1000, 4096]);
        assert_eq!(parse_transferred_bytes(NET_DEV, ""), [1070, 4176]);
    }

    #[test]
    fn memory_and_cpu_time_are_parsed() {
        let meminfo = "MemTotal:         948304 kB\nMemFree:          100 kB\nMemAvailable:     474152 kB\n";
        assert_eq!(parse_memory(meminfo), [948_304 * 1024, 474_152 * 1024]);
        let stat = "cpu  10 1 5 100 20 0 2 2 7 0\ncpu0 10 1 5 100 20 0 2 2 7 0\n";
        assert_eq!(parse_cpu_ticks(stat), CpuTicks { busy: 20, total: 140 });
    }

    #[test]
    fn usage_is_the_average_since_the_earlier_counters() {
        let earlier = UsageCounters {
            taken_at: Instant::now(),
            cpu: CpuTicks { busy: 100, total: 1000 },
            amounts: ResourceAmounts { received_bytes: 1000, sent_bytes: 5000, ..ResourceAmounts::default() },
        };
        let later = UsageCounters {
            taken_at: earlier.taken_at + Duration::from_secs(60),
            cpu: CpuTicks { busy: 150, total: 1200 },
            amounts: ResourceAmounts {
                memory_bytes: 1000,
                available_memory_bytes: 600,
                disk_bytes: 100,
                available_disk_bytes: 0,
                received_bytes: 61_000,
                // The interface was replaced, so its counter began again.
                sent_bytes: 10,
            },
        };
        let expected = UsageSample { cpu: 25, memory: 40, disk: 100, received: 1000, sent: 0 };
        assert_eq!(later.usage_since(&earlier), expected);
    }
}
