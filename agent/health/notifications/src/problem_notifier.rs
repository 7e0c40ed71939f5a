//! Decides on the leader which changes of the ledger are sent, and when.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_socket::{ListedProblem, ProblemKey};
use problem_kinds::ProblemKind;
use problem_ledger::{ProblemEnding, ProblemLedger};
use serde::{Deserialize, Serialize};
use sys::Backoff;

use crate::message::{Notification, ProblemChange, ProblemText, ProblemTransition};
use crate::mute::MessageFilter;

/// A change waits this long for other changes with the same cause.
const GATHERING_TIME: Duration = Duration::from_secs(30);
/// Further outages within this time after a message about an outage share the next message.
const OUTAGE_INTERVAL: Duration = Duration::from_secs(120);
/// After a burst of messages without an outage, only one is sent in each interval. Changes are gathered meanwhile.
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
    key: Option<ProblemKey>,
    text: ProblemText,
    reporting_nodes: Vec<String>,
    ending: ProblemEnding,
}

impl NotificationRecord {
    /// Returns the problems whose end the owner expects to be told, for [`ProblemLedger::adopt`].
    pub fn into_announced_problems(self) -> impl Iterator<Item = ListedProblem> {
        self.announced.into_iter().map(|(id, AnnouncedProblem { key, text, reporting_nodes, .. })| {
            ListedProblem {
                id,
                key: key.unwrap_or_default(),
                severity: text.severity,
                headline: text.headline,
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
    /// The server refuses all messages until this time.
    blocked_until: Duration,
    next_outage_message_at: Duration,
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
            blocked_until: now,
            next_outage_message_at: now,
            burst_restored_at: now,
        }
    }

    /// Returns the message to send now, whose result goes to [`Self::record_delivery`].
    pub fn observe(
        &mut self,
        ledger: &ProblemLedger,
        filter: &MessageFilter,
        now: Duration,
    ) -> Option<Notification> {
        let (was_idle, had_outage) = (!self.has_waiting_changes(), self.has_waiting_outage());
        let earlier_record = self.record.clone();
        self.record.waiting.retain(|change| filter.allows(&change.id, change.text.severity));
        for (id, mut announced) in std::mem::take(&mut self.record.announced) {
            match ledger.expected_ending(&id) {
                _ if !filter.allows(&id, announced.text.severity) => {}
                Some(ending) => {
                    announced.ending = ending;
                    self.record.announced.insert(id, announced);
                }
                None if announced.ending == ProblemEnding::Expired => {}
                None => self.queue_change(&id, ProblemTransition::Ended, announced.ending, announced.text),
            }
        }
        // A message about failing notifications could only arrive after the end of the problem.
        let problems = ledger.lasting_problems().iter();
        for problem in
            problems.filter(|problem| problem.key.reason != ProblemKind::NotificationsFailing.reason())
        {
            self.announce(problem, filter);
        }
        self.has_unsaved_changes |= self.record != earlier_record;
        if self.has_waiting_outage() && !had_outage {
            // Neither the budget nor the failed attempts of other messages delay an outage.
            self.retry.reset();
            self.next_attempt_at = self.next_outage_message_at.max(now + GATHERING_TIME);
        } else if was_idle {
            let allowed_at = self.burst_restored_at.saturating_sub(MESSAGE_INTERVAL * (MESSAGE_BURST - 1));
            self.next_attempt_at = allowed_at.max(now + GATHERING_TIME);
        }
        match &self.record.waiting[..] {
            _ if now < self.next_attempt_at.max(self.blocked_until) => None,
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
            if self.has_waiting_outage() {
                self.next_outage_message_at = now + OUTAGE_INTERVAL;
            } else {
                self.burst_restored_at = self.burst_restored_at.max(now) + MESSAGE_INTERVAL;
            }
            if self.record.waiting.is_empty() {
                self.record.waiting_update = None;
            }
            self.record.waiting.clear();
            self.has_unsaved_changes = true;
            self.retry.reset();
        } else {
            self.next_attempt_at = now + self.retry.next_delay();
        }
    }

    /// Obeys the `Retry-After` of a server.
    pub fn postpone_until(&mut self, time: Duration) {
        self.blocked_until = time;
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

    fn has_waiting_outage(&self) -> bool {
        self.record.waiting.iter().any(ProblemChange::is_outage)
    }

    /// A problem is sent again whenever it has become worse.
    fn announce(&mut self, problem: &ListedProblem, filter: &MessageFilter) {
        let (id, text) = (&problem.id, ProblemText::from(problem));
        let known_severity = self.record.announced.get(id).map(|announced| announced.text.severity);
        match known_severity {
            Some(severity) if severity == problem.severity => return,
            Some(severity) if !filter.allows(id, problem.severity) => {
                let headline = self.record.announced.remove(id).unwrap_or_default().text.headline;
                let text = ProblemText { severity, headline, ..text };
                return self.queue_change(id, ProblemTransition::Ended, ProblemEnding::Lessened, text);
            }
            Some(severity) if severity < problem.severity => {}
            _ if !filter.allows(id, problem.severity) => return,
            _ => self.queue_change(id, ProblemTransition::Began, ProblemEnding::default(), text.clone()),
        }
        let (key, reporting_nodes) = (Some(problem.key.clone()), problem.reporting_nodes.clone());
        let ending = if problem.is_expiring { ProblemEnding::Expired } else { ProblemEnding::Repaired };
        self.record.announced.insert(id.clone(), AnnouncedProblem { key, text, reporting_nodes, ending });
    }

    fn queue_change(
        &mut self,
        id: &str,
        transition: ProblemTransition,
        ending: ProblemEnding,
        text: ProblemText,
    ) {
        use ProblemTransition::{Began, BeganAndEnded, Ended};
        let waiting = &mut self.record.waiting;
        let earlier =
            waiting.iter().position(|change| change.id == id).map(|position| waiting.remove(position));
        let transition = match (earlier.map(|change| (change.transition, change.text.severity)), transition) {
            // The end of the problem was never sent, so the last notification is correct again.
            (Some((Ended, severity)), Began) if severity <= text.severity => return,
            (Some((Began, _)), Ended) => BeganAndEnded,
            _ => transition,
        };
        waiting.push(ProblemChange { id: id.to_owned(), transition, ending, text });
        // Only past problems are dropped: the least severe, and of those the oldest.
        let past = waiting.iter().enumerate().filter(|(_, change)| change.transition == BeganAndEnded);
        let position =
            past.rev().max_by_key(|(_, change)| change.text.severity).map(|(position, _)| position);
        if let Some(position) = position.filter(|_| waiting.len() > MAX_WAITING_CHANGES) {
            waiting.remove(position);
        }
    }
}
