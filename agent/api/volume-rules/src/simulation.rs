//! Runs the leader, three nodes and a user in one thread, with random faults. A seed determines everything.
//!
//! One pod writes to two volumes. The invariants compare what the pod has written, and do not rely on histories:
//!
//! 1. A move loses no write. A recovery loses only those after the newest intact copy.
//! 2. Bramble never deletes the last place that has a write, also when the user deletes the claim.
//! 3. No pod starts on empty or superseded data without the user's choice.
//! 4. When the faults end, the pod runs again, if necessary after the commands that the messages name.
//! 5. A deleted directory comes back with exactly its writes. It is erased only after seven days or for lack of space, and
//!    not after the user has asked for it.
//! 6. A command that reports success has lost no acknowledged write, unless it has named that loss and was confirmed.

mod deletions;
mod disk;
mod leader;
mod nodes;
mod planned_changes;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use proptest::prelude::{any, proptest};
use proptest::strategy::Strategy;
use proptest::test_runner::Config;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::disk::{Files, VolumeDisk, Writes};
use self::nodes::SimulatedNode;
use crate::injected_bugs::InjectedBug;
use crate::{LocalVolume, RecordsStart, VolumePlacement};

const NODE_NAMES: [&str; 3] = ["a", "b", "c"];
const VOLUME_NAMES: [&str; 2] = ["pvc-1", "pvc-2"];
const INITIAL_REVISION: u64 = 10;
const STEPS_WITH_FAULTS: usize = 1500;

fn node_index(name: &str) -> usize {
    NODE_NAMES.iter().position(|own| *own == name).unwrap()
}

fn volume_index(name: &str) -> usize {
    VOLUME_NAMES.iter().position(|own| *own == name).unwrap()
}

#[derive(Clone, Debug)]
struct ApiState {
    revision: u64,
    /// Each with the revision of its last change.
    volumes: [(LocalVolume, u64); 2],
}

#[derive(Clone, Debug)]
struct SimulatedPod {
    uid: u64,
    node: Option<usize>,
    is_deleted: bool,
}

/// The directory that the last move, recovery or start has made the volume, and the writes that it should have.
#[derive(Debug, Default)]
struct DataLine {
    directory: u64,
    writes: Writes,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct EventCounts {
    finished_moves: usize,
    recoveries: usize,
    former_copies: usize,
    undeletions: usize,
    starts: usize,
    yielded_copies: usize,
    departures: usize,
    moves_from_failed_disks: usize,
}

struct Simulation {
    rng: StdRng,
    now: u64,
    last_id: Cell<u64>,
    /// All states that the API has had. The last one is current.
    api: Vec<ApiState>,
    /// The state that the leader's watch has reached.
    cached_index: usize,
    incarnation: u64,
    pod: Option<SimulatedPod>,
    nodes: [SimulatedNode; 3],
    not_ready_since: [Option<u64>; 3],
    /// The pod cannot run on this node.
    unsuitable_node: Option<usize>,
    recovers_automatically: bool,
    /// Without this, nodes only fail temporarily, and the user only moves and cancels.
    loses_data: bool,
    /// Only half of the runs have deletions, which would otherwise cut short most long histories.
    deletes_claims: bool,
    has_faults: bool,
    /// True after a fault or a command after which the pod may have to wait for the user.
    needs_commands: bool,
    lines: [DataLine; 2],
    /// The writes that a card has destroyed in a directory that was in use afterwards.
    silently_damaged: [Writes; 2],
    write_counts: [u32; 2],
    /// The writes of the deleted directory that a transfer brings back, by the ID of the transfer.
    requested_writes: BTreeMap<String, Writes>,
    /// The IDs of the recoveries whose data the user has picked from a list of choices, and has confirmed.
    confirmed_choices: BTreeSet<String>,
    /// The node on which `disable-node` runs.
    leaving_node: Option<usize>,
    counts: EventCounts,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let volumes = VOLUME_NAMES.map(|name| {
            let copy_node =
                rng.random_bool(0.9).then(|| NODE_NAMES[1 + usize::from(rng.random_bool(0.2))].to_owned());
            let volume = LocalVolume {
                name: name.to_owned(),
                placement: VolumePlacement { node: "a".to_owned(), epoch: 0 },
                copy_interval: copy_node.as_ref().map(|_| Duration::from_secs(10)),
                copy_node,
                has_default_copy: seed % 4 < 2,
                ..LocalVolume::default()
            };
            (volume, INITIAL_REVISION)
        });
        let records_start = Some(RecordsStart::update(None, "cluster", 1));
        Self {
            now: 0,
            last_id: Cell::new(0),
            api: vec![ApiState { revision: INITIAL_REVISION, volumes }],
            cached_index: 0,
            incarnation: 0,
            pod: None,
            nodes: [(); 3]
                .map(|()| SimulatedNode { records_start: records_start.clone(), ..Default::default() }),
            not_ready_since: [None; 3],
            unsuitable_node: rng.random_bool(0.3).then(|| rng.random_range(1..3)),
            recovers_automatically: rng.random_bool(0.5),
            loses_data: rng.random_bool(0.7),
            deletes_claims: seed % 2 == 1,
            has_faults: false,
            needs_commands: false,
            lines: Default::default(),
            silently_damaged: [0; 2],
            write_counts: [0; 2],
            requested_writes: BTreeMap::new(),
            confirmed_choices: BTreeSet::new(),
            leaving_node: None,
            counts: EventCounts::default(),
            rng,
        }
    }

