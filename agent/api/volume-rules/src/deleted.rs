//! How long a node keeps the data of a deleted volume.

use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolume;
use serde::{Deserialize, Serialize};

use crate::history::DataHistory;
#[cfg(test)]
use crate::injected_bugs::InjectedBug;
use crate::settings::{ENFORCE_SIZE_ANNOTATION, find_value};

/// How often a node calls [`Retention::count_hour`].
pub const RETENTION_TICK: Duration = Duration::from_secs(3600);
const RETENTION_HOURS: u32 = 7 * 24;
/// The move of the new claim to the data's node can take this long.
const HOLD_HOURS: u32 = 48;

/// Counts the hours in which the node runs. The date would erase data early, because the clock of a Pi jumps by weeks when
/// it finds a time server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Retention {
    /// The first hour is incomplete, because the volume was deleted between two ticks.
    pub counted_hours: u32,
    held_hours: u32,
}

impl Retention {
    pub fn count_hour(&mut self) {
        self.counted_hours = self.counted_hours.saturating_add(1);
        self.held_hours = self.held_hours.saturating_sub(1);
    }

    /// Protects data that the user has asked for. The move of the new claim could otherwise erase it to make room.
    pub fn hold(&mut self) {
        self.held_hours = HOLD_HOURS;
    }

    pub fn is_held(self) -> bool {
        #[cfg(test)]
        if InjectedBug::HoldIsIgnored.is_active() {
            return false;
        }
        self.held_hours > 0
    }

    pub fn is_expired(self) -> bool {
        self.counted_hours > RETENTION_HOURS && !self.is_held()
    }

    pub fn remaining_seconds(self) -> u64 {
        let hours = RETENTION_HOURS.saturating_sub(self.counted_hours).max(self.held_hours);
        u64::from(hours) * RETENTION_TICK.as_secs()
    }
}

/// What is needed to create the PersistentVolume of a deleted volume again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DeletedVolumeSpec {
    pub class: String,
    /// A quantity, such as `5Gi`.
    pub capacity: String,
    pub enforces_size: bool,
    pub access_modes: Vec<String>,
    pub path: String,
}

impl DeletedVolumeSpec {
    /// Returns `None` unless the volume is a local volume with a class, a capacity and access modes.
    pub fn parse(volume: &PersistentVolume) -> Option<Self> {
        let spec = volume.spec.clone()?;
        Some(Self {
            class: spec.storage_class_name?,
            capacity: spec.capacity?.remove("storage")?.0,
            enforces_size: find_value(volume.metadata.annotations.as_ref(), ENFORCE_SIZE_ANNOTATION)
                .is_some(),
            access_modes: spec.access_modes?,
            path: spec.local?.path,
        })
    }
}

/// Describes a directory or a copy that was put aside when its volume was deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DeletionDetails {
    /// The time since the deletion. It depends on the node's clock, so it never decides when data expires.
    pub age_seconds: u64,
    pub retention: Retention,
    /// `None` for a directory.
    pub copy_history: Option<DataHistory>,
    /// `None` if the node could not record the spec.
    pub spec: Option<DeletedVolumeSpec>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_expires_after_seven_whole_days_unless_it_is_held() {
        let mut retention = Retention::default();
        (0..7 * 24).for_each(|_| retention.count_hour());
        assert!(!retention.is_expired());
        retention.count_hour();
        assert!(retention.is_expired());
        retention.hold();
        assert!(!retention.is_expired() && retention.remaining_seconds() == 48 * 3600);
        (0..48).for_each(|_| retention.count_hour());
        assert!(retention.is_expired());
    }
}
