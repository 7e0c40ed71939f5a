//! Shows that the simulation detects bugs. Each one is injected between the core and its disk, its network or its
//! clients. A bug that is not detected means that an invariant is missing.

use std::{cell::Cell, panic};

use super::random_faults::{simulate_faults, simulate_partitions};
use super::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InjectedBug {
    /// Messages that depend on a vote or on entries are sent before these are on disk.
    SendBeforePersist,
    /// A restarted node does not know for whom it voted.
    ForgottenVote,
    /// A follower appends entries although the entry before them has a different term.
    SkippedTermCheck,
    /// A restarted node applies the first entry after its snapshot twice.
    DoubleApply,
    /// A restart loses the end of the log, although it was synced.
    LostTail,
    /// A snapshot lacks the last write before it.
    IncompleteSnapshot,
    /// A write is acknowledged when the leader has appended it, before a majority has.
    EarlyAcknowledgement,
    /// A leader answers reads without a leader lease.
    StaleRead,
    /// A watch skips an event.
    LostWatchEvent,
}

const INJECTED_BUGS: [InjectedBug; 9] = [
    InjectedBug::SendBeforePersist,
    InjectedBug::ForgottenVote,
    InjectedBug::SkippedTermCheck,
    InjectedBug::DoubleApply,
    InjectedBug::LostTail,
    InjectedBug::IncompleteSnapshot,
    InjectedBug::EarlyAcknowledgement,
    InjectedBug::StaleRead,
    InjectedBug::LostWatchEvent,
];

/// Number of seeds after which a bug counts as undetected.
const MAX_SEEDS: u64 = 300;

impl InjectedBug {
    /// Damages what a restarted node reads from its disk.
    pub(super) fn damage_disk(self, saved: &mut PersistedState) {
        let snapshot_index = saved.snapshot.as_ref().map_or(0, |s| s.position.index);
        match self {
            Self::ForgottenVote => saved.hard_state.vote = 0,
            Self::LostTail => {
                let is_after_snapshot = saved.entries.last().is_some_and(|e| e.index > snapshot_index);
                if is_after_snapshot && let Some(lost_entry) = saved.entries.pop() {
                    saved.hard_state.commit = saved.hard_state.commit.min(lost_entry.index - 1);
                }
            }
            _ => {}
        }
    }

    /// Damages the state of a node that was just started from `saved`.
    pub(super) fn damage_started_node(self, saved: &PersistedState, keyspace: &Keyspace) {
        let snapshot_index = saved.snapshot.as_ref().map_or(0, |s| s.position.index);
        let is_next = |e: &&Entry| e.index == snapshot_index + 1 && e.index <= saved.hard_state.commit;
        let next_entry = saved.entries.iter().find(is_next);
        if let Some(entry) = next_entry.filter(|e| self == Self::DoubleApply && !e.data.is_empty())
            && let Ok(txn) = wire::decode_txn(Bytes::from(entry.data.clone()))
        {
            keyspace.apply([txn]);
        }
    }

    pub(super) fn damage_disk_job(self, job: &mut DiskJob) {
        if let DiskJob::WriteSnapshot { snapshot: StoreSnapshot { keyspace, .. }, .. } = job
            && self == Self::IncompleteSnapshot
        {
            let newest_revision = keyspace.records.iter().map(|r| r.mod_revision).max();
            keyspace.records.retain(|r| Some(r.mod_revision) != newest_revision);
        }
    }

    pub(super) fn damage_message(self, message: &mut Message, receiver: &RaftCore) {
        if self == Self::SkippedTermCheck
            && message.msg_type() == MessageType::MsgAppend
            && let Some(term) = receiver.raw_node.store().term_at(message.index)
        {
            message.log_term = term;
        }
    }
}

