//! A drill causes a fault, and lets an owner repair it who reads only the list of problems. See CONTRIBUTING.md.

mod backups;
mod connections;
pub(crate) mod harness;
mod healthy;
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

use problem_kinds::ProblemKind;

#[rustfmt::skip]
const ALL_DRILLS: &[&[harness::Drill]] = &[
    nodes::DRILLS,
    outcomes::DRILLS,
    outcomes::pages::DRILLS,
    notifications::DRILLS,
    backups::DRILLS,
    outcomes::card_wear::DRILLS,
    outcomes::certificates::DRILLS,
    connections::DRILLS,
    router::DRILLS,
    outcomes::silent_faults::DRILLS,
    slips::DRILLS,
    storage::DRILLS,
    node_files::DRILLS,
    updates::DRILLS,
    workloads::DRILLS,
];

/// The test knows kinds, but not their causes. `BackupFailed` has drills, but none for a superseded cluster, and the drill
/// of `BackupTargetShared` leaves out the command for the other copy. Both need two clusters, and a drill has one.
#[test]
fn each_kind_with_a_command_has_a_drill() {
    let drills = ALL_DRILLS.concat();
    let mut uncovered = ProblemKind::ALL.to_vec();
    uncovered.retain(|kind| kind.has_command() && !drills.iter().any(|drill| drill.kinds.contains(kind)));
    assert!(uncovered.is_empty(), "no drill follows the remedies of {uncovered:?}");
}
