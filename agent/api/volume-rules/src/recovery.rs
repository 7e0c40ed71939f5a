//! Chooses the data with which a volume continues.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use resources::values::time::format_human_duration;

use crate::history::DataHistory;
#[cfg(test)]
use crate::injected_bugs::InjectedBug;
use crate::stored::{CONFIRMATION_RECORD_INTERVAL, NodeData, StoredVolume, StoredVolumeKind};
use crate::transfer::{TransferKind, TransferStep, TransferredVolume, VolumeTransfer};
use crate::volume::LocalVolume;

/// A copy is too old for an automatic recovery if its node has missed this many intervals, and [`COPY_TIME_MARGIN`].
const MAX_MISSED_INTERVALS: u32 = 3;
/// The time to make a copy, and to notice that a node has failed.
const COPY_TIME_MARGIN: Duration = Duration::from_secs(60);

/// Why no data is chosen. The text is shown to the user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryError {
    #[error("no node has a copy of the volume")]
    NoData,
    #[error(
        "{0} may have the newest data, and does not respond: start it, or remove it with `kubectl delete node`"
    )]
    SilentNode(String),
    #[error("the nodes have different data, and none of it contains all of the other")]
    Diverged,
    #[error("the newest copy, on {0}, has damaged files")]
    Damaged(String),
    #[error("the newest data, on {0}, is not a recent copy")]
    NoRecentCopy(String),
    #[error("the newest copy, on {node}, may lack the writes of {age}")]
    OldCopy { node: String, age: String },
    #[error("the volumes of the pods have their newest data on different nodes")]
    Scattered,
    #[error("{0}")]
    Obstacle(String),
}

/// What all nodes have on their disks.
#[derive(Clone, Debug, Default)]
pub struct VolumeSurvey {
    pub data: Vec<NodeData>,
    /// The nodes of the cluster that have not answered.
    pub silent_nodes: Vec<String>,
}

impl VolumeSurvey {
    /// `None` stands for a node that has not answered.
    pub fn add_answer(&mut self, node: &str, answer: Option<Vec<StoredVolume>>) {
        match answer {
            Some(entries) => {
                self.data.extend(entries.into_iter().map(|stored| NodeData { node: node.to_owned(), stored }))
            }
            None => self.silent_nodes.push(node.to_owned()),
        }
    }