/// Runs a simulation with a bug. It panics if an invariant is violated.
fn simulate_bug(bug: InjectedBug, seed: u64) {
    let voters = 3 + 2 * (seed % 2);
    match bug {
        InjectedBug::StaleRead => drop(simulate_partitions(seed, voters, Some(bug))),
        _ => drop(simulate_faults(seed, voters, Some(bug))),
    }
}

thread_local! {
    /// The source location of the last panic, which identifies the assertion.
    static PANIC_LOCATION: Cell<Option<String>> = const { Cell::new(None) };
}

/// Returns the message and the location of the panic that ends a simulation.
fn find_panic(bug: InjectedBug, seed: u64) -> Option<(String, String)> {
    let payload = panic::catch_unwind(|| simulate_bug(bug, seed)).err()?;
    let text = payload.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or_default();
    let message = text.trim_start_matches("assertion `left == right` failed: ").to_owned();
    Some((message, PANIC_LOCATION.take().unwrap_or_default()))
}

/// The invariants of `invariants.rs`, whose messages begin with these names.
const HISTORY_INVARIANTS: [&str; 7] = [
    "log matching",
    "saved acknowledgements",
    "state machine safety",
    "leader completeness",
    "linearizable reads",
    "ordered watches",
    "complete watches",
];

/// The invariants of [`Simulation`], each with a part of its message. These messages begin with the seed.
const SIMULATION_INVARIANTS: [(&str, &str); 7] = [
    ("election safety", "two leaders in term"),
    ("equal replicas", " at revision "),
    ("convergence", "never settled"),
    ("durable writes", " lost"),
    ("durable writes", " went back"),
    ("durable writes", " is wrong"),
    ("only proposed values", " was invented"),
];

/// Returns `None` for other panics, such as a failed `unwrap` or an assertion of the Raft library.
fn violated_invariant(message: &str, seed: u64) -> Option<&'static str> {
    match message.lines().next()?.strip_prefix(&format!("seed {seed}: ")) {
        Some(text) => {
            SIMULATION_INVARIANTS.into_iter().find(|(_, part)| text.contains(*part)).map(|(name, _)| name)
        }
        None => HISTORY_INVARIANTS.into_iter().find(|name| message.starts_with(&format!("{name}: "))),
    }
}

/// Describes the first violation of an invariant. Seeds that end in any other panic are skipped and described in the
/// error.
fn find_violation(bug: InjectedBug) -> Result<String, Vec<String>> {
    let mut other_panics = Vec::new();
    for seed in 0..MAX_SEEDS {
        let Some((message, location)) = find_panic(bug, seed) else { continue };
        let summary = message.trim_start_matches(&format!("seed {seed}: ")).replace('\n', " ");
        let summary: String = summary.chars().take(150).collect();
        if let Some(invariant) = violated_invariant(&message, seed) {
            let summary = summary.trim_start_matches(&format!("{invariant}: "));
            return Ok(format!("seed {seed}: {invariant}: {summary} ({location})"));
        }
        other_panics.push(format!("seed {seed}: {summary} ({location})"));
    }
    Err(other_panics)
}

/// `hack/check-simulation` shows the output.
#[test]
fn injected_bugs_are_detected() {
    // The simulations are expected to panic. Nextest runs each test in its own process, so no other test is silent.
    panic::set_hook(Box::new(|info| PANIC_LOCATION.set(info.location().map(ToString::to_string))));
    let mut undetected_bugs = Vec::new();
    for bug in INJECTED_BUGS {
        match find_violation(bug) {
            Ok(violation) => println!("detected {bug:?} with {violation}"),
            Err(other_panics) => {
                let examples = &other_panics[..other_panics.len().min(3)];
                println!("missed {bug:?}, {} other panics: {examples:#?}", other_panics.len());
                undetected_bugs.push(bug);
            }
        }
    }
    drop(panic::take_hook());
    assert!(
        undetected_bugs.is_empty(),
        "no invariant detects these with {MAX_SEEDS} seeds: {undetected_bugs:?}"
    );
}
