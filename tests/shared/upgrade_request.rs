//! `kube-config upgrade --cluster` on nodes that do not boot from a Bramble card image.

use tests::TestCluster;

/// A node without boot slots cannot be upgraded from an image. It reports that it is done, and is uncordoned.
#[test]
fn upgrade_skips_node_without_boot_slots() {
    let cleanup =
        "kubectl annotate node node2 bramble.io/upgrade- bramble.io/upgrade-result-; kubectl uncordon node2";
    let cluster = TestCluster::shared("upgrade", cleanup);
    let _lock = cluster.lock_cluster("cordon");
    cluster.run(1, "kubectl cordon node2");
    cluster.wait_for_output(1, "kubectl get node node2", "Ready,SchedulingDisabled", 10);
    // An agent handles each request ID only once.
    let id = std::process::id();
    let request = format!(r#"{{"id":"{id}","from":"http://127.0.0.1:9/x","uncordon":true}}"#);
    cluster.run(1, &format!("kubectl annotate node node2 bramble.io/upgrade='{request}'"));
    let upgrade_result =
        "kubectl get node node2 -o jsonpath='{.metadata.annotations.bramble\\.io/upgrade-result}'";
    cluster.wait_for_output(1, upgrade_result, r#""slot":"","progress":"done""#, 20);
    cluster.wait_for_output(1, "kubectl get node node2", " Ready ", 10);
    let error = cluster.expect_failure(1, "kube-config upgrade http://127.0.0.1:9/x --cluster");
    assert!(error.contains("install the next version's package"), "{error}");
    // The cleanup script uncordons the node, so it has to run before the lock is released.
    drop(cluster);
}
