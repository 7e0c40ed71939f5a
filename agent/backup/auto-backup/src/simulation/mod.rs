//! Runs the schedule, the histories, the maintenance, the retention and the selection through years of random events.
//! Only restic and the order of the steps within one backup are modelled. `BACKUP_SEEDS` sets the number of runs.

mod cluster;
mod repository;
mod restores;
mod runs;

use std::collections::BTreeMap;

use agent_socket::BackupRetention;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::cluster::SimulatedCluster;
use self::repository::SimulatedRepository;
use self::runs::ClusterRun;

const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;
/// Backups are due shortly before midnight, so that a repeated attempt counts for another day.
const FIRST_DUE_TIME: i64 = 20_000 * DAY - 600;
const NIGHTS: i64 = 2 * 365;
/// Until this night, the cluster has a version without histories.
const UPGRADE_NIGHT: i64 = 20;
const CLAIMS: [&str; 2] = ["default/diary", "default/photos"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Invariant {
    CompleteBackupIsRestorable,
    NewestGoodBackupStays,
    RestoreTakesWhatWasAskedFor,
    BackupsResume,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InjectedBug {
    /// A rehearsal writes under the name of the real cluster.
    NoLineage,
    /// The name of a history is its incarnation.
    NameIsIncarnation,
    /// A backup is complete although a restore has met damage.
    DamageIsForgotten,
}

struct World {
    rng: StdRng,
    bug: Option<InjectedBug>,
    true_time: i64,
    last_id: u32,
    repository: SimulatedRepository,
    /// The first violation of each invariant.
    violations: BTreeMap<Invariant, String>,
    event_counts: BTreeMap<&'static str, u32>,
}

impl World {
    fn next_id(&mut self) -> u32 {
        self.last_id += 1;
        self.last_id
    }

    fn night(&self) -> i64 {
        (self.true_time - FIRST_DUE_TIME) / DAY
    }

    fn one_in(&mut self, count: u32) -> bool {
        self.rng.random_ratio(1, count)
    }

    fn count(&mut self, event: &'static str) {
        *self.event_counts.entry(event).or_default() += 1;
    }

    fn require(&mut self, invariant: Invariant, holds: bool, detail: impl std::fmt::Debug) {
        if !holds {
            let night = self.night();
            self.violations.entry(invariant).or_insert_with(|| format!("night {night}: {detail:?}"));
        }
    }

    fn random_clock_error(&mut self) -> i64 {
        [0, 0, 0, -5 * HOUR, -40 * DAY, -900 * DAY, 3 * DAY, 3000 * DAY][self.rng.random_range(0..8)]
    }

    /// The first cluster is the real cluster. The other clusters are rehearsals and old cards.
    fn disturb(&mut self, clusters: &mut Vec<SimulatedCluster>) {
        if self.one_in(if self.night() < UPGRADE_NIGHT + 1 { 3 } else { 130 }) {
            let is_loss = self.one_in(2);
            for _ in 0..self.rng.random_range(1..=2) {
                clusters.extend(self.restore_cluster());
            }
            if is_loss {
                clusters[0].is_on = false;
                clusters.reverse();
            }
            clusters.truncate(3);
        }
        for (index, cluster) in clusters.iter_mut().enumerate() {
            let nights_until_switch = if cluster.is_on == (index == 0) { 120 } else { 8 };
            cluster.is_on ^= self.one_in(nights_until_switch);
            if self.one_in(if cluster.clock_error == 0 { 90 } else { 3 }) {
                cluster.clock_error = self.random_clock_error();
            }
            if self.one_in(300) {
                cluster.create_claim(CLAIMS[0], self);
            }
            if self.one_in(100) {
                let [daily, weekly, monthly] = [1..5, 0..3, 0..3].map(|range| self.rng.random_range(range));
                cluster.retention = BackupRetention { daily, weekly, monthly };
            }
            if cluster.is_on && self.one_in(4) {
                self.restore_volume(cluster);
            }
        }
        self.repository.is_full ^= self.one_in(if self.repository.is_full { 10 } else { 100 });
        if self.one_in(40) {
            self.repository.damage_blob(&mut self.rng);
        }
        if self.one_in(15) {
            self.restore_cluster();
        }
    }
}

fn simulate(seed: u64, nights: i64, bug: Option<InjectedBug>) -> World {
    let mut world = World {
        rng: StdRng::seed_from_u64(seed),
        bug,
        true_time: FIRST_DUE_TIME,
        last_id: 0,
        repository: SimulatedRepository::default(),
        violations: BTreeMap::new(),
        event_counts: BTreeMap::new(),
    };
    let mut clusters = vec![SimulatedCluster::new(&mut world)];
    for night in 0..nights {
        for hour in [0, 1, 3] {
            world.true_time = FIRST_DUE_TIME + night * DAY + hour * HOUR;
            for cluster in clusters.iter_mut().filter(|cluster| cluster.is_on) {
                ClusterRun { cluster, world: &mut world }.run_due_work();
            }
        }
        if night >= UPGRADE_NIGHT {
            world.true_time += 9 * HOUR;
            world.disturb(&mut clusters);
        }
    }
    world
}

#[test]
fn invariants_hold_through_years_of_nights() {
    let seeds = std::env::var("BACKUP_SEEDS").map_or(4, |count| count.parse().unwrap());
    let mut counts = BTreeMap::<_, u32>::new();
    for seed in 0..seeds {
        let world = simulate(seed, NIGHTS, None);
        assert!(world.violations.is_empty(), "seed {seed}: {:#?}", world.violations);
        world.event_counts.into_iter().for_each(|(event, count)| *counts.entry(event).or_default() += count);
    }
    // Rules that always ask and never delete would also keep the invariants.
    assert!(counts["volume selected"] > 3 * counts["volume question"], "{counts:?}");
    assert!(counts["deleted"] * 10 > counts["saved"] * 8, "{counts:?}");
    for event in ["complete", "state selected", "inherited deleted", "repaired", "space freed", "power cut"] {
        assert!(counts.contains_key(event), "{event}: {counts:?}");
    }
}

#[test]
fn rehearsal_fault_and_other_known_bugs_are_found() {
    use Invariant::{CompleteBackupIsRestorable, NewestGoodBackupStays, RestoreTakesWhatWasAskedFor};
    for (bug, invariant, detail) in [
        (InjectedBug::NoLineage, RestoreTakesWhatWasAskedFor, "volume of another cluster"),
        (InjectedBug::NoLineage, NewestGoodBackupStays, "backup of another cluster"),
        (InjectedBug::NameIsIncarnation, RestoreTakesWhatWasAskedFor, ""),
        (InjectedBug::DamageIsForgotten, CompleteBackupIsRestorable, "known damage"),
    ] {
        let is_found = |seed| {
            simulate(seed, 60, Some(bug)).violations.get(&invariant).is_some_and(|text| text.contains(detail))
        };
        assert!((0..500).any(is_found), "{bug:?} does not violate {invariant:?}");
    }
}
