//! A drill causes a fault, and lets an owner repair it who reads only the list of problems. See CONTRIBUTING.md.

mod backups;
mod harness;
mod nodes;
mod notifications;
mod outcomes;
mod pairs;
mod quiet;
mod router;
mod slips;
mod storage;
mod workloads;

use machine_monitor::ProblemKind;

#[rustfmt::skip]
const ALL_DRILLS: &[&[harness::Drill]] = &[
    nodes::DRILLS,
    outcomes::DRILLS,
    notifications::DRILLS,
    backups::DRILLS,
    router::DRILLS,
    slips::DRILLS,
    storage::DRILLS,
    workloads::DRILLS,
];

/// Only the faults of a single node have these kinds, so the owner never finds them in the list. `NoLeader` has the
/// remedy of the first kind, and `membership/failover.rs` types the remedy of the second kind.
const UNLISTED_KINDS: [ProblemKind; 2] = [ProblemKind::LeaderNotFound, ProblemKind::MembershipLost];

#[test]
fn each_kind_with_a_command_has_a_drill() {
    let drills = ALL_DRILLS.concat();
    let has_drill =
        |kind| UNLISTED_KINDS.contains(kind) || drills.iter().any(|drill| drill.kinds.contains(kind));
    let uncovered: Vec<_> =
        ProblemKind::ALL.iter().filter(|&kind| kind.has_command() && !has_drill(kind)).collect();
    assert!(uncovered.is_empty(), "no drill follows the remedies of {uncovered:?}");
}
