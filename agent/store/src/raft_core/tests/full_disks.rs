//! Full disks, and states that are too large for a snapshot message.

use DiskSpace::{Available, Full, ReserveLow, Stalled, Unwritable};

use super::*;

/// Gives the leader and its two followers these disks. Returns the number of leadership transfers in a minute, and
/// the state of the majority at the end.
fn transfers_with_disks(disks: [DiskSpace; 3]) -> (usize, Option<DiskSpace>) {
    let mut sim = Simulation::new(1, 3);
    assert_eq!(sim.wait_for_leader(), 1);
    for (id, space) in (1..).zip(disks) {
        sim.with_core(id, |core| core.set_disk_space(space));
    }
    let mut transfers = 0;
    for step in 0..600 {
        sim.step();
        // The reports of the followers take a heartbeat.
        for id in (1..=3).filter(|_| step > 5) {
            sim.with_core(id, |core| transfers += usize::from(core.transfer_leader_to_better_disk()));
        }
    }
    (transfers, sim.statuses().find(|status| status.has_leader_lease).unwrap().majority_disk_space)
}

#[test]
fn leadership_moves_only_to_a_better_disk_and_only_once() {
    for (disks, transfers, majority) in [
        ([Available, Full, Full], 0, Full),
        ([Full, Available, Available], 0, Available),
        ([ReserveLow, Available, Available], 1, Available),
        ([ReserveLow, Full, Full], 0, Full),
        ([Unwritable, Full, Available], 1, Full),
        ([Unwritable, Unwritable, Available], 0, Unwritable),
        ([Unwritable; 3], 0, Unwritable),
        ([Stalled, Available, Available], 1, Available),
        ([Available, Stalled, Stalled], 0, Stalled),
        ([Available, Unwritable, Stalled], 0, Stalled),
        ([Stalled, Unwritable, Unwritable], 0, Unwritable),
    ] {
        assert_eq!(transfers_with_disks(disks), (transfers, Some(majority)), "{disks:?}");
    }
}

#[test]
fn a_state_above_the_limit_is_not_sent() {
    let mut sim = Simulation::new(1, 3);
    let leader = sim.wait_for_leader();
    sim.with_core(leader, |core| core.set_max_follower_snapshot_bytes(100));
    sim.disconnected.insert(3);
    for _ in 0..100 {
        sim.propose_random_write();
        sim.step();
    }
    sim.disconnected.clear();
    (0..100).for_each(|_| sim.step());
    assert_eq!(sim.nodes[&3].keyspace.revision(), 0);
    sim.with_core(leader, |core| core.set_max_follower_snapshot_bytes(1 << 20));
    sim.recover_and_verify();
}
