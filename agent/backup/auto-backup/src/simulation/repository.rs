//! A repository that also knows the true origin of each snapshot.

use std::collections::{BTreeMap, BTreeSet};

use agent_socket::BackupSnapshot;
use rand::RngExt;
use rand::seq::IteratorRandom;

use super::cluster::SimulatedCluster;
use super::{Invariant, World};
use crate::rules::selection::select_companion;
use crate::rules::snapshots::order_snapshots;

#[derive(Clone)]
pub(super) struct StoredSnapshot {
    pub snapshot: BackupSnapshot,
    /// The cluster when it began the backup.
    pub writer: SimulatedCluster,
    /// Snapshots of unchanged data share their blob.
    pub blob: u32,
    /// For the state of a complete backup: the blob of each volume.
    pub promised_blobs: BTreeMap<String, u32>,
}

#[derive(Default)]
pub(super) struct SimulatedRepository {
    /// By their IDs, which have the true order.
    pub snapshots: BTreeMap<String, StoredSnapshot>,
    /// The index lists these blobs, so a backup does not upload them again.
    pub damaged_blobs: BTreeSet<u32>,
    pub missing_blobs: BTreeSet<u32>,
    pub is_full: bool,
}

impl SimulatedRepository {
    /// The order before sorting does not give away the true order.
    pub(super) fn list(&self) -> Vec<BackupSnapshot> {
        order_snapshots(self.snapshots.values().rev().map(|stored| stored.snapshot.clone()).collect())
    }

    pub(super) fn damage_blob(&mut self, rng: &mut impl RngExt) {
        self.damaged_blobs
            .extend(self.snapshots.values().rev().take(9).choose(rng).map(|stored| stored.blob));
    }
}

impl World {
    pub(super) fn forget(&mut self, cluster: &SimulatedCluster, ids: &[String]) {
        for id in ids {
            let StoredSnapshot { snapshot, writer, .. } = self.repository.snapshots.remove(id).unwrap();
            self.count("deleted");
            if writer.id != cluster.id {
                self.count("inherited deleted");
            }
            let has_successor = self.repository.snapshots.range(id.clone()..).any(|(_, later)| {
                later.writer.id == writer.id
                    && later.snapshot.volume == snapshot.volume
                    && later.snapshot.losses.is_none()
            });
            let invariant = Invariant::NewestGoodBackupStays;
            self.require(invariant, cluster.descends_from(&writer), ("backup of another cluster", &snapshot));
            self.require(invariant, has_successor || snapshot.losses.is_some(), ("last backup", &snapshot));
        }
        let (list, stored) = (self.repository.list(), &self.repository.snapshots);
        let broken_state = list.iter().find(|state| {
            stored[&state.id].promised_blobs.iter().any(|(volume, blob)| {
                let companion = select_companion(&list, state, |snapshot| snapshot.volume == *volume);
                companion.is_none_or(|companion| stored[&companion.id].blob != *blob)
            })
        });
        self.require(Invariant::CompleteBackupIsRestorable, broken_state.is_none(), broken_state);
    }
}
