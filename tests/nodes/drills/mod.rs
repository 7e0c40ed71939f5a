//! A drill causes a fault, and lets an owner repair it who reads only the list of problems. See CONTRIBUTING.md.

mod backups;
mod connections;
mod harness;
mod node_files;
mod nodes;
mod notifications;
mod outcomes;
mod pairs;
mod quiet;
mod router;
mod slips;
mod storage;
mod updates;
mod workloads;

use machine_monitor::ProblemKind;

#[rustfmt::skip]
const ALL_DRILLS: &[&[harness::Drill]] = &[
    nodes::DRILLS,
    outcomes::DRILLS,
    notifications::DRILLS,
    backups::DRILLS,
    connections::DRILLS,
    router::DRILLS,
    outcomes::silent_faults::DRILLS,
    slips::DRILLS,
    storage::DRILLS,
    node_files::DRILLS,
    updates::DRILLS,
    workloads::DRILLS,
];

/// The kinds whose commands no drill types, each with the reason. A remedy never loses a command for lack of a drill.
///
/// The test knows kinds, but not their causes. `BackupFailed` has drills, but none for a superseded cluster, and the drill
/// of `BackupTargetShared` leaves out the command for the other copy. Both need two clusters, and a drill has one.
const KINDS_WITHOUT_DRILL: &[(ProblemKind, &str)] = &[
    (ProblemKind::LeaderNotFound, "the list shows it as NoLeader, which has the same remedy"),
    (ProblemKind::MembershipLost, "it is never in the list; membership/failover.rs types its remedy"),
    (ProblemKind::PodEncryption, "it needs WireGuard to fail, or an encrypting node to leave"),
    (ProblemKind::StatusPageOpen, "it needs a second node with an agent of an earlier version"),
];

#[test]
fn each_kind_with_a_command_has_a_drill() {
    let drills = ALL_DRILLS.concat();
    let mut uncovered = ProblemKind::ALL.to_vec();
    uncovered.retain(|kind| kind.has_command() && !drills.iter().any(|drill| drill.kinds.contains(kind)));
    for (kind, reason) in KINDS_WITHOUT_DRILL {
        assert!(uncovered.contains(kind), "the exception for {kind:?} is outdated: {reason}");
        uncovered.retain(|other| other != kind);
    }
    assert!(uncovered.is_empty(), "no drill follows the remedies of {uncovered:?}");
}
