//! Two faults hit one application, and the owner takes the steps in a random order, without waiting for their effect.

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use serde_json::json;

use super::harness::{Application, DrillCluster, DrillRun};
use super::nodes::drain;
use super::workloads::{break_container, break_selector, missing_image};

const DEFAULT_ROUNDS: u64 = 6;

/// The name of a fault, and the function that causes it. The function gets the node that has the application's volume.
type NamedFault = (&'static str, fn(&mut DrillRun<'_>, usize));

/// The faults of one group exclude each other. Each fault alone stops the application.
const FAULT_GROUPS: [&[NamedFault]; 4] = [
    &[
        ("power cut", |drill, node| drill.node_actions(node, "--kill")),
        ("unplugged cable", |drill, node| drill.node_actions(node, "--cut")),
        ("dead card", |drill, node| drill.destroy_node(node)),
    ],
    &[
        ("wrong image", |drill, _| break_container(drill, json!({"image": missing_image(drill)}))),
        ("crash", |drill, _| break_container(drill, json!({"command": ["false"]}))),
        ("too much memory", |drill, _| {
            break_container(drill, json!({"resources": {"requests": {"memory": "900Gi"}}}))
        }),
    ],
    &[("wrong selector", |drill, _| break_selector(drill))],
    &[("forgotten drain", |drill, node| drain(drill, node))],
];

fn number_from_environment(name: &str) -> Option<u64> {
    Some(std::env::var(name).ok()?.parse().expect("a number"))
}

fn run_round(seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let node = *[1, 2, 3].choose(&mut random).expect("a node");
    let mut groups = FAULT_GROUPS;
    groups.shuffle(&mut random);
    let faults = [groups[0], groups[1]].map(|group| *group.choose(&mut random).expect("a fault"));
    println!("BRAMBLE_FAULT_SEED={seed}: {:?} with the volume on node{node}", faults.map(|(name, _)| name));

    let cluster = DrillCluster::start("drill-pairs", "--nodes 3");
    let mut drill = DrillRun::new(&cluster, "pair", &[]).with_whole_cluster();
    drill.deploy(Application::default().with_copy().on_node(node));
    for (_, cause_fault) in faults {
        cause_fault(&mut drill, node);
        drill.wait_for_outage();
    }
    // The second fault can hide the first fault, which must not count as its end.
    drill.assert_problems_stay();
    drill.wait_for_outage();
    drill.shuffle_steps(random);
    drill.repair();
}

#[test]
#[ignore = "slow: hack/test --release"]
fn owner_repairs_random_pairs_of_faults() {
    let seed = number_from_environment("BRAMBLE_FAULT_SEED").unwrap_or_else(|| rand::random::<u32>().into());
    let seeds = seed..seed + number_from_environment("BRAMBLE_FAULT_ROUNDS").unwrap_or(DEFAULT_ROUNDS);
    let failed_seeds: Vec<u64> =
        seeds.filter(|seed| std::panic::catch_unwind(|| run_round(*seed)).is_err()).collect();
    assert!(
        failed_seeds.is_empty(),
        "repeat with BRAMBLE_FAULT_ROUNDS=1 and BRAMBLE_FAULT_SEED from {failed_seeds:?}"
    );
}
