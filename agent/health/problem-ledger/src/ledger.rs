//! Decides on the leader when a problem is opened and closed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use agent_socket::{ListedProblem, ProblemList, ProblemObject};
use problem_kinds::{ProblemKind, ProblemSeverity, Remedy, scale_problem_delay};
use serde::{Deserialize, Serialize};
use sys::doubled_delay;

use crate::history::{ClockReading, ClusterFact, ClusterHistory, Incident, RecordedTime};
use crate::report::{LedgerReport, OpenProblemReport};

/// A problem is opened when it has been listed this long without a pause. The restart of a node or pod takes less.
const OPENING_DELAY: Duration = Duration::from_secs(120);
/// A problem that comes and goes is opened after this time in total. Reboots of a few nodes in turn take less.
const INTERMITTENT_OPENING_DELAY: Duration = Duration::from_secs(360);
/// A shorter outage gets no entry in the history, because each restart of a pod would be one.
const MIN_RECORDED_OUTAGE: Duration = Duration::from_secs(30);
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
/// Further problems of the same severity wait until others are closed. Outages have no limit.
const MAX_OPEN_PROBLEMS_OF_SEVERITY: usize = 60;
const MAX_REMEMBERED_CLOSINGS: usize = 100;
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

/// Why a problem is no longer reported to the owner.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ProblemEnding {
    #[default]
    Repaired,
    /// The object is stopped, or it or its data is gone.
    GivenUp,
    /// Nothing shows a repair, so the end is not sent.
    Expired,
    /// The problem continues with a severity that is not sent.
    Lessened,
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
    #[serde(skip)]
    is_given_up: bool,
    /// Goes into the history when the outage has ended.
    outage: Option<Incident>,
    #[serde(skip)]
    changes: u32,
}

#[derive(Clone, Copy, Debug, Default)]
struct ProblemTimers {
    last_listed_at: Option<Duration>,
    listed_in_total: Duration,
    listed_for: Duration,
    down_for: Duration,
    /// How long the problem has had its current severity.
    severity_for: (ProblemSeverity, Duration),
    /// How long an open problem has recently been worse than its record says.
    worse_in_total: Duration,
    /// For an open problem, this counts only while the thing works.
    absent_for: Duration,
}

/// An outage that has not lasted long enough to be stored with an open problem.
#[derive(Debug)]
struct YoungOutage {
    object: ProblemObject,
    headline: String,
    first_seen_at: Duration,
    /// How long the object was down before a rule found the problem.
    unseen_for: Duration,
}

impl YoungOutage {
    fn duration(&self, clock: ClockReading) -> Duration {
        clock.monotonic.saturating_sub(self.first_seen_at) + self.unseen_for
    }

    fn to_incident(&self, clock: ClockReading) -> Incident {
        Incident::outage(&shorten(&self.headline), self.duration(clock), clock)
    }
}

/// Lives as long as its node leads. Its timers start at zero, so a change of the leader can only delay a transition.
#[derive(Debug)]
pub struct ProblemLedger {
    record: LedgerRecord,
    has_unsaved_changes: bool,
    timers: BTreeMap<String, ProblemTimers>,
    young_outages: BTreeMap<String, YoungOutage>,
    leads_since: Duration,
    clock: ClockReading,
    lasting_problems: Vec<ListedProblem>,
}

impl ProblemLedger {
    pub fn new(mut record: LedgerRecord, clock: ClockReading) -> Self {
        for open in record.open.values_mut() {
            open.has_worked = open.is_saved_as_working;
            // This agent has no rule for the fault, so it cannot see a repair.
            let key = &open.problem.key;
            open.problem.is_expiring |= key.is_reported && ProblemKind::from_reason(&key.reason).is_none();
        }
        let ids = record.open.keys().chain(record.closings.keys());
        Self {
            timers: ids.map(|id| (id.clone(), ProblemTimers::default())).collect(),
            young_outages: BTreeMap::new(),
            record,
            has_unsaved_changes: false,
            leads_since: clock.monotonic,
            clock,
            lasting_problems: Vec::new(),
        }
    }

    /// Opens a problem that was sent to the owner although the ledger's write has failed, so that its end also needs evidence.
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
        // An open problem that has become a part of merged advice continues as advice.
        let merged_ids = list.problems.iter().flat_map(|problem| &problem.merged_ids);
        let to_advice =
            |open: &OpenProblem| ListedProblem { severity: ProblemSeverity::Advice, ..open.problem.clone() };
        let merged = Vec::from_iter(merged_ids.filter_map(|id| self.record.open.get(id)).map(to_advice));
        let observed = || list.problems.iter().filter(|problem| !problem.is_unconfirmed).chain(&merged);
        let observed_ids: BTreeSet<&String> = observed().map(|problem| &problem.id).collect();
        let absent_ids = Vec::from_iter(self.timers.keys().filter(|id| !observed_ids.contains(id)).cloned());
        absent_ids.iter().for_each(|id| self.observe_absent(id, list, elapsed));
        self.follow_young_outages(list);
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

