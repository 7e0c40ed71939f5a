//! Decides which node reports that the cluster has no leader. The nodes cannot agree through Raft then, so they ask each
//! other. Nodes that cannot reach each other each send a message.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sys::{Backoff, doubled_delay};

use crate::message::Notification;
use crate::problem_notifier::RETRY_BACKOFF;

/// After a power cut, the voters start within this time of each other.
const OUTAGE_DELAY: Duration = Duration::from_secs(180);
/// How long a node waits for each node with an earlier name, which may be unable to send.
const TAKEOVER_DELAY: Duration = Duration::from_secs(120);
/// An outage ends when there has been a leader this long. The delay is four times as long after each reported outage.
const FIRST_RECOVERY_DELAY: Duration = Duration::from_secs(60);
const MAX_RECOVERY_DELAY: Duration = Duration::from_secs(6 * 3600);
const RECURRENCE_MEMORY: Duration = Duration::from_secs(24 * 3600);

/// What a node tells the other nodes. Other versions of the agent read it, so fields are only added.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct OutageReport {
    /// False on a node that does not know the URL.
    pub can_send: bool,
    pub has_leader: bool,
    /// True after this node has reported an outage, until it has reported the end. The node keeps it across restarts.
    pub has_announced: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OutageState {
    Unreported,
    /// This node was the first to try. If the outage ends before a message arrives, it reports the end.
    Undelivered,
    ReportedByThisNode,
    ReportedByOtherNode,
}

#[derive(Debug)]
pub struct OutageNotifier {
    node: String,
    state: OutageState,
    has_leader: bool,
    observed_at: Duration,
    /// Leaders that do not last interrupt this time, but do not reset it.
    leaderless_for: Duration,
    led_for: Duration,
    recent_outages: u32,
    next_attempt_at: Duration,
    retry: Backoff,
}

impl OutageNotifier {
    pub fn new(node: String, has_announced: bool, now: Duration) -> Self {
        Self {
            node,
            state: if has_announced { OutageState::ReportedByThisNode } else { OutageState::Unreported },
            has_leader: false,
            observed_at: now,
            leaderless_for: Duration::ZERO,
            led_for: Duration::ZERO,
            recent_outages: 0,
            next_attempt_at: now,
            retry: RETRY_BACKOFF,
        }
    }

    pub fn report(&self) -> OutageReport {
        let has_announced = self.state == OutageState::ReportedByThisNode;
        OutageReport { can_send: true, has_leader: self.has_leader, has_announced }
    }

    /// Returns the message about the end of an outage, if it is due. Its result goes to [`Self::record_delivery`].
    pub fn observe(&mut self, has_leader: bool, now: Duration) -> Option<Notification> {
        let elapsed = now.saturating_sub(self.observed_at);
        (self.has_leader, self.observed_at) = (has_leader, now);
        if !has_leader {
            (self.leaderless_for, self.led_for) = (self.leaderless_for + elapsed, Duration::ZERO);
            return None;
        }
        self.led_for += elapsed;
        if self.led_for > RECURRENCE_MEMORY {
            self.recent_outages = 0;
        }
        if self.led_for > FIRST_RECOVERY_DELAY {
            self.leaderless_for = Duration::ZERO;
            if self.state == OutageState::ReportedByOtherNode {
                self.state = OutageState::Unreported;
            }
        }
        let delay = doubled_delay(FIRST_RECOVERY_DELAY, 2 * self.recent_outages, MAX_RECOVERY_DELAY);
        let is_due =
            self.state != OutageState::Unreported && self.led_for > delay && now >= self.next_attempt_at;
        is_due.then(|| Notification::leader_found(&self.node))
    }

    /// Whether the caller has to ask the other nodes for their reports, and call [`Self::decide`].
    pub fn needs_reports(&self) -> bool {
        matches!(self.state, OutageState::Unreported | OutageState::Undelivered)
            && !self.has_leader
            && self.leaderless_for > OUTAGE_DELAY
            && self.observed_at >= self.next_attempt_at
    }

    /// Returns the message about the outage if this node has to send it. `reports` has the nodes that have answered.
    pub fn decide(
        &mut self,
        reports: &BTreeMap<String, OutageReport>,
        voters: &[String],
    ) -> Option<Notification> {
        if reports.values().any(|report| report.has_announced) {
            self.state = OutageState::ReportedByOtherNode;
            return None;
        }
        // If another node has a leader, the cluster works, and the leader reports that this node is cut off.
        if reports.values().any(|report| report.has_leader) {
            self.leaderless_for = Duration::ZERO;
            return None;
        }
        let earlier_nodes = reports.iter().filter(|(node, report)| report.can_send && **node < self.node);
        let waiting_time: Duration = earlier_nodes.map(|_| TAKEOVER_DELAY).sum();
        if waiting_time.is_zero() {
            self.state = OutageState::Undelivered;
        }
        let is_due = self.leaderless_for > OUTAGE_DELAY + waiting_time;
        is_due.then(|| Notification::leader_lost(&self.node, voters))
    }

    pub fn record_delivery(&mut self, is_delivered: bool, now: Duration) {
        if !is_delivered {
            self.next_attempt_at = now + self.retry.next_delay();
            return;
        }
        self.retry.reset();
        self.state = if self.has_leader { OutageState::Unreported } else { OutageState::ReportedByThisNode };
        self.recent_outages += u32::from(self.has_leader);
    }
}
