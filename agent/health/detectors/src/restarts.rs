//! Reports that the agent, the forwarder or the ingress process keeps ending unexpectedly.
//!
//! The agent writes a file when it starts, and removes the file when it stops in order. So the next agent can tell a crash
//! or a power cut from a planned restart.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use problem_kinds::{FaultRegistry, ObjectFault, PhysicalTask, ProblemKind, Remedy, scale_problem_delay};
use serde::{Deserialize, Serialize};

const RUN_FILE: &str = "agent-run.json";
const CHECK_INTERVAL: Duration = Duration::from_secs(20);
const MIN_CRASHES: usize = 4;
/// Older crashes do not count.
const CRASH_WINDOW: Duration = Duration::from_secs(24 * 3600);
/// A process works again when it has run for this time, and twice as long as between its last crashes.
const MIN_STABLE_TIME: Duration = Duration::from_secs(600);

/// The Unix times of the last crashes of a process, oldest first.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct CrashTimes(Vec<i64>);

impl CrashTimes {
    fn add(&mut self, now: i64) {
        self.0.retain(|time| time.abs_diff(now) < CRASH_WINDOW.as_secs());
        self.0.push(now);
        self.0.drain(..self.0.len().saturating_sub(MIN_CRASHES));
    }

    /// `uptime` is monotonic, because the clock of a board can jump after its boot.
    fn is_crash_loop(&self, uptime: Duration) -> bool {
        let longest_run = self.0.windows(2).map(|pair| pair[0].abs_diff(pair[1])).max().unwrap_or(0);
        let stable_time = scale_problem_delay(MIN_STABLE_TIME).max(Duration::from_secs(longest_run * 2));
        self.0.len() >= MIN_CRASHES && uptime < stable_time
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RunRecord {
    boot_id: String,
    crashes: CrashTimes,
    /// For each of the crashes, newest first, whether the whole machine has restarted.
    resets: Vec<bool>,
}

/// How this process has started.
pub struct AgentRun {
    pub started_at: Instant,
    /// The ID of this boot, if the previous boot has ended while the agent ran.
    pub unclean_boot_id: Option<String>,
    crashes: CrashTimes,
    reset_count: usize,
    file: PathBuf,
}

static AGENT_RUN: OnceLock<AgentRun> = OnceLock::new();

impl AgentRun {
    pub async fn record_start(data_dir: &Path) -> &'static Self {
        let file = data_dir.join(RUN_FILE);
        let run = sys::run_blocking(move || Self::begin(file, &sys::read_boot_id())).await;
        AGENT_RUN.get_or_init(|| run)
    }

    pub fn current() -> Option<&'static Self> {
        AGENT_RUN.get()
    }

    fn begin(file: PathBuf, boot_id: &str) -> Self {
        let mut record = RunRecord { boot_id: boot_id.to_owned(), ..RunRecord::default() };
        let mut unclean_boot_id = None;
        if let Ok(previous) = serde_json::from_slice::<RunRecord>(&std::fs::read(&file).unwrap_or_default()) {
            unclean_boot_id = (previous.boot_id != boot_id).then(|| boot_id.to_owned());
            record.crashes = previous.crashes;
            record.crashes.add(sys::unix_now());
            record.resets = previous.resets;
            record.resets.insert(0, unclean_boot_id.is_some());
            record.resets.truncate(record.crashes.0.len());
        }
        if let Err(error) = sys::write_atomic(&file, &serde_json::to_vec(&record).unwrap_or_default()) {
            tracing::warn!(%error, "cannot record start of agent");
        }
        let reset_count = record.resets.iter().filter(|is_reset| **is_reset).count();
        Self { started_at: Instant::now(), unclean_boot_id, crashes: record.crashes, reset_count, file }
    }

    /// A single reset can be the owner's answer to a crashing agent.
    fn describe_crashes(&self, node: &str) -> ObjectFault {
        let (fault, count) = (describe_fault(node, "agent"), self.reset_count);
        if count <= 1 {
            return fault;
        }
        let remedy = Remedy::new()
            .physical(
                format!("Unless you switched {node} off, check its power supply and cable, and give its USB disks their own power"),
                PhysicalTask::ReplacePowerSupply,
            )
            .inspect("See the voltage and the temperature", "kube-config check")
            .advise("If the power is in order, the kernel may crash or hang. Check the cooling and the card");
        fault.with_remedy(remedy.on_node(node)).with_explanation(format!(
            "The node {node} keeps losing power or being reset. The whole machine has restarted without a shutdown at least {count} times within a day."
        ))
    }

