//! The state of one incarnation of the cluster.

use std::collections::BTreeMap;

use agent_socket::{BackupRetention, BackupSnapshot};
use jiff::Timestamp;
use rand::RngExt;

use super::{CLAIMS, InjectedBug, UPGRADE_NIGHT, World};
use crate::rules::history::BackupHistory;
use crate::rules::record::BackupRecord;

#[derive(Clone)]
pub(super) struct SimulatedVolume {
    pub name: String,
    /// The data at the last backup.
    pub blob: u32,
    pub saved_at: Option<Timestamp>,
}

#[derive(Clone)]
pub(super) struct SimulatedCluster {
    pub id: u32,
    /// The true number of backups that this cluster and each ancestor had begun. The rules never see it.
    pub backup_counts: BTreeMap<u32, u32>,
    pub incarnation: u64,
    pub is_on: bool,
    pub clock_error: i64,
    pub retention: BackupRetention,
    pub record: BackupRecord,
    pub history: Option<BackupHistory>,
    pub volumes: BTreeMap<&'static str, SimulatedVolume>,
    /// A blob that a restore of this cluster could not read.
    pub known_damage: Option<u32>,
    /// The attempts since the last complete backup, without those on a full target.
    pub failed_attempts: u32,
}

impl SimulatedCluster {
    pub(super) fn new(world: &mut World) -> Self {
        let mut cluster = Self {
            id: world.next_id(),
            backup_counts: BTreeMap::new(),
            incarnation: 0,
            is_on: true,
            clock_error: 0,
            retention: BackupRetention { daily: 7, weekly: 4, monthly: 6 },
            record: BackupRecord::default(),
            history: None,
            volumes: BTreeMap::new(),
            known_damage: None,
            failed_attempts: 0,
        };
        CLAIMS.into_iter().for_each(|claim| cluster.create_claim(claim, world));
        cluster
    }

    /// Deletes a former claim of that name.
    pub(super) fn create_claim(&mut self, claim: &'static str, world: &mut World) {
        let blob = world.next_id();
        self.volumes.insert(claim, SimulatedVolume { name: format!("pvc-{blob}"), blob, saved_at: None });
    }

    pub(super) fn descends_from(&self, earlier: &Self) -> bool {
        self.backup_counts.get(&earlier.id) >= earlier.backup_counts.get(&earlier.id)
    }

    pub(super) fn now(&self, world: &World) -> Timestamp {
        Timestamp::from_second(world.true_time + self.clock_error).unwrap()
    }

    pub(super) fn draw_name(&self, world: &mut World) -> u32 {
        match world.bug {
            Some(InjectedBug::NameIsIncarnation) => self.incarnation as u32,
            _ => world.rng.random(),
        }
    }

    pub(super) fn read_history(&self, world: &mut World) -> BackupHistory {
        BackupHistory::resume(self.history.clone(), &self.record, self.incarnation, self.draw_name(world))
    }

    pub(super) fn write_record(&mut self, record: BackupRecord, world: &mut World) {
        self.history =
            (world.night() > UPGRADE_NIGHT || self.incarnation > 0).then(|| self.read_history(world));
        self.record = record;
        self.record.incarnation = self.incarnation;
    }

    pub(super) fn list_snapshots(&self, world: &mut World) -> Vec<BackupSnapshot> {
        let mut snapshots = world.repository.list();
        self.read_history(world).mark_relations(&mut snapshots);
        snapshots
    }
}
