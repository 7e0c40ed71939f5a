//! Decides on the leader which changes of the ledger are sent, and when.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use agent_socket::{ListedProblem, ProblemKey};
use problem_kinds::{ProblemKind, ProblemSeverity};
use problem_ledger::ProblemLedger;
use serde::{Deserialize, Serialize};
use sys::Backoff;

use crate::message::{Notification, ProblemChange, ProblemText, ProblemTransition};

/// A change waits this long for other changes with the same cause.
const GATHERING_TIME: Duration = Duration::from_secs(30);
/// After a burst of messages, only one is sent in each interval. Changes are gathered meanwhile.
const MESSAGE_INTERVAL: Duration = Duration::from_secs(900);
const MESSAGE_BURST: u32 = 6;
pub(crate) const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(15), Duration::from_secs(300));
/// Limits the waiting changes in the cluster's state.
const MAX_WAITING_CHANGES: usize = 100;

#[derive(Serialize, Deserialize)]
pub struct StoredNotificationRecord {
    /// The id of the destination that has got the messages.
    pub destination: u32,
    pub record: NotificationRecord,
}

impl StoredNotificationRecord {
    pub const STORE_KEY: &str = "/bramble/notifications";
}

/// What the next leader has to know. Other versions of the agent read it, so fields are only added.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NotificationRecord {
    /// The problems that were sent or wait to be sent, by their ids.
    announced: BTreeMap<String, AnnouncedProblem>,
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
    /// `None` if an older agent has announced the problem.
    key: Option<ProblemKey>,
    text: ProblemText,
    reporting_nodes: Vec<String>,
    /// The end of an expiring entry is not sent, because nothing was repaired.
    is_expiring: bool,
}

impl NotificationRecord {
    /// Returns the problems whose end the owner expects to be told, for [`ProblemLedger::adopt`].
    pub fn into_announced_problems(self) -> impl Iterator<Item = ListedProblem> {
        self.announced.into_iter().map(|(id, AnnouncedProblem { key, text, reporting_nodes, .. })| {
            ListedProblem {
                id,
                key: key.unwrap_or_default(),
                severity: text.severity.unwrap_or(ProblemSeverity::AtRisk),
                headline: text.subject().to_owned(),
                explanation: text.explanation,
                reporting_nodes,
                ..ListedProblem::default()
            }
        })
    }
}

/// Lives as long as its node leads.
#[derive(Debug)]
pub struct ProblemNotifier {
    record: NotificationRecord,
    has_unsaved_changes: bool,
    next_attempt_at: Duration,
    retry: Backoff,
    /// When a whole burst of messages is allowed again.
    burst_restored_at: Duration,
}

impl ProblemNotifier {
    pub fn new(record: NotificationRecord, now: Duration) -> Self {
        Self {
            record,
            has_unsaved_changes: false,
            next_attempt_at: now,
            retry: RETRY_BACKOFF,
            burst_restored_at: now,
        }
    }

    /// Returns the message to send now, whose result goes to [`Self::record_delivery`].
    pub fn observe(
        &mut self,
        ledger: &ProblemLedger,
        muted_ids: &BTreeSet<String>,
        now: Duration,
    ) -> Option<Notification> {
        let was_idle = !self.has_waiting_changes();
        self.forget_muted(muted_ids);
        let (open, closed) =
            std::mem::take(&mut self.record.announced).into_iter().partition(|(id, _)| ledger.is_open(id));
        self.record.announced = open;
        self.has_unsaved_changes |= !closed.is_empty();
        for (id, announced) in closed.into_iter().filter(|(_, announced)| !announced.is_expiring) {
            self.queue_change(&id, ProblemTransition::Ended, announced.text);
        }
        for (_, announced) in self.record.announced.iter_mut().filter(|(id, _)| ledger.is_expiring(id)) {
            self.has_unsaved_changes |= !std::mem::replace(&mut announced.is_expiring, true);
        }
        for problem in ledger.lasting_problems() {
            // A message about failing notifications could only arrive after the end of the problem.
            if !muted_ids.contains(&problem.id)
                && problem.key.reason != ProblemKind::NotificationsFailing.reason()
            {
                self.announce(problem);
            }
        }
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

    /// Obeys the `Retry-After` of a server.
    pub fn postpone_until(&mut self, time: Duration) {
        self.next_attempt_at = self.next_attempt_at.max(time);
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

    fn forget_muted(&mut self, muted_ids: &BTreeSet<String>) {
        let NotificationRecord { announced, waiting, .. } = &mut self.record;
        let count = announced.len() + waiting.len();
        announced.retain(|id, _| !muted_ids.contains(id));
        waiting.retain(|change| !muted_ids.contains(&change.id));
        self.has_unsaved_changes |= announced.len() + waiting.len() != count;
    }

    /// A problem is sent a second time only if a warning has become an outage.
    fn announce(&mut self, problem: &ListedProblem) {
        let is_news = self.record.announced.get(&problem.id).is_none_or(|announced| {
            problem.severity == ProblemSeverity::Down && announced.text.severity > Some(ProblemSeverity::Down)
        });
        if is_news {
            let text = ProblemText::from(problem);
            self.queue_change(&problem.id, ProblemTransition::Began, text.clone());
            let (key, reporting_nodes) = (Some(problem.key.clone()), problem.reporting_nodes.clone());
            self.record.announced.insert(
                problem.id.clone(),
                AnnouncedProblem { key, text, reporting_nodes, is_expiring: problem.is_expiring },
            );
        } else if let Some(announced) = self.record.announced.get_mut(&problem.id) {
            self.has_unsaved_changes |= announced.is_expiring != problem.is_expiring;
            announced.is_expiring = problem.is_expiring;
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
        // Only past problems are dropped. The others are limited by the size of the ledger.
        let is_past = |change: &ProblemChange| change.transition == BeganAndEnded;
        if let Some(oldest) = waiting.iter().position(is_past).filter(|_| waiting.len() > MAX_WAITING_CHANGES)
        {
            waiting.remove(oldest);
        }
    }
}
