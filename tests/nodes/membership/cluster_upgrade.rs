//! `kube-config upgrade` on a worker. The nodes have no boot slots, so they answer a request without an installation.

use k8s_openapi::api::core::v1::Node;
use serde_json::{Value, json};
use tests::TestCluster;

const OLD_SYSTEM: &str = "Bramble 0.0.9 (rpi-3)";

#[test]
fn worker_directs_an_upgrade_after_a_backup() {
    let cluster = TestCluster::start("cluster-upgrade", "--nodes 2 --no-workload");
    cluster.run(1, &format!("rm /etc/os-release && echo 'PRETTY_NAME=\"{OLD_SYSTEM}\"' >/etc/os-release"));
    cluster.run_node_actions(1, "--restart-agent");
    cluster.api::<Node>().wait_for("node1", "is Ready with the system of a card", |node| {
        api_client::node::is_node_ready(node) && json!(node.status)["nodeInfo"]["osImage"] == OLD_SYSTEM
    });
    // The worker finds the restarted leader a moment later.
    cluster.wait_for_healthy_agent(2);
    let bundle = json!({"version": "0.1.0", "board": "rpi-3", "url": "bramble.update"});
    let index = json!({"format": "bramble-update-index/1", "bundles": [bundle]});
    cluster.run(2, &format!("mkdir keys && echo '{index}' >index.json"));
    let fixtures = concat!(env!("CARGO_MANIFEST_DIR"), "/compatibility/fixtures/update/format-1");
    for (name, target) in [("bramble.update", "bramble.update"), ("update-key.pub.pem", "keys/key.pem")] {
        std::fs::copy(format!("{fixtures}/{name}"), cluster.working_dir_on_host(2).join(target)).unwrap();
    }

    let output = cluster.run(2, "kube-config upgrade --cluster --yes --keys keys --index index.json");
    for text in ["state was copied first", "node1: draining", "1 of 2 nodes are done"] {
        assert!(output.contains(text), "{text:?} is missing in:\n{output}");
    }
    let node = cluster.kubectl_get("node node1");
    let request = node["metadata"]["annotations"]["bramble.io/upgrade"].as_str().unwrap();
    assert!(request.contains(&format!("http://{}:", cluster.node_address(2))), "{request}");
    assert_eq!(node["spec"]["unschedulable"], Value::Null);
    let status: Value = serde_json::from_str(&cluster.run(2, "kube-config upgrade --status --json")).unwrap();
    assert_eq!(status["clusterUpgrade"]["state"], "done");
    assert!(cluster.run(2, "kube-config upgrade --window").contains("window: off"));
}