    fn new_id(&self) -> u64 {
        self.last_id.update(|id| id + 1);
        self.last_id.get()
    }

    fn choose(&mut self, count: usize) -> usize {
        self.rng.random_range(0..count)
    }

    fn happens(&mut self, probability: f64) -> bool {
        self.has_faults && self.rng.random_bool(probability)
    }

    fn cluster_name(&self) -> String {
        format!("cluster/{}", self.incarnation)
    }

    fn list_volumes(&self) -> Vec<LocalVolume> {
        self.api.last().unwrap().volumes.iter().map(|(volume, _)| volume.clone()).collect()
    }

    /// Invariant 2, for work that can delete data of a volume.
    fn keep_all_writes<T>(&mut self, volume: usize, work: impl FnOnce(&mut Self) -> T) -> T {
        let list_writes = |nodes: &[SimulatedNode]| {
            let all_files = nodes.iter().flat_map(|node| node.disks[volume].list_all_files());
            all_files.fold(0, |writes, files| writes | files.intact())
        };
        let old_writes = list_writes(&self.nodes);
        let result = work(self);
        let lost = old_writes & !list_writes(&self.nodes) & !self.silently_damaged[volume];
        assert!(lost == 0, "invariant 2: the last place with the writes {lost:#x} was deleted");
        result
    }

    fn continue_with(&mut self, volume: usize, directory: &Files) {
        self.silently_damaged[volume] |= directory.damaged;
        self.lines[volume] = DataLine { directory: directory.id, writes: directory.intact() };
    }

    /// Invariant 3.
    fn check_start(&mut self, node: usize, volume: usize) {
        let (directory, line) =
            (self.nodes[node].disks[volume].directory.clone().unwrap(), &self.lines[volume]);
        let is_empty = directory.writes == 0 && line.writes != 0 && self.incarnation == 0;
        assert!(!is_empty, "invariant 3: the pod starts on an empty directory, without {:#x}", line.writes);
        let missing = line.writes & !directory.writes;

        let is_superseded = self
            .nodes
            .iter()
            .flat_map(|node| node.disks[volume].list_usable_files())
            .any(|files| files.id == line.directory && files.intact() & missing != 0);
        assert!(!is_superseded, "invariant 3: the pod starts on superseded data, without {missing:#x}");
        self.continue_with(volume, &directory);
        self.counts.starts += 1;
    }

    /// Lets one part of Bramble do its next piece of work.
    fn run_random_part(&mut self) {
        self.now += 1;
        let (node, volume) = (self.choose(3), self.choose(2));
        match self.choose(10) {
            0 | 1 => self.run_kubelet(node),
            2 => self.schedule_pod(),
            3 => {
                let since = self.not_ready_since[node].or(Some(self.now));
                self.not_ready_since[node] = since.filter(|_| !self.nodes[node].is_reachable());
            }
            4 => drop(self.keep_all_writes(volume, |simulation| simulation.maintain_volume(volume))),
            _ => self.run_leader(volume),
        }
        self.continue_departure();
        if !self.happens(0.5) {
            self.cached_index += self.choose(self.api.len() - self.cached_index);
        }
    }

