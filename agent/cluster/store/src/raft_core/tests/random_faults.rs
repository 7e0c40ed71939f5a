//! Runs clusters through random crashes, partitions and membership changes, with many seeds.

use super::*;

impl Simulation {
    /// Injects or repairs a random fault, writes a key, or changes the members.
    fn take_random_action(&mut self) {
        let ids: Vec<u64> = self.nodes.keys().copied().collect();
        let id = ids[self.rng.random_range(0..ids.len())];
        match self.rng.random_range(0..100) {
            0..=3 if self.nodes[&id].core.is_some() => self.crash_node(id),
            4..=12 if self.nodes[&id].core.is_none() => self.restart_node(id),
            13..=15 => drop(self.disconnected.insert(id)),
            16..=22 => self.disconnected.clear(),
            23 => {
                if let Some(leader) = self.leader() {
                    self.with_core(leader, |core| core.transfer_leader(id));
                }
            }
            24 => {
                let voters = ids.iter().copied().filter(|v| v % 2 == id % 2 || *v == id).collect::<Vec<_>>();
                let learners = ids.iter().copied().filter(|l| !voters.contains(l)).collect();
                self.change_membership(&RaftMembershipChange::Set { voters, learners });
            }
            25 => self.fail_power(),
            26..=28 => drop(self.slow_disks.insert(id)),
            29..=34 => self.slow_disks.clear(),
            35..=70 => self.propose_random_write(),
            _ => {}
        }
    }
}

pub(super) fn simulate_faults(seed: u64, voters: u64, injected_bug: Option<InjectedBug>) -> Simulation {
    let mut sim = Simulation::with_bug(seed, voters, injected_bug);
    for _ in 0..3 {
        sim.is_fault_free = false;
        for _ in 0..400 {
            sim.take_random_action();
            sim.step();
        }
        sim.recover_and_verify();
    }
    sim
}

/// Disconnects nodes while clients write and read. Messages between connected nodes arrive in one step.
pub(super) fn simulate_partitions(seed: u64, voters: u64, injected_bug: Option<InjectedBug>) -> Simulation {
    let mut sim = Simulation::with_bug(seed, voters, injected_bug);
    for _ in 0..1000 {
        match sim.rng.random_range(0..100) {
            0..=2 => {
                let id = sim.leader().unwrap_or(1);
                sim.disconnected.insert(id);
            }
            3 => drop(sim.disconnected.insert(sim.rng.random_range(1..=voters))),
            4..=5 => sim.disconnected.clear(),
            6..=50 => sim.propose_random_write(),
            _ => {}
        }
        sim.step();
        sim.read_from_leaders();
    }
    sim
}

#[test]
fn reads_during_partitions_are_linearizable() {
    let mut terms = 0;
    for seed in 0..20 {
        terms += simulate_partitions(seed, 3 + 2 * (seed % 2), None).leader_by_term.len();
    }
    assert!(terms > 100, "{terms} leaders");
}

#[test]
fn acknowledged_writes_survive_faults_and_replicas_agree() {
    let (mut acknowledged, mut crashes, mut snapshots, mut terms) = (0, 0, 0, 0);
    // Seed 1700 once led to two leaders in one term, because a node that was the only voter sent messages
    // before its vote was on disk.
    for seed in (0..120).chain([1700]) {
        let sim = simulate_faults(seed, 3 + 2 * (seed % 2), None);
        acknowledged += sim.acknowledged.len();
        crashes += sim.crashes;
        snapshots += sim.snapshots;
        terms += sim.leader_by_term.len();
    }
    // A simulation in which little happens would prove nothing.
    assert!(acknowledged > 1200, "{acknowledged} keys acknowledged");
    assert!(crashes > 1000 && snapshots > 500, "{crashes} crashes, {snapshots} snapshots");
    assert!(terms > 500, "{terms} leaders");
}

#[test]
fn a_seed_always_gives_the_same_simulation() {
    let history = |sim: Simulation| (sim.records_by_revision, sim.leader_by_term);
    assert_eq!(history(simulate_faults(7, 3, None)), history(simulate_faults(7, 3, None)));
}
