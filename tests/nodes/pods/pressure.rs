//! A small node under pressure: more pods than fit into memory, a full disk and a fork bomb. `hack/bench` has the
//! scenario, because the benchmark measures the same steps with a release build.

use tests::TestCluster;

#[test]
#[ignore = "slow: hack/test --release"]
fn small_node_survives_pressure() {
    // `hack/bench` starts and deletes its own clusters.
    let cluster = TestCluster::not_started("pressure");
    let (name, agent) = (cluster.cluster_name(), tests::agent_path());
    let output =
        cluster.run_on_host(&format!("hack/bench pressure --busy --name {name} --bin {}", agent.display()));
    println!("{}", output.stdout);
    assert_eq!(output.code, 0, "{}", output.stderr);
}
