//! Runs clusters through random crashes, partitions and membership changes, with many seeds.

use std::cell::RefCell;

use proptest::{arbitrary::any, proptest, strategy::Strategy, test_runner::Config};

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

/// Runs simulations with three or five voters, and returns the averages of their counters. A simulation in which little
/// happens would prove nothing.
fn average_counts<const N: usize>(cases: u32, simulate: impl Fn(u64, u64) -> [usize; N]) -> [usize; N] {
    let runs = RefCell::new(Vec::new());
    proptest!(Config::with_cases(cases), |(seed in any::<u64>().no_shrink())| {
        runs.borrow_mut().push(simulate(seed, 3 + 2 * (seed % 2)));
    });
    let runs = runs.into_inner();
    std::array::from_fn(|index| runs.iter().map(|counts| counts[index]).sum::<usize>() / runs.len())
}

#[test]
fn reads_during_partitions_are_linearizable() {
    let [terms] =
        average_counts(20, |seed, voters| [simulate_partitions(seed, voters, None).leader_by_term.len()]);
    assert!(terms >= 5, "{terms} leaders");
}

#[test]
fn acknowledged_writes_survive_faults_and_replicas_agree() {
    let [acknowledged, crashes, snapshots, terms] = average_counts(120, |seed, voters| {
        let sim = simulate_faults(seed, voters, None);
        [sim.acknowledged.len(), sim.crashes, sim.snapshots, sim.leader_by_term.len()]
    });
    assert!(acknowledged >= 10, "{acknowledged} keys acknowledged");
    assert!(crashes >= 8 && snapshots >= 4, "{crashes} crashes, {snapshots} snapshots");
    assert!(terms >= 4, "{terms} leaders");
}

/// With this seed, a power cut makes an only voter forget its election and the membership change before it.
#[test]
fn another_node_can_lead_the_term_of_a_forgotten_election() {
    let sim = simulate_faults(16_646_733_796_646_902_286, 3, None);
    let has_other_leader = |(term, id)| sim.leader_by_term.get(term).is_some_and(|leader| leader != id);
    assert!(sim.invisible_leader_by_term.iter().any(has_other_leader), "the seed no longer has this case");
}

#[test]
fn a_seed_always_gives_the_same_simulation() {
    let history = |sim: Simulation| (sim.records_by_revision, sim.leader_by_term);
    assert_eq!(history(simulate_faults(7, 3, None)), history(simulate_faults(7, 3, None)));
}
