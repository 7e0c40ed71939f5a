//! Pods that a file on a node defines: after a reboot without the API and without network.
//! `tests/shared/pods/static_pods.rs` tests their mirror pods.

use api_client::pod::is_pod_ready;
use k8s_openapi::api::core::v1::Pod;
use tests::TestCluster;

const POD_FILE: &str = "/etc/bramble/static-pods/web.yaml";

/// Writes the file of a static pod to node 2. Its container sleeps for this time.
fn write_pod_file(cluster: &TestCluster, seconds: u32) {
    let pod = format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: web}}\nspec:\n  terminationGracePeriodSeconds: 1\n  containers:\n  \
         - {{name: sleep, image: busybox, imagePullPolicy: IfNotPresent, command: [sleep, '{seconds}']}}\n"
    );
    cluster.run(2, &format!("cat > {POD_FILE} <<'E'\n{pod}E"));
}

fn is_sleep_running(cluster: &TestCluster, seconds: u32) -> bool {
    cluster.run(2, "ps -eo args").lines().any(|command| command == format!("sleep {seconds}"))
}

fn wait_for_process(cluster: &TestCluster, seconds: u32) {
    cluster.wait_until("the container runs", |cluster| is_sleep_running(cluster, seconds).then_some(()));
}

fn wait_for_mirror_pod(cluster: &TestCluster, seconds: u32) {
    let command = Some(vec!["sleep".to_owned(), seconds.to_string()]);
    cluster.api::<Pod>().wait_for("web-node2", "is ready and matches the file", |pod| {
        is_pod_ready(pod) && pod.spec.as_ref().is_some_and(|spec| spec.containers[0].command == command)
    });
}

#[test]
fn static_pod_runs_without_the_api() {
    let cluster = &TestCluster::start("static-pods", "--nodes 2");
    write_pod_file(cluster, 7011);
    wait_for_mirror_pod(cluster, 7011);
    cluster.run_node_actions(1, "--kill");
    cluster.run_node_actions(2, "--kill --start");
    wait_for_process(cluster, 7011);
    cluster.run(2, "ip address flush dev eth0");
    cluster.run_node_actions(2, "--restart-agent");
    write_pod_file(cluster, 7012);
    wait_for_process(cluster, 7012);
    assert!(!is_sleep_running(cluster, 7011), "the old pod ends before the new one starts");
    cluster.run_node_actions(1, "--start");
    // This also restores the address of node 2.
    cluster.run_node_actions(2, "--kill --start");
    wait_for_mirror_pod(cluster, 7012);
    assert_eq!(cluster.run(1, "kubectl exec web-node2 -- echo inside"), "inside\n");
    cluster.run(2, &format!("rm {POD_FILE}"));
    cluster.api::<Pod>().wait_for_deletion("web-node2");

    cluster.run(2, &format!("echo 'kind: Pod' > {POD_FILE}"));
    let message = cluster.wait_for_event("node2", "FailedValidation");
    assert!(message.contains(POD_FILE), "{message}");
}