    /// Returns how a problem would end now, or `None` if it is not open.
    pub fn expected_ending(&self, id: &str) -> Option<ProblemEnding> {
        Some(match self.record.open.get(id)? {
            open if open.problem.is_expiring => ProblemEnding::Expired,
            open if open.is_given_up => ProblemEnding::GivenUp,
            _ => ProblemEnding::Repaired,
        })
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
            history: self.record.history.list_recent(self.clock.unix_seconds),
            ..LedgerReport::default()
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

    /// Notes the start of each new outage, and adds those to the history that have ended before their problem was opened.
    fn follow_young_outages(&mut self, list: &ProblemList) {
        let outages =
            list.problems.iter().filter(|problem| !problem.is_unconfirmed && is_outage(problem, list));
        let mut ended = std::mem::take(&mut self.young_outages);
        for problem in outages
            .filter(|problem| self.record.open.get(&problem.id).is_none_or(|open| open.outage.is_none()))
        {
            let outage = ended.remove(&problem.id).unwrap_or_else(|| YoungOutage {
                object: problem.key.to_object(),
                headline: problem.headline.clone(),
                first_seen_at: self.clock.monotonic,
                unseen_for: list.down_times.get(&problem.key.to_object()).copied().unwrap_or_default(),
            });
            self.young_outages.insert(problem.id.clone(), outage);
        }
        for (id, outage) in ended {
            if !list.is_complete || list.down_times.contains_key(&outage.object) {
                self.young_outages.insert(id, outage);
            // An open problem that comes and goes would cause a write each time.
            } else if outage.duration(self.clock) >= scale_problem_delay(MIN_RECORDED_OUTAGE)
                && !self.record.open.contains_key(&id)
            {
                self.record.history.add(outage.to_incident(self.clock));
                self.has_unsaved_changes = true;
            }
        }
    }

    fn observe_listed(&mut self, problem: &ListedProblem, list: &ProblemList, elapsed: Duration) {
        let is_down = is_outage(problem, list);
        let timers = self.timers.entry(problem.id.clone()).or_default();
        let continue_if = |lasts: bool, time: Duration| if lasts { time + elapsed } else { Duration::ZERO };
        let (severity, severity_for) = timers.severity_for;
        let open_severity = self.record.open.get(&problem.id).map(|open| open.problem.severity);
        let worse_in_total = match open_severity.is_some_and(|open| problem.severity < open) {
            true => timers.worse_in_total + elapsed,
            false if severity_for > scale_problem_delay(SIGHTING_MEMORY) => Duration::ZERO,
            false => timers.worse_in_total,
        };
        *timers = ProblemTimers {
            worse_in_total,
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
        let (timers, is_new) = (*timers, !self.record.open.contains_key(&problem.id));
        if is_new && !(is_due && self.has_room_for(problem.severity)) {
            return;
        }
        let lessening_delay = scale_problem_delay(self.closing_delay(&problem.id));
        let since = self.clock.time_before(timers.listed_in_total);
        let new_problem = || OpenProblem { problem: problem.clone(), since, ..OpenProblem::default() };
        let open = self.record.open.entry(problem.id.clone()).or_insert_with(new_problem);
        // A lower severity is like an end, so that a problem that keeps getting worse is not sent each time.
        let (earlier_severity, (_, severity_for)) = (open.problem.severity, timers.severity_for);
        let is_lessened = problem.severity > earlier_severity && severity_for > lessening_delay;
        let is_worse = problem.severity < earlier_severity
            && (has_lasted(severity_for) || worse_in_total > scale_problem_delay(INTERMITTENT_OPENING_DELAY));
        let severity = if is_lessened || is_worse { problem.severity } else { earlier_severity };
        let problem = ListedProblem { severity, ..problem.clone() };
        self.has_unsaved_changes |= is_new || is_lessened || is_worse;
        // Texts contain ages and counts, so a change of them is not worth a write.
        if problem.reporting_nodes != open.problem.reporting_nodes
            || problem.is_expiring != open.problem.is_expiring
        {
            self.has_unsaved_changes |= open.count_change();
        }
        // The next leader must not take a problem that has returned for repaired.
        self.has_unsaved_changes |= std::mem::take(&mut open.is_saved_as_working);
        (open.problem, open.is_down) = (to_stored(&problem), is_down);
        (open.has_worked, open.is_given_up) = (false, false);
        if is_down && open.outage.is_none() && (is_new || has_lasted(timers.down_for)) {
            open.outage = self.young_outages.remove(&problem.id).map(|outage| outage.to_incident(self.clock));
            self.has_unsaved_changes = true;
        }
        open.extend_outage(self.clock.time_before(Duration::ZERO));
        if is_worse {
            self.timers.entry(problem.id.clone()).or_default().worse_in_total = Duration::ZERO;
        }
        if is_lessened {
            self.record_ending(&problem.id);
        }
        self.lasting_problems.push(problem);
    }

    fn has_room_for(&self, severity: ProblemSeverity) -> bool {
        let equals = self.record.open.values().filter(|open| open.problem.severity == severity);
        severity == ProblemSeverity::Down || equals.count() < MAX_OPEN_PROBLEMS_OF_SEVERITY
    }

    fn closing_delay(&self, id: &str) -> Duration {
        let closings = self.record.closings.get(id).copied().unwrap_or_default();
        doubled_delay(FIRST_CLOSING_DELAY, closings.saturating_mul(2), MAX_CLOSING_DELAY)
    }

    fn record_ending(&mut self, id: &str) {
        let LedgerRecord { open, closings, history } = &mut self.record;
        if let Some(outage) = open.get_mut(id).and_then(|open| open.outage.take()) {
            history.add(outage);
        }
        if closings.contains_key(id) || closings.len() < MAX_REMEMBERED_CLOSINGS {
            let count = closings.entry(id.to_owned()).or_default();
            *count = count.saturating_add(1);
        }
    }

    fn observe_absent(&mut self, id: &str, list: &ProblemList, elapsed: Duration) {
        let mut delay = self.closing_delay(id);
        let Some(timers) = self.timers.get_mut(id) else { return };
        let ProblemTimers { last_listed_at, listed_in_total, worse_in_total, absent_for, .. } = *timers;
        let absent_for = absent_for + elapsed;
        *timers = ProblemTimers {
            last_listed_at,
            listed_in_total,
            worse_in_total,
            absent_for,
            ..ProblemTimers::default()
        };
        let has_closings = self.record.closings.contains_key(id);
        let Some(open) = self.record.open.get_mut(id) else {
            if absent_for > scale_problem_delay(SIGHTING_MEMORY) {
                timers.listed_in_total = Duration::ZERO;
            }
            if absent_for
                > scale_problem_delay(if has_closings { RECURRENCE_MEMORY } else { SIGHTING_MEMORY })
            {
                self.timers.remove(id);
                self.has_unsaved_changes |= self.record.closings.remove(id).is_some();
            }
            return;
        };
        open.is_given_up = list.given_up_ids.contains(id);
        let unconfirmed = list.problems.iter().find(|problem| problem.id == id);
        if unconfirmed.is_some_and(|problem| problem.is_expiring) && !open.problem.is_expiring {
            (open.problem.is_expiring, self.has_unsaved_changes) = (true, true);
        }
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
            open.extend_outage(self.clock.time_before(absent_for.saturating_sub(elapsed)));
            open.is_saved_as_working = open.count_change();
            self.has_unsaved_changes |= open.is_saved_as_working;
        }
        if open.problem.key.is_reported {
            delay = delay.max(OBJECT_FAULT_CLOSING_DELAY);
        }
        if absent_for > scale_problem_delay(delay) {
            timers.listed_in_total = Duration::ZERO;
            self.record_ending(id);
            self.record.open.remove(id);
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

fn is_outage(problem: &ListedProblem, list: &ProblemList) -> bool {
    match problem.severity {
        ProblemSeverity::Down => true,
        ProblemSeverity::AtRisk => {
            problem.key.kind == "Node" && list.silent_nodes.contains(&problem.key.name)
        }
        ProblemSeverity::Advice => false,
    }
}

fn shorten(text: &str) -> String {
    match resources::truncate_str(text, MAX_STORED_TEXT_BYTES) {
        start if start.len() < text.len() => format!("{start}…"),
        whole => whole.to_owned(),
    }
}

fn to_stored(problem: &ListedProblem) -> ListedProblem {
    // Workloads stand for their pods.
    let affected_objects = problem.affected_objects.iter().filter(|object| object.kind != "Pod");
    ListedProblem {
        headline: shorten(&problem.headline),
        explanation: shorten(&problem.explanation),
        affected_objects: affected_objects.take(MAX_STORED_OBJECTS).cloned().collect(),
        objects: problem.objects.iter().take(MAX_STORED_OBJECTS).cloned().collect(),
        endangered_claims: problem.endangered_claims.iter().take(MAX_STORED_OBJECTS).cloned().collect(),
        merged_ids: Vec::new(),
        is_stale: false,
        next_step: String::new(),
        remedy: Remedy::new(),
        ..problem.clone()
    }
}
