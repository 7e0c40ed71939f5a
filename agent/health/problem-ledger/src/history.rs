//! The history of outages, power cuts, recoveries and updates.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use agent_socket::{HistoryEntry, HistoryEntryKind};
use serde::{Deserialize, Serialize};

const SHOWN_SECONDS: i64 = 30 * 24 * 3600;
/// Entries are dropped only by their number, so a clock that is far ahead erases nothing.
const MAX_ENTRIES_OF_KIND: usize = 30;
/// Shorter outages are dropped first, so that they do not displace the long outages.
const BRIEF_OUTAGE_SECONDS: i64 = 120;
/// An entry names this many nodes or claims, and counts the others.
const MAX_SHOWN_NAMES: usize = 5;
/// Above this number, the facts that are no longer observed are forgotten.
const MAX_KNOWN_FACTS: usize = 200;
/// Equal facts within this time share an entry, such as the boots of all nodes after a power cut.
const MERGE_SECONDS: u64 = 600;
/// Nodes are updated one after another.
const UPDATE_MERGE_SECONDS: u64 = 6 * 3600;

/// The clocks of the leader at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClockReading {
    /// The time since any fixed origin.
    pub monotonic: Duration,
    pub unix_seconds: i64,
    /// A Pi has no battery-backed clock, so its time is wrong after a power cut until a time server answers.
    pub is_synchronized: bool,
}

impl ClockReading {
    pub(crate) fn time_before(self, age: Duration) -> RecordedTime {
        RecordedTime {
            unix_seconds: self.unix_seconds.saturating_sub_unsigned(age.as_secs()),
            is_provisional: !self.is_synchronized,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct RecordedTime {
    pub(crate) unix_seconds: i64,
    /// True if this leader has read the time from its clock before a time server had set the clock.
    #[serde(skip)]
    pub(crate) is_provisional: bool,
}

/// Something that the leader observes again and again, and that gets an entry when it is new.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterFact {
    /// The node was not shut down before this boot.
    UncleanBoot {
        node: String,
        boot_id: String,
        uptime: Duration,
    },
    NodeVersion {
        node: String,
        version: String,
    },
    /// The number grows with each restore of the cluster's state.
    Incarnation(u64),
    /// `event_time` distinguishes two recoveries of the same object.
    VolumeRecovered {
        claim: String,
        event_time: i64,
    },
    /// Deleted data was erased before its time. `id` names that data.
    VolumeErased {
        claim: String,
        id: String,
    },
    ReplicaRecovered {
        node: String,
        event_time: i64,
    },
}

impl ClusterFact {
    /// Returns a key and a value. The fact is new if the key had another value before.
    fn identify(&self) -> (String, String) {
        match self {
            Self::UncleanBoot { node, boot_id, .. } => (format!("boot/{node}"), boot_id.clone()),
            Self::NodeVersion { node, version } => (format!("version/{node}"), version.clone()),
            Self::VolumeErased { id, .. } => (format!("erasure/{id}"), String::new()),
            Self::Incarnation(number) => ("incarnation".to_owned(), number.to_string()),
            Self::VolumeRecovered { claim: name, event_time }
            | Self::ReplicaRecovered { node: name, event_time } => {
                (format!("recovery/{name}/{event_time}"), String::new())
            }
        }
    }

    fn to_incident(&self, clock: ClockReading) -> Incident {
        use HistoryEntryKind::{Erasure, PowerCut, Recovery, Update};
        let (kind, text, name) = match self {
            Self::UncleanBoot { node, .. } => {
                (PowerCut, "Started after a power cut or reset".into(), Some(node))
            }
            Self::NodeVersion { node, version } => {
                (Update, format!("Changed to version {version}"), Some(node))
            }
            Self::Incarnation(_) => (Recovery, "The cluster's state was restored".into(), None),
            Self::VolumeRecovered { claim, .. } => (Recovery, "Volume recovered".into(), Some(claim)),
            Self::VolumeErased { claim, .. } => {
                (Erasure, "Deleted volume erased early on a full disk".into(), Some(claim))
            }
            Self::ReplicaRecovered { node, .. } => {
                (Recovery, "Damaged cluster state recovered".into(), Some(node))
            }
        };
        let age = if let Self::UncleanBoot { uptime, .. } = self { *uptime } else { Duration::ZERO };
        let names = name.into_iter().cloned().collect();
        Incident { kind, time: clock.time_before(age), text, names, ..Incident::default() }
    }
}

/// The stored form of a [`HistoryEntry`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Incident {
    kind: HistoryEntryKind,
    time: RecordedTime,
    pub(crate) end: Option<RecordedTime>,
    text: String,
    names: BTreeSet<String>,
    other_names: usize,
}

impl Incident {
    pub(crate) fn outage(text: &str, duration: Duration, clock: ClockReading) -> Self {
        Self {
            kind: HistoryEntryKind::Outage,
            time: clock.time_before(duration),
            end: Some(clock.time_before(Duration::ZERO)),
            text: text.to_owned(),
            ..Self::default()
        }
    }

