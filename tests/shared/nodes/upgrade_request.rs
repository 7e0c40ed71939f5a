//! `kube-config upgrade --cluster` on nodes that do not boot from a Bramble card image.

use k8s_openapi::api::core::v1::Node;
use kube_core::ResourceExt;
use serde_json::Value;
use tests::TestCluster;

/// A node without boot slots cannot be upgraded from an image. It reports that it is done, and is uncordoned.
#[test]
fn upgrade_skips_node_without_boot_slots() {
    let cleanup =
        "kubectl annotate node node2 bramble.io/upgrade- bramble.io/upgrade-result-; kubectl uncordon node2";
    let cluster = TestCluster::shared("upgrade", cleanup);
    let _lock = cluster.lock_cluster("cordon");
    cluster.run(1, "kubectl cordon node2");
    // An agent handles each request ID only once.
    let id = std::process::id().to_string();
    let request = format!(r#"{{"id":"{id}","from":"http://127.0.0.1:9/x","uncordon":true}}"#);
    cluster.run(1, &format!("kubectl annotate node node2 bramble.io/upgrade='{request}'"));
    cluster.api::<Node>().wait_for("node2", "is done without a slot, and is uncordoned", |node| {
        let result = node.annotations().get("bramble.io/upgrade-result");
        let result: Value = result.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
        let is_cordoned = node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true);
        result["id"] == id && result["slot"] == "" && result["progress"] == "done" && !is_cordoned
    });
    let error = cluster.expect_failure(1, "kube-config upgrade http://127.0.0.1:9/x --cluster");
    assert!(error.contains("install the next version's package"), "{error}");
    // The cleanup script uncordons the node, so it has to run before the lock is released.
    drop(cluster);
}

/// The index is a pipe, so the command waits while its terminal closes. `/dev/full` fails each write, as a closed terminal does.
const UPGRADE_WITH_CLOSED_TERMINAL: &str = r#"set -e
mkdir keys && mv key.pem keys && mkfifo index
kube-config upgrade --cluster --keys keys --index index >/dev/full &
exec 3>index
kill -HUP $!
echo '{"format": "bramble-update-index/1", "bundles": []}' >&3
exec 3>&-
wait $!
kube-config upgrade --status"#;

#[test]
fn cluster_upgrade_outlives_its_terminal_and_keeps_its_result() {
    let cluster = TestCluster::shared("upgrade-result", "");
    cluster.write_file(
        "key.pem",
        include_str!("../../compatibility/fixtures/update/format-1/update-key.pub.pem"),
    );
    let output = cluster.run(1, UPGRADE_WITH_CLOSED_TERMINAL);
    for text in ["cluster upgrade: 0 of ", "no Bramble card"] {
        assert!(output.contains(text), "{text:?} is missing in:\n{output}");
    }
}
