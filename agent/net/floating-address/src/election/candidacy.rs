//! The state of this node in the election for one address.
//!
//! ```text
//!   Standby ──no holder, or a less suitable one──▶ Claiming ──no other claim, no holder───▶ Holding
//!      ▲                                              │ a better claim                         │
//!      │                                              ▼                                        │
//!      └────────────────────────────────────────── Released ◀──no quorum, or a better node─────┘
//! ```

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;

use super::ElectionActions;
use crate::frames::MacAddress;
use crate::message::{AddressReport, Priority, ReportedState};
use crate::neighbours::{Neighbours, SUSPICION_TICKS};
use crate::plan::{AddressStatus, Suitability};

/// A holder releases its address after this many ticks without a quorum.
const QUORUM_TICKS: u32 = 5;
/// A report expires after this many ticks. It is more than [`QUORUM_TICKS`], and a claim follows, so a holder that was
/// cut off has released the address before another node takes it.
const REPORT_TICKS: u32 = 6;
const CLAIM_TICKS: u32 = 2;
/// A claim that is not withdrawn expires after this many ticks. Its node may have taken the address just when it was cut off.
const CLAIM_REPORT_TICKS: u32 = REPORT_TICKS + 2 * CLAIM_TICKS;
/// A holder whose kernel still answers keeps its addresses this long without an agent. That covers a restart.
pub(crate) const AGENT_SILENCE_TICKS: u32 = 75;
/// A release and an acquisition are repeated for this many ticks, because broadcasts get lost.
const REPETITION_TICKS: u32 = 4;
/// The holder repeats its announcement after this many ticks, for machines that were unreachable.
const ANNOUNCEMENT_INTERVAL_TICKS: u32 = 150;
/// An address that a machine outside the cluster uses is probed again after this many ticks.
const OTHER_MACHINE_TICKS: u32 = 25;
/// The holder probes its address after this many ticks, because Linux does not answer an announcement of its own address.
const PROBE_INTERVAL_TICKS: u32 = 50;
/// A conflict is reported for this many ticks, so that it outlasts some lost probes.
const CONFLICT_REPORT_TICKS: u32 = 4 * PROBE_INTERVAL_TICKS;
/// Limits the memory for senders that are not nodes.
const MAX_REPORTS: usize = 256;

/// What an earlier agent of this node has left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InitialState {
    Standby,
    /// It held the address, but another node may have taken it since.
    FormerHolder,
    /// The address is still on the interface.
    Holder,
}

/// The numbers are the ticks since the phase began.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CandidacyPhase {
    Standby,
    Claiming(u32),
    Holding(u32),
    Released(u32),
}

#[derive(Clone, Copy, Debug)]
struct PeerReport {
    state: ReportedState,
    priority: Priority,
    age_ticks: u32,
}

/// A machine that has answered for the address without reporting that it holds it.
#[derive(Clone, Copy, Debug)]
struct AddressUser {
    mac: MacAddress,
    is_node: bool,
    age_ticks: u32,
}

#[derive(Debug)]
pub(super) struct Candidacy {
    address: IpAddr,
    own_address: IpAddr,
    priority: Priority,
    phase: CandidacyPhase,
    /// The ticks with a quorum that have to pass before a claim. A node that has just started, or had no quorum, may
    /// have missed a holder that needs this time to notice that it is cut off.
    claim_delay_ticks: u32,
    /// True if the witnesses of the quorum were asked at the last tick.
    has_asked_for_quorum: bool,
    remaining_announcements: u32,
    peer_reports: BTreeMap<IpAddr, PeerReport>,
    user: Option<AddressUser>,
}

impl Candidacy {
    pub(super) fn new(address: IpAddr, own_address: IpAddr, initial_state: InitialState) -> Self {
        let mut hasher = DefaultHasher::new();
        (address, own_address).hash(&mut hasher);
        let priority = Priority {
            suitability: Suitability::Unavailable.into(),
            was_holder: initial_state != InitialState::Standby,
            tiebreak: hasher.finish() as u32,
        };
        let is_holder = initial_state == InitialState::Holder;
        let phase = if is_holder { CandidacyPhase::Holding(0) } else { CandidacyPhase::Standby };
        Self {
            address,
            own_address,
            priority,
            phase,
            claim_delay_ticks: if priority.was_holder { 0 } else { REPORT_TICKS },
            has_asked_for_quorum: false,
            remaining_announcements: 0,
            peer_reports: BTreeMap::new(),
            user: None,
        }
    }