    fn cause_random_fault(&mut self) {
        let (node, volume) = (self.choose(3), self.choose(2));
        let fault_count = if self.deletes_claims { 50 } else { 43 };
        match self.choose(if self.loses_data { fault_count } else { 28 }) {
            0 => self.nodes[node].cut_power(),
            1 | 2 => {
                let count = self.rng.random_range(1..8);
                self.nodes[node].remaining_writes.set(Some(count));
            }
            3 | 4 => self.nodes[node].is_disconnected = true,
            5 => self.fill_disk(node),
            6 if self.loses_data => self.nodes[node].has_failed_disk = true,
            6..=16 => self.repair_node(node),
            17 => self.disable_node(node),
            18..=23 => self.move_volume(volume, node),
            24 => self.cancel_transfer(volume),
            25 => self.delete_pod(),
            26 if self.happens(0.2) => self.now += 3600,
            26 | 27 => self.nodes[node].disks[volume].copy.iter_mut().for_each(|copy| {
                copy.is_damage_known = copy.files.damaged != 0;
            }),
            28..=35 => (0..2).for_each(|volume| self.recover_volume(volume)),
            36 | 37 => self.damage_copy(node, volume),
            38 => self.restore_backup(),
            39 if self.happens(0.3) => self.lose_claims(),
            39..=41 => self.recover_former_copy(volume),
            43 if self.happens(0.4) => self.delete_claims(),
            43..=47 => self.undelete_volume(volume),
            48 | 49 => self.erase_deleted_data(node),
            _ if self.happens(0.5) => self.replace_card(node),
            _ => {}
        }
    }

    fn repair_node(&mut self, node: usize) {
        let node = &mut self.nodes[node];
        (node.is_off, node.is_disconnected, node.is_full, node.has_failed_disk) = Default::default();
    }

    fn damage_copy(&mut self, node: usize, volume: usize) {
        let disk = &mut self.nodes[node].disks[volume];
        let Some(copy) = &mut disk.copy else { return };
        let write = copy.files.writes.checked_ilog2().map_or(0, |index| 1 << index);
        copy.files.damaged |= write;
        // A prepared directory shares its files with the copy.
        if let Some((files, _)) = &mut disk.prepared {
            files.damaged |= write & files.writes;
            self.silently_damaged[volume] |= write;
        }
    }

    fn restore_backup(&mut self) {
        let index = self.choose(self.api.len());
        let revision = self.api.last().unwrap().revision + 1000;
        self.api.push(ApiState { revision, ..self.api[index].clone() });
        (self.cached_index, self.incarnation, self.pod) = (self.api.len() - 1, self.incarnation + 1, None);
        self.nodes.iter_mut().for_each(|node| node.memory.answers = Default::default());
        self.needs_commands = true;
    }

    /// The cluster continues with a state that lacks the application, and the user creates it again.
    fn lose_claims(&mut self) {
        let revision = self.api.last().unwrap().revision + 1000;
        self.api = vec![ApiState { revision, ..self.api[0].clone() }];
        (self.cached_index, self.incarnation, self.pod) = (0, self.incarnation + 1, None);
        for node in &mut self.nodes {
            node.disks.iter_mut().for_each(VolumeDisk::lose_claim);
            (node.linked_pod, node.memory) = Default::default();
        }
        (self.lines, self.needs_commands) = (Default::default(), true);
    }

    /// The new card may have been in a younger cluster first.
    fn replace_card(&mut self, node: usize) {
        let records_start = self.happens(0.5).then(|| RecordsStart::update(None, "another cluster", 1));
        self.nodes[node] = SimulatedNode { records_start, ..SimulatedNode::default() };
        self.needs_commands = true;
    }

    /// Runs without faults until no transfer is left. Returns whether the pod runs.
    fn settle(&mut self) -> bool {
        let is_settled = |simulation: &Self| {
            let node = simulation.pod.as_ref().filter(|pod| !pod.is_deleted).and_then(|pod| pod.node);
            let own = node.map(|node| &simulation.nodes[node]);
            let uid = simulation.pod.as_ref().map(|pod| pod.uid);
            own.is_some_and(|node| node.memory.is_pod_running && node.linked_pod == uid)
                && simulation.list_volumes().iter().all(|volume| volume.transfer.is_none())
        };
        (0..600).any(|_| {
            self.run_random_part();
            is_settled(self)
        })
    }