    pub fn data_of<'a>(&'a self, volume: &LocalVolume) -> impl Iterator<Item = &'a NodeData> + use<'a> {
        let name = volume.name.clone();
        self.data.iter().filter(move |data| data.stored.volume == name)
    }

    /// Returns the volume's copy on a node, if that copy is complete.
    pub fn find_copy(&self, volume: &LocalVolume, node: &str) -> Option<&NodeData> {
        self.data_of(volume).find(|data| data.node == node && data.copy_age_seconds().is_some())
    }

    /// Returns the directory on the volume's node, unless it is outdated.
    pub fn find_directory(&self, volume: &LocalVolume) -> Option<&NodeData> {
        self.data_of(volume).find(|data| {
            data.node == volume.placement.node
                && matches!(data.stored.kind, StoredVolumeKind::Directory { epoch }
                    if epoch.is_none_or(|epoch| epoch >= volume.placement.epoch))
        })
    }

    /// Whether a node that needs space may delete a copy: no user has asked for the copy, and the volume's directory has
    /// all its data. The survey has to be new, and from a node whose disk works.
    pub fn is_copy_dispensable(&self, volume: &LocalVolume, copy: &DataHistory) -> bool {
        let is_requested = volume.copy_interval.is_some() && !volume.has_default_copy;
        let is_contained =
            self.find_directory(volume).is_some_and(|directory| copy.is_part_of(&directory.history()));
        #[cfg(test)]
        let is_contained = is_contained || InjectedBug::CopyYieldsUnchecked.is_active();
        !is_requested && volume.transfer.is_none() && is_contained
    }

    /// Returns data that the volume's directory lacks, although no recovery has decided against that data.
    pub fn find_conflict(&self, volume: &LocalVolume) -> Option<&NodeData> {
        let directory = self.find_directory(volume)?;
        let history = directory.history();
        // A directory without a record is newer than the volume's last change of node.
        let epoch = history.epoch().max(volume.placement.epoch);
        self.data_of(volume).find(|data| {
            let other = data.history();
            other.epoch() >= epoch
                && other.conflicts_with(&history)
                && (data.is_usable() || (other.epoch() > epoch && data.is_from_before_restore()))
        })
    }

    /// Returns the data that contains all other data of the volume, apart from what earlier recoveries have left behind.
    pub fn choose_newest(
        &self,
        volume: &LocalVolume,
        preferred_node: &str,
    ) -> Result<&NodeData, RecoveryError> {
        let old_node = volume.unconfirmed_move().map(|part| &part.from.node);
        if let Some(node) =
            volume.copy_node.iter().chain(old_node).find(|node| self.silent_nodes.contains(node))
        {
            return Err(RecoveryError::SilentNode(node.clone()));
        }
        // Only the user chooses the copy of another volume, which an unfinished recovery has taken.
        let own_data = self.data_of(volume).filter(|data| data.stored.original_volume() == volume.name);
        let usable_data: Vec<&NodeData> =
            own_data.filter(|data| data.is_usable() && !data.history().is_empty()).collect();
        #[cfg(test)]
        if InjectedBug::UndoLowersEpoch.is_active() {
            let rank = |data: &&NodeData| (data.history().epoch(), data.is_directory());
            return usable_data.into_iter().max_by_key(rank).ok_or(RecoveryError::NoData);
        }
        let is_newest = |data: &&NodeData| {
            !usable_data.iter().any(|other| data.history().is_older_than(&other.history()))
        };
        let rank = |data: &&NodeData| {
            let is_intact = data.damaged_files() == 0;
            (data.history().epoch(), is_intact, data.node == preferred_node, Reverse(data.copy_age_seconds()))
        };
        let newest =
            usable_data.iter().copied().filter(is_newest).max_by_key(rank).ok_or(RecoveryError::NoData)?;
        let history = newest.history();
        // Without data from the volume's last node, nothing tells which of the older data the volume has continued.
        let moved_history = volume.unconfirmed_move().and_then(|part| part.history.as_ref());
        let is_continued = history.epoch() >= volume.placement.epoch
            || moved_history.is_some_and(|moved| moved.is_part_of(&history));
        let has_diverged = |data: &NodeData| {
            let (other, epoch) = (data.history(), volume.placement.epoch);
            // A lost directory is the reason for a recovery, unless it is newer than the API knows.
            let counts = if data.is_usable() {
                !is_continued || other.epoch() >= epoch.min(history.epoch())
            } else {
                other.epoch() > epoch && data.is_from_before_restore()
            };
            counts && !other.is_part_of(&history)
        };
        if self.data_of(volume).any(has_diverged) {
            return Err(RecoveryError::Diverged);
        }
        if newest.damaged_files() > 0 && usable_data.iter().any(|data| data.damaged_files() == 0) {
            return Err(RecoveryError::Damaged(newest.node.clone()));
        }
        Ok(newest)
    }
}

/// Returns the request to continue each volume with its data. All of the data is on one node.
pub fn new_recovery(
    id: String,
    kind: TransferKind,
    survey: &VolumeSurvey,
    choices: &[(&LocalVolume, &NodeData)],
) -> VolumeTransfer {
    let mut transfer = VolumeTransfer { id, kind, step: TransferStep::Recover, ..VolumeTransfer::default() };
    for (volume, data) in choices {
        let epochs = survey.data_of(volume).chain([*data]).map(|data| data.history().epoch());
        let copy_age = data.copy_age_seconds();
        #[cfg(test)]
        let copy_age = copy_age.filter(|_| !InjectedBug::RecoveryHidesLoss.is_active());
        transfer.node.clone_from(&data.node);
        transfer.cluster.clone_from(&data.stored.details.cluster);
        transfer.volumes.push(TransferredVolume {
            name: volume.name.clone(),
            from: volume.placement.clone(),
            history: Some(data.history()),
            copy_age: copy_age.map(|age| format_human_duration(age.cast_signed())),
            former_volume: (data.stored.original_volume() != volume.name).then(|| data.stored.volume.clone()),
            interrupted: volume
                .own_activation()
                .map(Box::new)
                .or_else(|| volume.transferred()?.interrupted.clone()),
            epoch: epochs.fold(volume.placement.epoch, u64::max),
        });
    }
    transfer
}

