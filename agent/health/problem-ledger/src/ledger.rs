//! Decides on the leader when a problem is opened and closed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use agent_socket::{ListedProblem, ProblemList};
use problem_kinds::{ProblemSeverity, Remedy, scale_problem_delay};
use serde::{Deserialize, Serialize};
use sys::doubled_delay;

use crate::history::{ClockReading, ClusterFact, ClusterHistory, Incident, RecordedTime};
use crate::report::{LedgerReport, OpenProblemReport};

/// A problem is opened when it has been listed this long without a pause. The restart of a node or pod takes less.
const OPENING_DELAY: Duration = Duration::from_secs(120);
/// A problem that comes and goes is opened after this time in total. Reboots of a few nodes in turn take less.
const INTERMITTENT_OPENING_DELAY: Duration = Duration::from_secs(360);
/// The total time of a problem is forgotten after a pause of this length.
const SIGHTING_MEMORY: Duration = Duration::from_secs(900);
/// A problem is closed when the thing has worked this long. The delay is four times as long after each return.
const FIRST_CLOSING_DELAY: Duration = Duration::from_secs(120);
const MAX_CLOSING_DELAY: Duration = Duration::from_secs(6 * 3600);
/// A part can withdraw the fault of an object while it makes its next attempt.
const OBJECT_FAULT_CLOSING_DELAY: Duration = Duration::from_secs(300);
/// A closed problem that stays absent this long counts as new again.
const RECURRENCE_MEMORY: Duration = Duration::from_secs(24 * 3600);
/// If the list could not be read for longer, the time in between does not count as observed.
const MAX_OBSERVATION_GAP: Duration = Duration::from_secs(60);
/// Further problems wait until others are closed. Problems of the severity Down have a reserve.
const MAX_OPEN_PROBLEMS: usize = 100;
const RESERVE_FOR_OUTAGES: usize = 20;
/// Other nodes refuse a report of more than 256 KiB.
const MAX_STORED_TEXT_BYTES: usize = 400;
const MAX_STORED_OBJECTS: usize = 8;
/// Later changes of an open problem are only written together with other changes, so a flapping problem wears no card.
const MAX_SAVED_CHANGES: u32 = 3;
/// A smaller difference between the two clocks is rounding or drift.
const MIN_CLOCK_STEP_SECONDS: u64 = 5;

/// What the next leader has to know. Other versions of the agent read it, so fields are only added.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LedgerRecord {
    open: BTreeMap<String, OpenProblem>,
    /// How often each recent problem was closed.
    closings: BTreeMap<String, u32>,
    history: ClusterHistory,
}

