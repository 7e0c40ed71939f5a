//! Reads statistics of the machine, of network namespaces and of the agent from `/proc`.

use std::fs;
use std::path::Path;

use jiff::Timestamp;
use sys::{CLUSTER_INTERFACE_PREFIX, InterfaceStats};

/// Returns the interfaces in the network namespace of a process, without the loopback interface.
pub fn read_interfaces(pid: u32) -> Vec<InterfaceStats> {
    InterfaceStats::read_all(Path::new(&format!("/proc/{pid}"))).unwrap_or_default()
}

/// Leaves out the interfaces of the pod network, whose traffic is also counted for pods or for another interface.
pub fn read_node_interfaces() -> Vec<InterfaceStats> {
    let mut interfaces = read_interfaces(std::process::id());
    interfaces.retain(|interface| !interface.name.starts_with(CLUSTER_INTERFACE_PREFIX));
    interfaces
}

/// Finds the number after a key in a file with one key on each line.
fn find_number(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        words.next().filter(|word| *word == key)?;
        words.next()?.parse().ok()
    })
}

/// Returns how many processes the OOM killer has ended since the boot.
pub fn read_oom_kills() -> Option<u64> {
    find_number(&fs::read_to_string("/proc/vmstat").ok()?, "oom_kill")
}

pub fn read_boot_time() -> Option<Timestamp> {
    let seconds = find_number(&fs::read_to_string("/proc/stat").ok()?, "btime")?;
    Timestamp::from_second(seconds.try_into().ok()?).ok()
}

/// What the agent's own process uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AgentProcessStats {
    pub started_at: Timestamp,
    pub cpu_nanos: u64,
    pub resident_bytes: u64,
    pub virtual_bytes: u64,
    pub open_files: u64,
}

impl AgentProcessStats {
    pub fn read() -> Option<AgentProcessStats> {
        let text = fs::read_to_string("/proc/self/stat").ok()?;
        // The second field is the name of the program in parentheses, which can contain spaces.
        let fields: Vec<&str> = text.rsplit_once(") ")?.1.split(' ').collect();
        // The numbers are those in proc_pid_stat(5).
        let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
        let nanos_per_tick = 1_000_000_000 / rustix::param::clock_ticks_per_second();
        let start_after_boot = std::time::Duration::from_nanos(field(22)? * nanos_per_tick);
        Some(AgentProcessStats {
            started_at: read_boot_time()?.checked_add(start_after_boot).ok()?,
            cpu_nanos: (field(14)? + field(15)?) * nanos_per_tick,
            resident_bytes: field(24)? * rustix::param::page_size() as u64,
            virtual_bytes: field(23)?,
            open_files: fs::read_dir("/proc/self/fd").ok()?.count() as u64,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_the_running_kernel_are_understood() {
        let process = AgentProcessStats::read().unwrap();
        let age = Timestamp::now().duration_since(process.started_at).as_secs();
        assert!((0..3600).contains(&age), "{process:?}");
        assert!((1 << 20..process.virtual_bytes).contains(&process.resident_bytes), "{process:?}");
        assert!(read_oom_kills().is_some());
    }
}