/// Returns the request to continue a volume with the directory or the copy of a deleted volume.
pub fn new_undeletion(
    id: String,
    survey: &VolumeSurvey,
    volume: &LocalVolume,
    data: &NodeData,
) -> VolumeTransfer {
    let history = match data.stored.deletion().and_then(|deletion| deletion.copy_history.clone()) {
        Some(history) => history,
        // No data has this history, so a node that does not find the directory cannot continue with other data.
        None if data.stored.is_original_directory() => DataHistory::of_legacy_directory(0, u64::MAX),
        None => data.history(),
    };
    let mut transfer = new_recovery(id, TransferKind::Recovery, survey, &[(volume, data)]);
    let part = &mut transfer.volumes[0];
    part.epoch = part.epoch.max(history.epoch());
    (part.history, part.former_volume) = (Some(history), Some(data.stored.id()));
    transfer
}

/// A volume whose node has been silent for longer than its claim allows.
#[derive(Clone, Debug)]
pub struct DueVolume {
    pub volume: LocalVolume,
    /// The time since the cluster noticed the failure. After a power cut of all nodes, the failure is much older.
    pub not_ready_time: Duration,
    /// The time since the node last wrote its status, which it does at least once an hour.
    pub silent_time: Duration,
}

impl DueVolume {
    /// Fails if the volume would lose more than the writes since its last regular copy.
    fn check_data(&self, data: &NodeData) -> Result<(), RecoveryError> {
        let node = data.node.clone();
        if data.damaged_files() > 0 {
            return Err(RecoveryError::Damaged(node));
        }
        let moved_history = self.volume.unconfirmed_move().and_then(|part| part.history.as_ref());
        if moved_history.is_some_and(|history| history.is_part_of(&data.history())) {
            return Ok(());
        }
        let Some((age, interval)) = data.copy_age_seconds().zip(self.volume.copy_interval) else {
            return Err(RecoveryError::NoRecentCopy(node));
        };
        let (time_since_failure, margin) = if data.stored.details.has_exact_age {
            (self.not_ready_time, COPY_TIME_MARGIN)
        } else {
            (self.silent_time, COPY_TIME_MARGIN + CONFIRMATION_RECORD_INTERVAL)
        };
        let age = Duration::from_secs(age).saturating_sub(time_since_failure);
        if age > interval * MAX_MISSED_INTERVALS + margin {
            return Err(RecoveryError::OldCopy {
                node,
                age: format_human_duration(age.as_secs().cast_signed()),
            });
        }
        Ok(())
    }
}

/// The recovery of all local volumes of an application, for which the leader has yet to ask the nodes.
#[derive(Clone, Debug)]
pub struct AutomaticRecovery {
    pub id: String,
    pub volumes: Vec<DueVolume>,
    /// Why the pods could not run on a node, by the node's name.
    pub obstacles: BTreeMap<String, String>,
}