    pub(super) fn set_suitability(&mut self, suitability: Suitability) {
        self.priority.suitability = suitability.into();
    }

    pub(super) fn tick(&mut self, neighbours: &Neighbours, actions: &mut ElectionActions) {
        self.expire_records(neighbours);
        let has_quorum = neighbours.has_quorum(SUSPICION_TICKS);
        if has_quorum {
            self.claim_delay_ticks = self.claim_delay_ticks.saturating_sub(1);
        } else if self.has_asked_for_quorum {
            self.claim_delay_ticks = REPORT_TICKS;
        }
        let may_claim = self.should_claim() && has_quorum && self.claim_delay_ticks == 0;
        self.phase = match self.phase {
            CandidacyPhase::Holding(ticks) => CandidacyPhase::Holding(ticks.saturating_add(1)),
            CandidacyPhase::Claiming(ticks) if may_claim => CandidacyPhase::Claiming(ticks.saturating_add(1)),
            _ if may_claim => CandidacyPhase::Claiming(0),
            CandidacyPhase::Claiming(_) => CandidacyPhase::Released(0),
            CandidacyPhase::Released(ticks) if ticks < REPETITION_TICKS => {
                CandidacyPhase::Released(ticks + 1)
            }
            _ => CandidacyPhase::Standby,
        };
        match self.phase {
            // The first ticks need no quorum: an agent that found the address on the interface has asked no machine yet.
            CandidacyPhase::Holding(QUORUM_TICKS..) if !neighbours.has_quorum(QUORUM_TICKS) => {
                self.release(actions)
            }
            CandidacyPhase::Holding(ticks) => {
                actions.must_ask_through_router |= ticks == SUSPICION_TICKS;
                if ticks.is_multiple_of(PROBE_INTERVAL_TICKS) {
                    actions.probe.push(self.address);
                }
                if self.remaining_announcements > 0 || ticks.is_multiple_of(ANNOUNCEMENT_INTERVAL_TICKS) {
                    self.remaining_announcements = self.remaining_announcements.saturating_sub(1);
                    actions.announce.push(self.address);
                }
            }
            CandidacyPhase::Claiming(CLAIM_TICKS..) => self.acquire_if_free(actions),
            CandidacyPhase::Claiming(ticks) => {
                // Most competitors have withdrawn after the first tick.
                actions.must_ask_through_router |= ticks > 0;
                actions.probe.push(self.address);
            }
            CandidacyPhase::Standby | CandidacyPhase::Released(_) => {}
        }
        self.has_asked_for_quorum = self.needs_quorum();
    }

    fn expire_records(&mut self, neighbours: &Neighbours) {
        self.peer_reports.retain(|node, report| {
            report.age_ticks += 1;
            let is_agent_restarting = report.state == ReportedState::Holding
                && report.age_ticks < AGENT_SILENCE_TICKS
                && neighbours.has_answered_within(*node, REPORT_TICKS);
            let lifetime =
                if report.state == ReportedState::Holding { REPORT_TICKS } else { CLAIM_REPORT_TICKS };
            report.age_ticks < lifetime || is_agent_restarting
        });
        self.user = self.user.map(|user| AddressUser { age_ticks: user.age_ticks + 1, ..user });
        self.user.take_if(|user| user.age_ticks >= CONFLICT_REPORT_TICKS);
    }

    fn should_claim(&self) -> bool {
        let is_used = self.user.is_some_and(|user| {
            user.age_ticks < if user.is_node { REPORT_TICKS } else { OTHER_MACHINE_TICKS }
        });
        let is_outranked = self.peer_reports.iter().any(|(node, report)| match report.state {
            ReportedState::Holding => report.priority.suitability >= self.priority.suitability,
            _ => self.is_outranked_by(*node, report.priority),
        });
        self.priority.is_available() && !is_used && !is_outranked
    }

    fn is_outranked_by(&self, node: IpAddr, priority: Priority) -> bool {
        (priority, node) > (self.priority, self.own_address)
    }