    /// Invariant 4.
    fn end_faults(&mut self) {
        self.has_faults = false;
        for node in 0..3 {
            self.repair_node(node);
            self.nodes[node].remaining_writes.set(None);
        }
        for _ in 0..8 {
            if self.settle() {
                return;
            }
            let volumes = self.list_volumes();
            assert!(
                self.needs_commands,
                "invariant 4: the pod needs a command, although no data is lost: {volumes:#?}"
            );
            (0..2).for_each(|volume| self.recover_volume(volume));
            if !self.settle() {
                let node = (0..3).find(|node| self.unsuitable_node != Some(*node)).unwrap();
                (0..2).for_each(|volume| self.move_volume(volume, node));
                self.delete_pod();
            }
        }
        panic!("invariant 4: no command makes the pod run: {:#?} {:#?}", self.list_volumes(), self.nodes);
    }
}

fn simulate_faults(seed: u64) -> EventCounts {
    let mut simulation = Simulation::new(seed);
    assert!(simulation.settle());
    simulation.has_faults = true;
    for _ in 0..STEPS_WITH_FAULTS {
        if simulation.happens(0.08) {
            simulation.cause_random_fault();
        }
        simulation.run_random_part();
    }
    simulation.end_faults();
    simulation.counts
}

#[test]
fn volumes_survive_random_faults() {
    let totals = Cell::new((0, 0, 0));
    proptest!(Config::with_cases(48), |(seed in any::<u64>().no_shrink())| {
        let counts = simulate_faults(seed);
        totals.update(|(runs, moves, recoveries)| (runs + 1, moves + counts.finished_moves, recoveries + counts.recoveries));
    });
    // A simulation in which little happens would prove nothing.
    let (runs, moves, recoveries) = totals.get();
    assert!(moves > runs && recoveries > runs, "{moves} moves and {recoveries} recoveries in {runs} runs");
}

#[test]
fn new_claims_get_the_copies_of_lost_claims() {
    assert!((0..200).any(|seed| simulate_faults(seed).former_copies > 0));
}

#[test]
fn new_claims_get_the_directories_of_deleted_claims() {
    assert!((0..48).any(|seed| simulate_faults(seed).undeletions > 0));
}

#[test]
fn copies_yield_nodes_leave_and_failed_disks_hand_over() {
    let runs = Vec::from_iter((0..60).map(simulate_faults));
    assert!(runs.iter().any(|counts| counts.yielded_copies > 0));
    assert!(runs.iter().any(|counts| counts.departures > 0));
    assert!(runs.iter().any(|counts| counts.moves_from_failed_disks > 0));
}

#[test]
fn a_seed_always_gives_the_same_simulation() {
    assert_eq!(simulate_faults(7), simulate_faults(7));
}

#[test]
fn injected_bugs_are_detected() {
    for (bug, invariant) in [
        (InjectedBug::UndoLowersEpoch, "invariant 1"),
        (InjectedBug::MoveIgnoresDamage, "invariant 1"),
        (InjectedBug::CopyIsAlwaysReplaced, "invariant 2"),
        (InjectedBug::DeletionErasesDirectory, "invariant 2"),
        (InjectedBug::UndeletionOverwritesDirectory, "invariant 2"),
        (InjectedBug::NoCheckAfterRestore, "invariant 3"),
        (InjectedBug::RevisionOfAnotherCluster, "invariant 3"),
        (InjectedBug::RecoveryIgnoresPods, "invariant 4"),
        (InjectedBug::VolumesMoveAlone, "invariant 4"),
        (InjectedBug::HoldIsIgnored, "invariant 5"),
        (InjectedBug::CopyYieldsUnchecked, "invariant 2"),
        (InjectedBug::RecoveryHidesLoss, "invariant 6"),
    ] {
        let is_detected = |seed: &u64| {
            let failure = bug.inject(|| std::panic::catch_unwind(|| simulate_faults(*seed))).err();
            failure
                .and_then(|failure| failure.downcast::<String>().ok())
                .is_some_and(|text| text.starts_with(invariant))
        };
        let seed = (0..500).find(is_detected);
        println!("{bug:?}: {invariant} with the seed {seed:?}");
        assert!(seed.is_some(), "{invariant} does not detect {bug:?}");
    }
}