impl AutomaticRecovery {
    pub fn plan(&self, survey: &VolumeSurvey) -> Result<VolumeTransfer, RecoveryError> {
        let mut choices: Vec<(&LocalVolume, &NodeData)> = Vec::new();
        for due in &self.volumes {
            let node = choices.first().map(|(_, data)| data.node.as_str());
            let data =
                survey.choose_newest(&due.volume, node.or(due.volume.copy_node.as_deref()).unwrap_or(""))?;
            due.check_data(data)?;
            // After a restore, the API does not know on which nodes the volume has been since the backup.
            let mut silent_nodes = survey.silent_nodes.iter().filter(|_| data.is_from_before_restore());
            if let Some(node) = silent_nodes.find(|node| **node != due.volume.placement.node) {
                return Err(RecoveryError::SilentNode(node.clone()));
            }
            if node.is_some_and(|node| node != data.node) {
                return Err(RecoveryError::Scattered);
            }
            choices.push((&due.volume, data));
        }
        let transfer = new_recovery(self.id.clone(), TransferKind::AutomaticRecovery, survey, &choices);
        let obstacle = self.obstacles.get(&transfer.node);
        #[cfg(test)]
        let obstacle = obstacle.filter(|_| !InjectedBug::RecoveryIgnoresPods.is_active());
        obstacle.map_or(Ok(transfer), |obstacle| Err(RecoveryError::Obstacle(obstacle.clone())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stored::DataDetails;

    fn data(node: &str, kind: StoredVolumeKind, details: DataDetails) -> NodeData {
        let (volume, path, used_bytes, problem) = Default::default();
        NodeData {
            node: node.to_owned(),
            stored: StoredVolume { volume, path, kind, used_bytes, problem, details },
        }
    }

    fn copy(age_seconds: u64, has_exact_age: bool) -> NodeData {
        let details =
            DataDetails { history: DataHistory::of_legacy_copy(0, 1), has_exact_age, ..Default::default() };
        data("b", StoredVolumeKind::Copy { epoch: 0, age_seconds }, details)
    }

    #[test]
    fn old_copy_is_not_recovered_automatically() {
        let plan = |copy: NodeData, not_ready_seconds, silent_seconds| {
            let due = DueVolume {
                volume: LocalVolume {
                    copy_interval: Some(Duration::from_secs(60)),
                    ..LocalVolume::default()
                },
                not_ready_time: Duration::from_secs(not_ready_seconds),
                silent_time: Duration::from_secs(silent_seconds),
            };
            let recovery =
                AutomaticRecovery { id: String::new(), volumes: vec![due], obstacles: BTreeMap::new() };
            recovery.plan(&VolumeSurvey { data: vec![copy], silent_nodes: Vec::new() }).map(drop)
        };
        assert_eq!(plan(copy(1000, true), 900, 4000), Ok(()));
        assert_eq!(
            plan(copy(1500, true), 900, 4000),
            Err(RecoveryError::OldCopy { node: "b".to_owned(), age: "10m".to_owned() })
        );
        assert_eq!(plan(copy(90_000, false), 900, 88_000), Ok(()), "all nodes were off for a day");
        assert!(plan(copy(90_000, false), 900, 4000).is_err());
    }

    #[test]
    fn user_chooses_after_an_earlier_version_has_undone_a_move() {
        let details =
            DataDetails { history: DataHistory::of_legacy_directory(500, 2), ..DataDetails::default() };
        let abandoned = data("c", StoredVolumeKind::Directory { epoch: Some(500) }, details);
        let survey = VolumeSurvey { data: vec![copy(3, true), abandoned], silent_nodes: Vec::new() };
        assert_eq!(survey.choose_newest(&LocalVolume::default(), ""), Err(RecoveryError::Diverged));
    }

    #[test]
    fn user_chooses_between_older_data_if_the_last_node_has_left_no_copy() {
        let details =
            DataDetails { history: DataHistory::of_legacy_directory(5, 2), ..DataDetails::default() };
        let directory = data("c", StoredVolumeKind::Directory { epoch: Some(5) }, details);
        let survey = VolumeSurvey { data: vec![copy(3, true), directory], silent_nodes: Vec::new() };
        let mut volume = LocalVolume::default();
        volume.placement.epoch = 5;
        assert_eq!(survey.choose_newest(&volume, "").unwrap().node, "c");
        volume.placement.epoch = 9;
        assert_eq!(survey.choose_newest(&volume, ""), Err(RecoveryError::Diverged));
    }
}
