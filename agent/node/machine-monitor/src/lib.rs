//! The state of this machine: board, temperature, power supply, clock and storage, and its load during the last
//! hour and day. `PodMonitor` keeps the same history of its pods, and `WorkloadMonitor` what outlives them.
//!
//! ```text
//!     /proc ──once a minute──▶ history (in memory) ─┐
//!     /sys  ───────on request──────────────────────┴▶ MachineReport ──▶ status pages of all nodes, metrics
//! ```
//!
//! Values that a machine does not provide are left out. Nothing is stored on disk: the history begins again after a
//! restart of the agent.

mod disk_writes;
mod disks;
mod history;
mod metrics;
mod pods;
mod sensors;
mod usage;
mod workloads;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use problem_kinds::{NodeFault, ObjectFault, PageSighting};
use serde::{Deserialize, Serialize};

pub use disk_writes::DiskWrites;
pub use disks::{DiskKind, MountedDisk};
pub use history::{DAY_SAMPLES, HOUR_SAMPLES, UsageSample};
pub use pods::{CurrentPodUsage, MAX_MEASURED_PODS, PodMonitor, PodUsageHistory, PodUsageSample};
pub use sensors::{PowerAlarm, StorageHealth, read_board_model};
pub use usage::ResourceAmounts;
pub use workloads::{EndedContainer, PodCounters, WorkloadHistory, WorkloadKey, WorkloadMonitor};

use history::UsageHistory;
use sensors::PowerAlarms;
use usage::UsageCounters;

/// How often the load is measured.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(60);
/// How often the alarms of the power supply are read for each sample of the load. The kernel forgets an alarm after a
/// few seconds.
const ALARM_READINGS_PER_SAMPLE: u32 = 6;
/// In degrees Celsius.
const THROTTLING_TEMPERATURE: f64 = 80.0;

/// What a node reports about its machine. Nodes with other versions of the agent read it, so fields are only added.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MachineReport {
    /// The model of the board, such as `Raspberry Pi 4 Model B Rev 1.4`.
    pub board: Option<String>,
    /// The temperature of the hottest sensor.
    pub temperature_celsius: Option<f64>,
    /// Whether the voltage of the power supply is too low.
    pub under_voltage: Option<PowerAlarm>,
    /// Whether the firmware slows down the CPU, because the machine is too hot or has too little power.
    pub throttling: Option<PowerAlarm>,
    /// Whether a time server sets the clock.
    pub is_clock_synchronized: Option<bool>,
    pub uptime_seconds: Option<u64>,
    /// The letter of the card's slot that runs.
    pub boot_slot: Option<char>,
    pub disk_writes: Option<DiskWrites>,
    pub storage: StorageHealth,
    pub amounts: ResourceAmounts,
    /// One sample for each of the last 60 minutes, oldest first.
    pub last_hour: Vec<UsageSample>,
    /// One sample for each quarter of an hour of the last day, oldest first.
    pub last_day: Vec<UsageSample>,
    /// The faults that the node's agent has found.
    pub faults: Vec<NodeFault>,
    /// The faults of objects that the node's agent has found.
    pub object_faults: Vec<ObjectFault>,
    /// The reasons of object faults whose absence proves nothing yet, because their reporters have just started or wait for a delay.
    pub unjudged_reasons: Vec<String>,
    /// Some of the pages that the node's ingress has recently served.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub served_pages: Vec<PageSighting>,
    pub agent_uptime_seconds: Option<u64>,
    /// The ID of this boot, if a power cut or a reset has ended the previous boot.
    pub unclean_boot_id: Option<String>,
}

impl MachineReport {
    /// Reads the sensors of a machine. `system_root` is the directory with its `proc` and `sys`, and `data_dir` that with
    /// the state of the agent. The report has no history.
    pub fn read(system_root: &Path, data_dir: &Path) -> Self {
        let PowerAlarms { under_voltage, throttling } = sensors::read_power_alarms(system_root);
        let UsageCounters { amounts, disk_writes, .. } = UsageCounters::read(system_root, data_dir);
        Self {
            board: sensors::read_board_model(system_root),
            temperature_celsius: sensors::read_temperature(system_root),
            under_voltage,
            throttling,
            is_clock_synchronized: sys::is_clock_synchronized(),
            storage: sensors::read_storage_health(system_root, data_dir),
            uptime_seconds: sensors::read_uptime_seconds(system_root),
            boot_slot: sensors::read_boot_slot(system_root),
            disk_writes,
            amounts,
            ..Self::default()
        }
    }

    /// Whether the machine is so hot that the firmware of a Raspberry Pi slows down the CPU.
    pub fn is_too_hot(&self) -> bool {
        self.temperature_celsius.is_some_and(|temperature| temperature >= THROTTLING_TEMPERATURE)
    }
}

/// Measures the load of this machine and reads its sensors. Clones share the history.
#[derive(Clone, Debug)]
pub struct MachineMonitor(Arc<MonitorState>);

