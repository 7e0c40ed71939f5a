//! Pods that a file on a node defines: with the API, and after a reboot without it and without network.

use tests::TestCluster;

const POD_FILE: &str = "/etc/bramble/static-pods/web.yaml";

/// Writes the file of a static pod to node 2. One of its containers sleeps for this time.
fn write_pod_file(cluster: &TestCluster, seconds: u32) {
    let pod = format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: web}}\nspec:\n  terminationGracePeriodSeconds: 1\n  containers:\n  \
         - {{name: web, image: luxas/nginx-test, imagePullPolicy: IfNotPresent}}\n  \
         - {{name: sleep, image: busybox, imagePullPolicy: IfNotPresent, command: [sh, -c, 'echo up; exec sleep {seconds}']}}\n"
    );
    cluster.run(2, &format!("cat > {POD_FILE} <<'E'\n{pod}E"));
}

fn wait_until_ready(cluster: &TestCluster) {
    cluster.wait_for_output(1, "kubectl get pod web-node2", "2/2", 120);
}

#[test]
fn static_pod_runs_without_the_api() {
    let cluster = &TestCluster::start("static-pods", "--nodes 2");
    write_pod_file(cluster, 7011);
    wait_until_ready(cluster);
    check_kubectl_commands(cluster);
    check_deletion_of_mirror_pod(cluster);
    cluster.run_node_actions(1, "--kill");
    cluster.run_node_actions(2, "--kill --start");
    let wait_for_process = |seconds: u32| {
        cluster.wait_for_output(2, "ps -eo args", &format!("sleep {seconds}"), 60);
    };
    wait_for_process(7011);
    cluster.run(2, "ip address flush dev eth0");
    cluster.run_node_actions(2, "--restart-agent");
    write_pod_file(cluster, 7012);
    wait_for_process(7012);
    assert!(
        !cluster.run(2, "ps -eo args").contains("sleep 7011"),
        "the old pod ends before the new one starts"
    );
    cluster.run_node_actions(1, "--start");
    // This also restores the address of node 2.
    cluster.run_node_actions(2, "--kill --start");
    cluster.wait_for_output(1, "kubectl get pod web-node2 -o yaml", "exec sleep 7012", 60);
    wait_until_ready(cluster);
    cluster.run(2, &format!("rm {POD_FILE}"));
    cluster.run(1, "kubectl wait --for=delete pod/web-node2 --timeout=60s");
    check_invalid_file(cluster);
}

fn check_kubectl_commands(cluster: &TestCluster) {
    cluster.wait_for_output(1, "kubectl logs web-node2 -c sleep", "up", 20);
    assert_eq!(cluster.run(1, "kubectl exec web-node2 -c sleep -- echo inside"), "inside\n");
    let forward = "kubectl port-forward pod/web-node2 8181:80 >/dev/null & \
                   curl -s --retry 20 --retry-delay 1 --retry-connrefused -o /dev/null -w '%{http_code}' localhost:8181; \
                   kill $!";
    assert_eq!(cluster.run(1, forward), "200");
    cluster.wait_for_output(1, "kubectl describe pod web-node2", "Started container web", 30);
}

/// `kubectl delete` returns when the object is gone. Its replacement shows the same containers.
fn check_deletion_of_mirror_pod(cluster: &TestCluster) {
    let get_container = "kubectl get pod web-node2 -o jsonpath='{.status.containerStatuses[0].containerID}'";
    let container = cluster.run(1, get_container);
    cluster.run(1, "kubectl delete pod web-node2 --timeout=30s");
    wait_until_ready(cluster);
    assert_eq!(cluster.run(1, get_container), container);
}

fn check_invalid_file(cluster: &TestCluster) {
    cluster.run(2, &format!("echo 'kind: Pod' > {POD_FILE}"));
    let events = cluster.wait_for_output(1, "kubectl describe node node2", "FailedValidation", 30);
    assert!(events.contains(POD_FILE), "{events}");
}
