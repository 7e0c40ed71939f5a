//! Decides on the leader which changes of the list of problems are sent, and when.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_socket::{ListedProblem, ProblemKey, ProblemList};
use serde::{Deserialize, Serialize};
use sys::{Backoff, doubled_delay};

use crate::message::{Notification, ProblemChange, ProblemText, ProblemTransition};

/// A problem is sent when it has been listed this long in total. The restart of a node or pod takes less.
const ANNOUNCEMENT_DELAY: Duration = Duration::from_secs(120);
/// The time for which an unsent problem was listed is forgotten after a pause of this length.
const SIGHTING_MEMORY: Duration = Duration::from_secs(600);
/// A problem is resolved when it has been absent this long. The delay is four times as long after each return.
const FIRST_RESOLUTION_DELAY: Duration = Duration::from_secs(120);
const MAX_RESOLUTION_DELAY: Duration = Duration::from_secs(6 * 3600);
/// After a restart of the agent or of a pod, a part reports the fault of an object only when it has lasted up to ten
/// minutes again. A shorter absence does not show that the fault has ended.
const OBJECT_FAULT_RESOLUTION_DELAY: Duration = Duration::from_secs(15 * 60);
/// A resolved problem that stays absent this long counts as new again.
const RECURRENCE_MEMORY: Duration = Duration::from_secs(24 * 3600);
/// The parts of a new leader need a while until they report their faults again.
const LEADER_WARM_UP: Duration = Duration::from_secs(180);
/// A change waits this long for other changes with the same cause.
const GATHERING_TIME: Duration = Duration::from_secs(30);
/// After a burst of messages, only one is sent in each interval. Changes are gathered meanwhile.
const MESSAGE_INTERVAL: Duration = Duration::from_secs(900);
const MESSAGE_BURST: u32 = 6;
pub(crate) const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(15), Duration::from_secs(300));
/// Limits the problems and the waiting changes in the cluster's state. Further problems wait until others are resolved.
const MAX_RECORDED_PROBLEMS: usize = 100;
/// If the list could not be read for longer, the time in between does not count as observed.
const MAX_OBSERVATION_GAP: Duration = Duration::from_secs(60);

/// What the next leader has to know. Other versions of the agent read it, so fields are only added.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NotificationRecord {
    /// The problems that were sent or wait to be sent, by their ids.
    announced: BTreeMap<String, AnnouncedProblem>,
    /// How often each recent problem was resolved.
    resolutions: BTreeMap<String, u32>,
    /// At most one change for each problem.
    waiting: Vec<ProblemChange>,
    /// Identifies the last automatic update that was sent or waits to be sent.
    announced_update: Option<i64>,
    /// The message about that update. It is sent when no change of a problem waits.
    waiting_update: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct AnnouncedProblem {
    /// `None` if an older agent has announced the problem, and this leader has not seen it.
    key: Option<ProblemKey>,
    text: ProblemText,
    reporting_nodes: Vec<String>,
}

#[derive(Debug, Default)]
struct ProblemTimers {
    listed_for: Duration,
    absent_for: Duration,
}

/// Lives as long as its node leads. Its timers start at zero, so a change of the leader can only delay a message.
#[derive(Debug)]
pub struct ProblemNotifier {
    record: NotificationRecord,
    has_unsaved_changes: bool,
    timers: BTreeMap<String, ProblemTimers>,
    leads_since: Duration,
    observed_at: Duration,
    next_attempt_at: Duration,
    retry: Backoff,
    /// When a whole burst of messages is allowed again.
    burst_restored_at: Duration,
}

impl ProblemNotifier {
    pub fn new(record: NotificationRecord, now: Duration) -> Self {
        let ids = record.announced.keys().chain(record.resolutions.keys());
        Self {
            timers: ids.map(|id| (id.clone(), ProblemTimers::default())).collect(),
            record,
            has_unsaved_changes: false,
            leads_since: now,
            observed_at: now,
            next_attempt_at: now,
            retry: RETRY_BACKOFF,
            burst_restored_at: now,
        }
    }

    /// Takes the current list. Returns the message to send now, whose result goes to [`Self::record_delivery`].
    pub fn observe(&mut self, list: &ProblemList, now: Duration) -> Option<Notification> {
        let elapsed = now.saturating_sub(self.observed_at).min(MAX_OBSERVATION_GAP);
        self.observed_at = now;
        let was_idle = !self.has_waiting_changes();
        let is_listed = |id: &&String| list.problems.iter().any(|problem| problem.id == **id);
        let absent_ids: Vec<String> = self.timers.keys().filter(|id| !is_listed(id)).cloned().collect();
        absent_ids.iter().for_each(|id| self.observe_absent(id, list, elapsed));
        list.problems.iter().for_each(|problem| self.observe_listed(problem, elapsed));
        if was_idle {
            let allowed_at = self.burst_restored_at.saturating_sub(MESSAGE_INTERVAL * (MESSAGE_BURST - 1));
            self.next_attempt_at = allowed_at.max(now + GATHERING_TIME);
        }
        match &self.record.waiting[..] {
            _ if now < self.next_attempt_at => None,
            [] => self.record.waiting_update.as_deref().map(Notification::update_installed),
            changes => Some(Notification::of_changes(changes)),
        }
    }

    /// Takes the last successful automatic update. Its message is sent once for each `id`.
    pub fn observe_update(&mut self, id: i64, message: &str) {
        if self.record.announced_update.replace(id) != Some(id) {
            self.record.waiting_update = Some(message.to_owned());
            self.has_unsaved_changes = true;
        }
    }