#[derive(Debug)]
struct MonitorState {
    /// The directory with `proc` and `sys`. Tests use another one than `/`.
    system_root: PathBuf,
    /// The file system with this directory is monitored.
    data_dir: PathBuf,
    history: Mutex<UsageHistory<UsageSample>>,
    /// The alarms since the start of the agent.
    alarms: Mutex<PowerAlarms>,
}

impl MachineMonitor {
    /// `data_dir` is the directory with the state of the agent.
    pub fn new(data_dir: &Path) -> Self {
        Self::with_system_root(Path::new("/"), data_dir)
    }

    fn with_system_root(system_root: &Path, data_dir: &Path) -> Self {
        Self(Arc::new(MonitorState {
            system_root: system_root.to_owned(),
            data_dir: data_dir.to_owned(),
            history: Mutex::default(),
            alarms: Mutex::default(),
        }))
    }

    /// Measures the load once a minute until the future is dropped.
    pub async fn run(self) {
        let Some(alarms) = self.run_blocking(MonitorState::read_alarms).await else { return };
        let Some(mut last_counters) = self.run_blocking(MonitorState::read_counters).await else { return };
        let readings = if alarms == PowerAlarms::default() { 1 } else { ALARM_READINGS_PER_SAMPLE };
        loop {
            for _ in 0..readings {
                tokio::time::sleep(SAMPLE_INTERVAL / readings).await;
                self.run_blocking(MonitorState::read_alarms).await;
            }
            let Some(counters) = self.run_blocking(MonitorState::read_counters).await else { return };
            self.0.history.lock().add_sample(counters.usage_since(&last_counters));
            last_counters = counters;
        }
    }

    /// Reads the sensors, and returns them with the history.
    pub async fn report(&self) -> MachineReport {
        self.run_blocking(MonitorState::read_report).await.unwrap_or_default()
    }

    /// Reads files on another thread, since some sensors need milliseconds. Returns `None` during the shutdown.
    async fn run_blocking<T: Send + 'static>(&self, read: fn(&MonitorState) -> T) -> Option<T> {
        let state = self.0.clone();
        tokio::task::spawn_blocking(move || read(&state)).await.ok()
    }
}

impl MonitorState {
    fn read_counters(&self) -> UsageCounters {
        UsageCounters::read(&self.system_root, &self.data_dir)
    }

    fn read_alarms(&self) -> PowerAlarms {
        self.add_earlier_alarms(sensors::read_power_alarms(&self.system_root))
    }

    fn add_earlier_alarms(&self, current_alarms: PowerAlarms) -> PowerAlarms {
        let mut alarms = self.alarms.lock();
        *alarms = current_alarms.with_earlier(*alarms);
        *alarms
    }

    fn read_report(&self) -> MachineReport {
        let report = MachineReport::read(&self.system_root, &self.data_dir);
        let (under_voltage, throttling) = (report.under_voltage, report.throttling);
        let PowerAlarms { under_voltage, throttling } =
            self.add_earlier_alarms(PowerAlarms { under_voltage, throttling });
        let history = self.history.lock();
        MachineReport {
            under_voltage,
            throttling,
            last_hour: history.last_hour(),
            last_day: history.last_day(),
            ..report
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn report_of_a_machine_without_sensors_has_only_amounts_and_history() {
        let root = tempfile::tempdir().unwrap();
        let monitor = MachineMonitor::with_system_root(root.path(), root.path());
        monitor.0.history.lock().add_sample(UsageSample { cpu: Some(7), ..UsageSample::default() });
        let report = monitor.report().await;
        assert_eq!(report.last_hour, [UsageSample { cpu: Some(7), ..UsageSample::default() }]);
        assert!(report.amounts.disk_bytes > Some(0));
        assert_eq!(report.amounts.memory_bytes, None);
        assert_eq!((report.board, report.temperature_celsius), (None, None));
        assert_eq!((report.under_voltage, report.throttling), (None, None));
    }

    #[test]
    fn report_has_the_uptime_and_the_slot() {
        let root = tempfile::tempdir().unwrap();
        let read = || MachineReport::read(root.path(), root.path());
        assert_eq!((read().uptime_seconds, read().boot_slot), (None, None));
        std::fs::create_dir(root.path().join("proc")).unwrap();
        std::fs::write(root.path().join("proc/uptime"), "9000.57 31000.10\n").unwrap();
        std::fs::write(root.path().join("proc/cmdline"), "quiet bramble.slot=b\n").unwrap();
        assert_eq!((read().uptime_seconds, read().boot_slot), (Some(9000), Some('b')));
    }

    #[test]
    fn reports_of_other_versions_can_be_read() {
        let report: MachineReport = serde_json::from_str(
            r#"{"board":"Pi","later":{"a":1},"lastHour":[{"cpu":3,"later":1}],"throttling":{"isActive":true}}"#,
        )
        .unwrap();
        assert_eq!((report.board.as_deref(), report.last_hour[0].cpu), (Some("Pi"), Some(3)));
        assert_eq!(report.throttling, Some(PowerAlarm { is_active: true, has_occurred: false }));
    }
}