    pub(super) fn receive_report(
        &mut self,
        node: IpAddr,
        report: &AddressReport,
        actions: &mut ElectionActions,
    ) {
        let AddressReport { state, priority, .. } = *report;
        if state == ReportedState::Released {
            self.peer_reports.remove(&node);
        } else if self.peer_reports.len() < MAX_REPORTS || self.peer_reports.contains_key(&node) {
            self.peer_reports.insert(node, PeerReport { state, priority, age_ticks: 0 });
        }
        match (self.phase, state) {
            (CandidacyPhase::Holding(_), ReportedState::Holding) if self.is_outranked_by(node, priority) => {
                self.release(actions);
            }
            (CandidacyPhase::Holding(_), ReportedState::Holding) => {
                self.remaining_announcements = REPETITION_TICKS
            }
            (CandidacyPhase::Holding(_), ReportedState::Waiting)
                if priority.suitability > self.priority.suitability =>
            {
                self.release(actions);
            }
            (_, ReportedState::Holding) => {
                self.priority.was_holder = false;
                self.claim_delay_ticks = 0;
                self.user = None;
            }
            (CandidacyPhase::Claiming(CLAIM_TICKS..), ReportedState::Released) => {
                self.acquire_if_free(actions)
            }
            _ => {}
        }
    }

    pub(super) fn record_use(&mut self, mac: MacAddress, is_node: bool) {
        // A holder can also answer through a second interface.
        if self.other_holders().next().is_some() {
            return;
        }
        // Defending the address against each packet would flood the network if the other machine does the same.
        let was_defended = self.user.is_some_and(|user| user.age_ticks < OTHER_MACHINE_TICKS);
        if self.is_holding() && was_defended {
            return;
        }
        self.remaining_announcements = self.remaining_announcements.max(1);
        self.user = Some(AddressUser { mac, is_node, age_ticks: 0 });
    }

    fn acquire_if_free(&mut self, actions: &mut ElectionActions) {
        if self.should_claim() && self.peer_reports.is_empty() {
            self.phase = CandidacyPhase::Holding(0);
            self.priority.was_holder = true;
            self.remaining_announcements = REPETITION_TICKS;
            self.user = None;
            actions.acquire.push(self.address);
            actions.announce.push(self.address);
        }
    }

    fn release(&mut self, actions: &mut ElectionActions) {
        self.phase = CandidacyPhase::Released(0);
        actions.release.push(self.address);
    }

    fn other_holders(&self) -> impl Iterator<Item = (&IpAddr, &PeerReport)> {
        self.peer_reports.iter().filter(|(_, report)| report.state == ReportedState::Holding)
    }

    /// Holders whose reports are late. Their kernels are asked whether they still run.
    pub(super) fn silent_holders(&self) -> impl Iterator<Item = IpAddr> {
        self.other_holders().filter(|(_, report)| report.age_ticks >= SUSPICION_TICKS).map(|(node, _)| *node)
    }

    /// True if this node holds or claims the address, or has to find out whether it or a silent node is cut off.
    pub(super) fn needs_quorum(&self) -> bool {
        let has_late_report = self.peer_reports.values().any(|report| report.age_ticks >= SUSPICION_TICKS);
        self.is_holding() || self.should_claim() || has_late_report
    }

    pub(super) fn is_holding(&self) -> bool {
        matches!(self.phase, CandidacyPhase::Holding(_))
    }

    pub(super) fn report(&self) -> Option<AddressReport> {
        let state = match self.phase {
            CandidacyPhase::Standby => return None,
            CandidacyPhase::Claiming(CLAIM_TICKS..) => ReportedState::Waiting,
            CandidacyPhase::Claiming(_) => ReportedState::Claiming,
            CandidacyPhase::Holding(_) => ReportedState::Holding,
            CandidacyPhase::Released(_) => ReportedState::Released,
        };
        Some(AddressReport { address: self.address, state, priority: self.priority })
    }

    pub(super) fn status(&self) -> AddressStatus {
        let other_holder = || self.other_holders().next().map(|(node, _)| *node);
        AddressStatus {
            holder: self.is_holding().then_some(self.own_address).or_else(other_holder),
            other_machine: self.user.filter(|user| !user.is_node).map(|user| user.mac),
        }
    }
}