impl LedgerRecord {
    /// Returns a report without open problems, which only a leader can judge.
    pub fn report_history(&self, unix_now: i64) -> LedgerReport {
        LedgerReport { history: self.history.list_recent(unix_now), ..LedgerReport::default() }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct OpenProblem {
    problem: ListedProblem,
    since: RecordedTime,
    /// True if the thing has worked since the problem was last listed.
    #[serde(skip)]
    has_worked: bool,
    /// The stored value of `has_worked`. It stays false for a flapping problem.
    is_saved_as_working: bool,
    /// True if an application or a node was down when the problem was last listed.
    is_down: bool,
    /// Goes into the history when the problem is closed.
    outage: Option<Incident>,
    #[serde(skip)]
    changes: u32,
}

#[derive(Debug, Default)]
struct ProblemTimers {
    last_listed_at: Option<Duration>,
    listed_in_total: Duration,
    listed_for: Duration,
    down_for: Duration,
    /// How long the problem has had its current severity.
    severity_for: (ProblemSeverity, Duration),
    /// For an open problem, this counts only while the thing works.
    absent_for: Duration,
}

/// Lives as long as its node leads. Its timers start at zero, so a change of the leader can only delay a transition.
#[derive(Debug)]
pub struct ProblemLedger {
    record: LedgerRecord,
    has_unsaved_changes: bool,
    timers: BTreeMap<String, ProblemTimers>,
    leads_since: Duration,
    clock: ClockReading,
    lasting_problems: Vec<ListedProblem>,
}

impl ProblemLedger {
    pub fn new(mut record: LedgerRecord, clock: ClockReading) -> Self {
        record.open.values_mut().for_each(|open| open.has_worked = open.is_saved_as_working);
        let ids = record.open.keys().chain(record.closings.keys());
        Self {
            timers: ids.map(|id| (id.clone(), ProblemTimers::default())).collect(),
            record,
            has_unsaved_changes: false,
            leads_since: clock.monotonic,
            clock,
            lasting_problems: Vec::new(),
        }
    }

    /// Opens a problem that an agent without a ledger has sent to the owner, so that its end also needs evidence.
    pub fn adopt(&mut self, problem: ListedProblem) {
        self.timers.entry(problem.id.clone()).or_default();
        let since = self.clock.time_before(Duration::ZERO);
        self.record.open.entry(problem.id.clone()).or_insert(OpenProblem {
            problem,
            since,
            ..OpenProblem::default()
        });
    }

    /// Takes a list to which [`Self::report`] was applied.
    pub fn observe(&mut self, list: &ProblemList, facts: &[ClusterFact], clock: ClockReading) {
        let elapsed = self.advance_clock(clock).min(scale_problem_delay(MAX_OBSERVATION_GAP));
        self.has_unsaved_changes |= self.record.history.observe(facts, clock);
        let observed = || list.problems.iter().filter(|problem| !problem.is_unconfirmed);
        let observed_ids: BTreeSet<&String> = observed().map(|problem| &problem.id).collect();
        let absent_ids = Vec::from_iter(self.timers.keys().filter(|id| !observed_ids.contains(id)).cloned());
        absent_ids.iter().for_each(|id| self.observe_absent(id, list, elapsed));
        self.lasting_problems.clear();
        observed().for_each(|problem| self.observe_listed(problem, list, elapsed));
    }

    /// Records that the cluster had no leader for this time before the election of this leader.
    pub fn record_time_without_leader(&mut self, duration: Duration) {
        if duration > scale_problem_delay(OPENING_DELAY) {
            self.record.history.add(Incident::outage("The cluster had no leader", duration, self.clock));
            self.has_unsaved_changes = true;
        }
    }

    pub fn is_open(&self, id: &str) -> bool {
        self.record.open.contains_key(id)
    }

    /// Whether an open problem can end without evidence of a repair.
    pub fn is_expiring(&self, id: &str) -> bool {
        self.record.open.get(id).is_some_and(|open| open.problem.is_expiring)
    }

    /// The open problems of the last list. A change of a severity shows here only after it has lasted.
    pub fn lasting_problems(&self) -> &[ListedProblem] {
        &self.lasting_problems
    }

    pub fn report(&self, monotonic_now: Duration) -> LedgerReport {
        let open_problems = self.record.open.iter().map(|(id, open)| {
            let last_listed_at = self.timers.get(id).and_then(|timers| timers.last_listed_at);
            OpenProblemReport {
                problem: ListedProblem { since: Some(open.since.unix_seconds), ..open.problem.clone() },
                unseen_for: monotonic_now.saturating_sub(last_listed_at.unwrap_or(self.leads_since)),
                is_inherited: last_listed_at.is_none(),
                has_worked: open.has_worked,
            }
        });
        LedgerReport {
            open_problems: open_problems.collect(),
            ..self.record.report_history(self.clock.unix_seconds)
        }
    }

    /// Returns the record if it has to be written. The ledger does not wait for the write, because a failing store is a
    /// problem that the owner has to learn of.
    pub fn unsaved_record(&self) -> Option<&LedgerRecord> {
        self.has_unsaved_changes.then_some(&self.record)
    }

    pub fn mark_saved(&mut self) {
        self.has_unsaved_changes = false;
    }

    /// Returns the elapsed time. If the wall clock was set meanwhile, the times that were read too early move with it.
    fn advance_clock(&mut self, clock: ClockReading) -> Duration {
        let elapsed = clock.monotonic.saturating_sub(self.clock.monotonic);
        let step = clock.time_before(elapsed).unix_seconds.saturating_sub(self.clock.unix_seconds);
        self.clock = clock;
        let open_times =
            self.record.open.values_mut().flat_map(|open| {
                open.outage.iter_mut().flat_map(Incident::times_mut).chain([&mut open.since])
            });
        let past_times = self.record.history.incidents.iter_mut().flat_map(Incident::times_mut);
        for time in open_times.chain(past_times).filter(|time| time.is_provisional) {
            time.is_provisional = !clock.is_synchronized;
            if step.unsigned_abs() >= MIN_CLOCK_STEP_SECONDS {
                time.unix_seconds = time.unix_seconds.saturating_add(step);
                self.has_unsaved_changes = true;
            }
        }
        elapsed
    }

    fn observe_listed(&mut self, problem: &ListedProblem, list: &ProblemList, elapsed: Duration) {
        let is_down = match problem.severity {
            ProblemSeverity::Down => true,
            ProblemSeverity::AtRisk => {
                problem.key.kind == "Node" && list.silent_nodes.contains(&problem.key.name)
            }
            ProblemSeverity::Advice => false,
        };
        let timers = self.timers.entry(problem.id.clone()).or_default();
        let continue_if = |lasts: bool, time: Duration| if lasts { time + elapsed } else { Duration::ZERO };
        let (severity, severity_for) = timers.severity_for;
        *timers = ProblemTimers {
            last_listed_at: Some(self.clock.monotonic),
            listed_in_total: timers.listed_in_total + elapsed,
            listed_for: timers.listed_for + elapsed,
            down_for: continue_if(is_down, timers.down_for),
            severity_for: (problem.severity, continue_if(severity == problem.severity, severity_for)),
            absent_for: Duration::ZERO,
        };
        let has_lasted = |time: Duration| time > scale_problem_delay(OPENING_DELAY);
        let is_due = has_lasted(timers.listed_for)
            || timers.listed_in_total > scale_problem_delay(INTERMITTENT_OPENING_DELAY);
        let has_room =
            self.record.open.len() < MAX_OPEN_PROBLEMS - if is_down { 0 } else { RESERVE_FOR_OUTAGES };
        let is_new = !self.record.open.contains_key(&problem.id);
        if is_new && !(is_due && has_room) {
            return;
        }
        let since = self.clock.time_before(timers.listed_in_total);
        let open = self
            .record
            .open
            .entry(problem.id.clone())
            .or_insert_with(|| OpenProblem { since, ..OpenProblem::default() });
        let severity = if is_new || has_lasted(timers.severity_for.1) {
            problem.severity
        } else {
            open.problem.severity
        };
        let problem = ListedProblem { severity, ..problem.clone() };
        // Texts contain ages and counts, so a change of them is not worth a write.
        if !is_new
            && (severity != open.problem.severity || problem.reporting_nodes != open.problem.reporting_nodes)
        {
            self.has_unsaved_changes |= open.count_change();
        }
        // The next leader must not take a problem that has returned for repaired.
        self.has_unsaved_changes |= std::mem::take(&mut open.is_saved_as_working);
        (open.problem, open.has_worked, open.is_down) = (to_stored(&problem), false, is_down);
        if is_down && open.outage.is_none() && (is_new || has_lasted(timers.down_for)) {
            open.outage = Some(Incident::outage(&open.problem.headline, timers.down_for, self.clock));
            self.has_unsaved_changes = true;
        }
        open.extend_outage(self.clock.time_before(Duration::ZERO));
        self.has_unsaved_changes |= is_new;
        self.lasting_problems.push(problem);
    }

    fn observe_absent(&mut self, id: &str, list: &ProblemList, elapsed: Duration) {
        let Some(timers) = self.timers.get_mut(id) else { return };
        let ProblemTimers { last_listed_at, listed_in_total, absent_for, .. } = *timers;
        let absent_for = absent_for + elapsed;
        *timers = ProblemTimers { last_listed_at, listed_in_total, absent_for, ..ProblemTimers::default() };
        let closings = self.record.closings.get(id).copied().unwrap_or_default();
        let Some(open) = self.record.open.get_mut(id) else {
            if absent_for > scale_problem_delay(SIGHTING_MEMORY) {
                timers.listed_in_total = Duration::ZERO;
            }
            if absent_for
                > scale_problem_delay(if closings > 0 { RECURRENCE_MEMORY } else { SIGHTING_MEMORY })
            {
                self.timers.remove(id);
                self.has_unsaved_changes |= self.record.closings.remove(id).is_some();
            }
            return;
        };
        let unconfirmed = list.problems.iter().find(|problem| problem.id == id);
        open.problem.is_expiring |= unconfirmed.is_some_and(|problem| problem.is_expiring);
        if list.unproven_ids.contains(id) {
            timers.absent_for = Duration::ZERO;
            return;
        }
        // The reporter is warming up. That time counts as working if the reporter finds nothing.
        if unconfirmed.is_some() {
            return;
        }
        if !open.has_worked {
            open.has_worked = true;
            open.extend_outage(self.clock.time_before(absent_for));
            open.is_saved_as_working = open.count_change();
            self.has_unsaved_changes |= open.is_saved_as_working;
        }
        let mut delay = doubled_delay(FIRST_CLOSING_DELAY, closings.saturating_mul(2), MAX_CLOSING_DELAY);
        if open.problem.key.is_reported {
            delay = delay.max(OBJECT_FAULT_CLOSING_DELAY);
        }
        if absent_for > scale_problem_delay(delay) {
            timers.listed_in_total = Duration::ZERO;
            if let Some(outage) = self.record.open.remove(id).and_then(|open| open.outage) {
                self.record.history.add(outage);
            }
            if closings > 0 || self.record.closings.len() < MAX_OPEN_PROBLEMS {
                self.record.closings.insert(id.to_owned(), closings.saturating_add(1));
            }
            self.has_unsaved_changes = true;
        }
    }
}

impl OpenProblem {
    /// Returns whether the change is worth a write.
    fn count_change(&mut self) -> bool {
        self.changes = self.changes.saturating_add(1);
        self.changes <= MAX_SAVED_CHANGES
    }

    fn extend_outage(&mut self, end: RecordedTime) {
        if let Some(outage) = self.outage.as_mut().filter(|_| self.is_down) {
            outage.end = Some(end);
        }
    }
}

fn to_stored(problem: &ListedProblem) -> ListedProblem {
    let shorten = |text: &str| match resources::truncate_str(text, MAX_STORED_TEXT_BYTES) {
        start if start.len() < text.len() => format!("{start}…"),
        whole => whole.to_owned(),
    };
    // Workloads stand for their pods.
    let affected_objects = problem.affected_objects.iter().filter(|object| object.kind != "Pod");
    ListedProblem {
        headline: shorten(&problem.headline),
        explanation: shorten(&problem.explanation),
        affected_objects: affected_objects.take(MAX_STORED_OBJECTS).cloned().collect(),
        next_step: String::new(),
        remedy: Remedy::new(),
        ..problem.clone()
    }
}
