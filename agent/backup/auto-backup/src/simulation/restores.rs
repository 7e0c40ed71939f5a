//! Compares the backups that restores select with the true origins of these backups.

use agent_socket::BackupSnapshot;
use jiff::Timestamp;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::Invariant::RestoreTakesWhatWasAskedFor;
use super::cluster::SimulatedCluster;
use super::repository::StoredSnapshot;
use super::{CLAIMS, DAY, InjectedBug, World};
use crate::rules::record::BackupRecord;
use crate::rules::selection::{
    SnapshotSelector, list_versions, select_companion, select_continued_state, select_version,
};

impl World {
    /// Also returns the last time that the user accepts.
    fn draw_selector(&mut self) -> (SnapshotSelector, i64) {
        let time = self.true_time - self.rng.random_range(0..9 * DAY);
        if self.one_in(3) {
            (SnapshotSelector::Until(time), time)
        } else {
            (SnapshotSelector::Newest, i64::MAX)
        }
    }

    fn require_last(
        &mut self,
        selected: Option<&BackupSnapshot>,
        is_wanted: impl Fn(&StoredSnapshot) -> bool,
    ) {
        let expected = self.repository.snapshots.values().rfind(|stored| is_wanted(stored));
        let expected = expected.map(|stored| stored.snapshot.clone());
        let is_same = selected.map(|snapshot| &snapshot.id) == expected.as_ref().map(|snapshot| &snapshot.id);
        self.require(RestoreTakesWhatWasAskedFor, is_same, (selected, "instead of", expected));
    }

    pub(super) fn restore_volume(&mut self, cluster: &mut SimulatedCluster) {
        let (claim, (selector, until)) = (*CLAIMS.choose(&mut self.rng).unwrap(), self.draw_selector());
        let list = cluster.list_snapshots(self);
        let Ok(selected) = select_version(&list_versions(&list, Some(claim)), &selector, cluster.now(self))
        else {
            return self.count("volume question");
        };
        self.count("volume selected");
        let StoredSnapshot { writer, blob, .. } = self.repository.snapshots[&selected.id].clone();
        self.require(
            RestoreTakesWhatWasAskedFor,
            cluster.descends_from(&writer),
            "volume of another cluster",
        );
        self.require_last(Some(selected), |StoredSnapshot { snapshot, writer, .. }| {
            snapshot.claim == claim && snapshot.time <= until && cluster.descends_from(writer)
        });
        if self.one_in(20) {
            self.repository.damaged_blobs.insert(blob);
        }
        if self.repository.damaged_blobs.contains(&blob) {
            cluster.known_damage = Some(blob);
            if self.bug != Some(InjectedBug::DamageIsForgotten) {
                cluster.record.note_damage();
            }
        }
    }

    /// Restores on a new card, which knows only the recovery key.
    pub(super) fn restore_cluster(&mut self) -> Option<SimulatedCluster> {
        let (list, (selector, until), clock_error) =
            (self.repository.list(), self.draw_selector(), self.random_clock_error());
        let (states, now) =
            (list_versions(&list, None), Timestamp::from_second(self.true_time + clock_error).unwrap());
        let selection = select_version(&states, &selector, now).ok();
        let state =
            selection.or_else(|| states[states.len().saturating_sub(4)..].choose(&mut self.rng).copied())?;
        let mut cluster = self.repository.snapshots[&state.id].writer.clone();
        if selection.is_some() {
            self.count("state selected");
            let rival = states.iter().find(|other| {
                other.time <= until && !cluster.descends_from(&self.repository.snapshots[&other.id].writer)
            });
            self.require(RestoreTakesWhatWasAskedFor, rival.is_none(), (state, "in spite of", rival));
        }
        for (claim, mut volume) in cluster.volumes.clone() {
            let companion = select_companion(&list, state, |snapshot| snapshot.volume == volume.name);
            self.require_last(companion, |stored| {
                stored.snapshot.volume == volume.name && cluster.descends_from(&stored.writer)
            });
            if let Some(companion) = companion {
                volume.blob = self.repository.snapshots[&companion.id].blob;
                volume.saved_at = volume.saved_at.max(Timestamp::from_second(companion.time).ok());
            }
            cluster.volumes.insert(claim, volume);
        }
        (cluster.id, cluster.clock_error, cluster.known_damage) = (self.next_id(), clock_error, None);
        cluster.incarnation = now.as_second().max(state.time).unsigned_abs().max(cluster.incarnation + 1);
        self.continue_restore(&cluster, state, &states);
        let mut record = BackupRecord::after_restore(now);
        record.state_saved_at = Timestamp::from_second(state.time).ok();
        cluster.write_record(record, self);
        self.continue_restore(&cluster, state, &states);
        Some(cluster)
    }

    /// The user repeats an interrupted restore, perhaps with another `--at`.
    fn continue_restore(
        &mut self,
        cluster: &SimulatedCluster,
        state: &BackupSnapshot,
        states: &[&BackupSnapshot],
    ) {
        let (list, other_id) =
            (cluster.list_snapshots(self), states.choose(&mut self.rng).unwrap().id.clone());
        for (selector, may_fail) in [
            (SnapshotSelector::Newest, false),
            (SnapshotSelector::Id(state.id.clone()), false),
            (SnapshotSelector::Id(other_id), true),
            (self.draw_selector().0, true),
        ] {
            let continued = select_continued_state(&list_versions(&list, None), &selector, cluster.now(self));
            let is_same = continued.map_or(may_fail, |continued| continued.id == state.id);
            self.require(RestoreTakesWhatWasAskedFor, is_same, (state, "is continued with", continued));
        }
    }
}