    pub(crate) fn times_mut(&mut self) -> impl Iterator<Item = &mut RecordedTime> {
        std::iter::once(&mut self.time).chain(&mut self.end)
    }

    fn can_absorb(&self, other: &Self) -> bool {
        let max_distance = match self.kind {
            HistoryEntryKind::Update => UPDATE_MERGE_SECONDS,
            // Two leaders in quick succession can record the same outage.
            HistoryEntryKind::Outage => 60,
            _ => MERGE_SECONDS,
        };
        self.text == other.text
            && self.names.is_disjoint(&other.names)
            && self.time.unix_seconds.abs_diff(other.time.unix_seconds) <= max_distance
    }

    fn to_entry(&self) -> HistoryEntry {
        let names = Vec::from_iter(self.names.iter().map(String::as_str)).join(", ");
        let summary = match self.other_names {
            _ if names.is_empty() => self.text.clone(),
            0 => format!("{}: {names}", self.text),
            others => format!("{}: {names} and {others} more", self.text),
        };
        let time = self.time.unix_seconds;
        let duration_seconds = self.end.and_then(|end| end.unix_seconds.saturating_sub(time).try_into().ok());
        HistoryEntry { kind: self.kind, time, duration_seconds, summary }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ClusterHistory {
    /// In the order in which they were recorded.
    pub(crate) incidents: Vec<Incident>,
    known_facts: BTreeMap<String, String>,
}

impl ClusterHistory {
    /// Returns whether a fact was new.
    pub(crate) fn observe(&mut self, facts: &[ClusterFact], clock: ClockReading) -> bool {
        let mut has_changed = false;
        for fact in facts {
            let (key, value) = fact.identify();
            match (self.known_facts.insert(key, value.clone()), fact) {
                (Some(known), _) if known == value => continue,
                // Only a change of these values is an incident.
                (None, ClusterFact::NodeVersion { .. } | ClusterFact::Incarnation(_)) => {}
                _ => self.add(fact.to_incident(clock)),
            }
            has_changed = true;
        }
        if has_changed && self.known_facts.len() > MAX_KNOWN_FACTS {
            self.known_facts = facts.iter().map(ClusterFact::identify).collect();
        }
        has_changed
    }

    pub(crate) fn add(&mut self, incident: Incident) {
        let kind = incident.kind;
        match self.incidents.iter_mut().rfind(|earlier| earlier.can_absorb(&incident)) {
            Some(earlier) if kind == HistoryEntryKind::Outage => {
                earlier.end = earlier.end.into_iter().chain(incident.end).max_by_key(|end| end.unix_seconds);
            }
            Some(earlier) if earlier.names.len() < MAX_SHOWN_NAMES => earlier.names.extend(incident.names),
            Some(earlier) => earlier.other_names += 1,
            None => self.incidents.push(incident),
        }
        let is_of_kind = |incident: &Incident| incident.kind == kind;
        let is_brief = |incident: &Incident| {
            is_of_kind(incident)
                && incident.end.is_some_and(|end| {
                    end.unix_seconds.saturating_sub(incident.time.unix_seconds) < BRIEF_OUTAGE_SECONDS
                })
        };
        if self.incidents.iter().filter(|incident| is_of_kind(incident)).count() > MAX_ENTRIES_OF_KIND
            && let Some(oldest) = self
                .incidents
                .iter()
                .position(is_brief)
                .or_else(|| self.incidents.iter().position(is_of_kind))
        {
            self.incidents.remove(oldest);
        }
    }

    /// Returns the entries of the last 30 days, newest first.
    pub(crate) fn list_recent(&self, unix_now: i64) -> Vec<HistoryEntry> {
        let is_recent = |incident: &&Incident| {
            unix_now.saturating_sub(incident.end.unwrap_or(incident.time).unix_seconds) <= SHOWN_SECONDS
        };
        let mut entries =
            Vec::from_iter(self.incidents.iter().rev().filter(is_recent).map(Incident::to_entry));
        entries.sort_by_key(|entry| Reverse(entry.time));
        entries
    }
}