    pub async fn record_stop(&self) {
        let file = self.file.clone();
        if let Err(error) = sys::run_blocking(move || sys::ignore_missing(std::fs::remove_file(file))).await {
            tracing::warn!(%error, "cannot record stop of agent");
        }
    }
}

/// Runs until the agent has proved stable.
pub async fn report_agent_restarts(node: String, registry: FaultRegistry) {
    let Some(run) = AgentRun::current() else { return };
    // A planned restart forgets the crashes, and is no evidence that they have ended.
    let reporter = registry.add_reporter(Duration::ZERO).judging(&[ProblemKind::ProcessRestarts]);
    let fault = run.describe_crashes(&node);
    while run.crashes.is_crash_loop(run.started_at.elapsed()) {
        reporter.set([fault.clone()]);
        tokio::time::sleep(scale_problem_delay(CHECK_INTERVAL)).await;
    }
    tokio::time::sleep_until((run.started_at + scale_problem_delay(MIN_STABLE_TIME)).into()).await;
}

/// Follows a process that the agent restarts, until the future is dropped.
pub async fn report_process_restarts(
    node: String,
    process: &'static str,
    count_crashes: impl Fn() -> u64,
    registry: FaultRegistry,
) {
    let reporter = registry.add_reporter(Duration::ZERO);
    let (mut crashes, mut known_count, mut started_at) = (CrashTimes::default(), 0, Instant::now());
    loop {
        tokio::time::sleep(scale_problem_delay(CHECK_INTERVAL)).await;
        while known_count < count_crashes() {
            crashes.add(sys::unix_now());
            (known_count, started_at) = (known_count + 1, Instant::now());
        }
        let is_crash_loop = crashes.is_crash_loop(started_at.elapsed());
        reporter.set(is_crash_loop.then(|| describe_fault(&node, process)));
    }
}

fn describe_fault(node: &str, process: &str) -> ObjectFault {
    let remedy = Remedy::new()
        .inspect_agent_log()
        .inspect("See whether the kernel has ended the process for lack of memory", "journalctl -k")
        .on_node(node);
    ObjectFault::new(ProblemKind::ProcessRestarts, "Node", "", node)
        .with_explanation(format!(
            "The {process} of {node} keeps restarting. It has ended unexpectedly at least {MIN_CRASHES} times within a day."
        ))
        .with_remedy(remedy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crash_loop_does_not_end_between_two_crashes() {
        let is_loop = |minutes: &[i64], uptime_minutes: u64| {
            let mut crashes = CrashTimes::default();
            minutes.iter().for_each(|minute| crashes.add(minute * 60));
            crashes.is_crash_loop(Duration::from_secs(uptime_minutes * 60))
        };
        assert!(!is_loop(&[0, 1, 2], 0) && !is_loop(&[0, 1, 2, 2000], 0));
        assert!(is_loop(&[0, 1, 2, 3], 9) && !is_loop(&[0, 1, 2, 3], 10));
        assert!(is_loop(&[0, 60, 120, 180], 119) && !is_loop(&[0, 60, 120, 180], 120));
    }

    #[test]
    fn power_cuts_are_told_from_crashes_of_the_agent() {
        for (boots, expected) in
            [("abcde", "power"), ("abcdd", "power"), ("aaaab", "agent"), ("abccccc", "agent")]
        {
            let directory = tempfile::tempdir().unwrap();
            let begin = |boot: char| AgentRun::begin(directory.path().join(RUN_FILE), &boot.to_string());
            let run = Vec::from_iter(boots.chars().map(begin)).pop().unwrap();
            assert!(run.describe_crashes("node1").explanation.contains(expected), "{boots}");
        }
    }

    #[tokio::test]
    async fn planned_restart_is_neither_a_crash_nor_a_power_cut() {
        let directory = tempfile::tempdir().unwrap();
        let begin = |boot_id| AgentRun::begin(directory.path().join(RUN_FILE), boot_id);
        begin("a").record_stop().await;
        let runs = ["b", "b", "c"].map(begin).map(|run| (run.crashes.0.len(), run.unclean_boot_id));
        assert_eq!(runs, [(0, None), (1, None), (2, Some("c".to_owned()))]);
    }
}