    pub fn record_delivery(&mut self, is_delivered: bool, now: Duration) {
        if is_delivered {
            if self.record.waiting.is_empty() {
                self.record.waiting_update = None;
            }
            self.record.waiting.clear();
            self.has_unsaved_changes = true;
            self.retry.reset();
            self.burst_restored_at = self.burst_restored_at.max(now) + MESSAGE_INTERVAL;
        } else {
            self.next_attempt_at = now + self.retry.next_delay();
        }
    }

    pub fn has_waiting_changes(&self) -> bool {
        !self.record.waiting.is_empty() || self.record.waiting_update.is_some()
    }

    /// Returns the record if it has to be written to the cluster's state. Messages do not wait for that write, because
    /// a full or failing store is a problem that the owner has to learn of.
    pub fn unsaved_record(&self) -> Option<&NotificationRecord> {
        self.has_unsaved_changes.then_some(&self.record)
    }

    pub fn mark_saved(&mut self) {
        self.has_unsaved_changes = false;
    }

    fn observe_listed(&mut self, problem: &ListedProblem, elapsed: Duration) {
        let timers = self.timers.entry(problem.id.clone()).or_default();
        *timers = ProblemTimers { listed_for: timers.listed_for + elapsed, absent_for: Duration::ZERO };
        let current = AnnouncedProblem {
            key: Some(problem.key.clone()),
            text: problem.into(),
            reporting_nodes: problem.reporting_nodes.clone(),
        };
        if let Some(announced) = self.record.announced.get_mut(&problem.id) {
            // Texts contain ages and counts, so a change of them is not worth a write.
            announced.reporting_nodes = current.reporting_nodes;
            announced.key = current.key;
        } else if timers.listed_for > ANNOUNCEMENT_DELAY
            && self.record.announced.len() < MAX_RECORDED_PROBLEMS
        {
            self.queue_change(&problem.id, ProblemTransition::Began, current.text.clone());
            self.record.announced.insert(problem.id.clone(), current);
        }
    }

    fn observe_absent(&mut self, id: &str, list: &ProblemList, elapsed: Duration) {
        let Some(timers) = self.timers.get_mut(id) else { return };
        timers.absent_for += elapsed;
        let resolutions = self.record.resolutions.get(id).copied().unwrap_or_default();
        let Some(announced) = self.record.announced.get(id) else {
            if timers.absent_for > SIGHTING_MEMORY {
                timers.listed_for = Duration::ZERO;
            }
            if timers.absent_for > if resolutions > 0 { RECURRENCE_MEMORY } else { SIGHTING_MEMORY } {
                self.timers.remove(id);
                self.has_unsaved_changes |= self.record.resolutions.remove(id).is_some();
            }
            return;
        };
        if !list.is_complete
            || announced.reporting_nodes.iter().any(|node| list.silent_nodes.contains(node))
            || list.problems.iter().any(|problem| may_hide(problem, announced.key.as_ref()))
        {
            timers.absent_for = Duration::ZERO;
        }
        let mut delay =
            doubled_delay(FIRST_RESOLUTION_DELAY, resolutions.saturating_mul(2), MAX_RESOLUTION_DELAY);
        if announced.key.as_ref().is_none_or(|key| key.is_reported) {
            delay = delay.max(OBJECT_FAULT_RESOLUTION_DELAY);
        }
        if timers.absent_for > delay && self.observed_at >= self.leads_since + LEADER_WARM_UP {
            timers.listed_for = Duration::ZERO;
            self.queue_change(id, ProblemTransition::Ended, announced.text.clone());
            self.record.announced.remove(id);
            if resolutions > 0 || self.record.resolutions.len() < MAX_RECORDED_PROBLEMS {
                self.record.resolutions.insert(id.to_owned(), resolutions.saturating_add(1));
            }
        }
    }

    fn queue_change(&mut self, id: &str, transition: ProblemTransition, text: ProblemText) {
        use ProblemTransition::{Began, BeganAndEnded, Ended};
        self.has_unsaved_changes = true;
        let waiting = &mut self.record.waiting;
        let position = waiting.iter().position(|change| change.id == id);
        let transition = match (position.map(|position| waiting.remove(position).transition), transition) {
            // The end of the problem was never sent, so the last notification is correct again.
            (Some(Ended), Began) => return,
            (Some(Began), Ended) => BeganAndEnded,
            _ => transition,
        };
        waiting.push(ProblemChange { id: id.to_owned(), transition, text });
        // Only past problems are dropped. The others are limited by the size of `announced`.
        let is_past = |change: &ProblemChange| change.transition == BeganAndEnded;
        if let Some(oldest) =
            waiting.iter().position(is_past).filter(|_| waiting.len() > MAX_RECORDED_PROBLEMS)
        {
            waiting.remove(oldest);
        }
    }
}

/// Whether a listed problem can have taken the place of an absent problem. For example,
/// a crashing workload joins the problem of its node when the node fails, and a certificate that expires soon becomes an
/// expired certificate. The problems of one node are independent of each other.
fn may_hide(listed: &ListedProblem, absent: Option<&ProblemKey>) -> bool {
    let is_of_node = listed.key.kind == "Node" && !listed.key.is_reported;
    let Some(absent) = absent else { return is_of_node };
    let is_affected_by_node =
        is_of_node && listed.objects.contains(&format!("{}/{}", absent.namespace, absent.name));
    let is_of_same_object = listed.key == ProblemKey { reason: listed.key.reason.clone(), ..absent.clone() };
    !absent.namespace.is_empty() && (is_affected_by_node || is_of_same_object)
}
