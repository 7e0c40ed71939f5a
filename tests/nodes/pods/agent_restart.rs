//! The agent is killed or restarted while containers run.

use tests::TestCluster;
use tests::pods::{apply_manifest, pod_manifest, wait_for_container_exit};

#[test]
fn containers_keep_running_without_the_agent() {
    let cluster = &TestCluster::start("agent", "--nodes 1");
    check_containers_after_agent_crash(cluster);
    check_rejected_pods_after_agent_restart(cluster);
    check_overwritten_status_is_repaired(cluster);
    check_pods_wait_for_missing_disk(cluster);
    check_volume_in_configured_directory(cluster);
}

/// The agent has restarted, so it has never written this pod's status. The node controller makes the same change if
/// a node is silent.
fn check_overwritten_status_is_repaired(cluster: &TestCluster) {
    cluster.wait_for_output(1, "kubectl exec small -- echo known", "known", 30);
    let patch = r#"{"status":{"reason":"NodeLost","conditions":[{"type":"Ready","status":"False"}]}}"#;
    let show_status = "-o jsonpath='<{.status.reason}{.status.conditions[?(@.type==\"Ready\")].status}>'";
    let output =
        cluster.run(1, &format!("kubectl patch pod small --subresource=status -p '{patch}' {show_status}"));
    assert_eq!(output, "<NodeLostFalse>");
    cluster.wait_for_output(1, &format!("kubectl get pod small {show_status}"), "<True>", 30);
}

/// The node boots without the disk of its volumes, then also without its records of them, as after an upgrade from a
/// version that kept none.
fn check_pods_wait_for_missing_disk(cluster: &TestCluster) {
    const MOUNT_DISK: &str =
        "mkdir -p /root/usb /var/lib/bramble/volumes && mount --bind /root/usb /var/lib/bramble/volumes";
    let create_pod = |name: &str| {
        let pod = pod_manifest(
            name,
            "echo started >> /data/log; exec sleep 1000000",
            "volumeMounts: [{name: d, mountPath: /data}]",
        );
        let volumes = "spec:\n  volumes: [{name: d, persistentVolumeClaim: {claimName: data}}]\n";
        apply_manifest(cluster, &pod.replace("spec:\n", volumes).replace("Never", "Always"));
    };
    let wait_for_event = |pod: &str, text: &str| {
        let events =
            format!("kubectl get events --field-selector reason=FailedMount,involvedObject.name={pod}");
        cluster.wait_for_output(1, &events, text, 60);
    };
    cluster.run(1, "kubectl delete pods --all --force");
    cluster.run(1, MOUNT_DISK);
    apply_manifest(
        cluster,
        "apiVersion: v1\nkind: PersistentVolumeClaim\nmetadata: {name: data}\n\
         spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}\n",
    );
    create_pod("db");
    cluster.wait_for_output(1, "cat /root/usb/*/log", "started", 60);
    cluster.run_node_actions(1, "--kill --start");
    wait_for_event("db", "on the disk at /var/lib/bramble/volumes, which is not mounted");

    cluster.run(1, "rm -r /var/lib/bramble/volume-records");
    cluster.run_node_actions(1, "--restart-agent");
    wait_for_event("db", "is missing: mount its disk");
    create_pod("successor");
    wait_for_event("successor", "is missing: mount its disk");
    assert_eq!(cluster.run(1, "ls /var/lib/bramble/volumes"), "");

    cluster.run(1, MOUNT_DISK);
    cluster.wait_for_output(1, "grep -c started /root/usb/*/log", "3", 90);
}

/// The claim waits until the ConfigMap allows the path of its class. A later agent deletes its directory.
fn check_volume_in_configured_directory(cluster: &TestCluster) {
    let configure_path = |path: &str| {
        let config = format!(r#"{{"nodePathMap": [{{"node": "node1", "paths": ["{path}"]}}]}}"#);
        let metadata = "metadata: {name: local-path-config, namespace: kube-system}";
        apply_manifest(
            cluster,
            &format!("apiVersion: v1\nkind: ConfigMap\n{metadata}\ndata: {{config.json: '{config}'}}\n"),
        );
    };
    configure_path("/root/hdd");
    apply_manifest(
        cluster,
        "apiVersion: storage.k8s.io/v1\nkind: StorageClass\nmetadata: {name: ssd}\n\
         provisioner: rancher.io/local-path\nparameters: {nodePath: /root/ssd}\n---\n\
         apiVersion: v1\nkind: PersistentVolumeClaim\nmetadata: {name: fast}\n\
         spec: {storageClassName: ssd, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}\n",
    );
    let pod = pod_manifest("fast", "echo stored > /data/file", "volumeMounts: [{name: d, mountPath: /data}]");
    let volumes = "spec:\n  volumes: [{name: d, persistentVolumeClaim: {claimName: fast}}]\n";
    apply_manifest(cluster, &pod.replace("spec:\n", volumes));
    cluster.wait_for_output(1, "kubectl describe pvc fast", "has no path /root/ssd for node node1", 30);
    configure_path("/root/ssd");
    cluster.wait_for_output(1, "cat /root/ssd/pvc-*_default_fast/file", "stored", 60);
    cluster.run(1, "mkdir /root/ssd/photos");
    cluster.run_node_actions(1, "--restart-agent");
    cluster.wait_for_output(
        1,
        "kubectl delete pod/fast pvc/fast --ignore-not-found && echo done",
        "done",
        60,
    );
    cluster.wait_for_output(1, "echo \"<$(ls /root/ssd)>\"", "<photos>", 60);
}

/// After a crash, the next agent finds the running containers, and reports those that have exited in the
/// meantime.
fn check_containers_after_agent_crash(cluster: &TestCluster) {
    apply_manifest(
        cluster,
        &pod_manifest("small", "exec sleep 1000000", "resources: {limits: {memory: 64Mi}}"),
    );
    apply_manifest(
        cluster,
        &pod_manifest("short", "while [ ! -e /tmp/end ]; do sleep 0.1; done; exit 33", ""),
    );
    cluster.wait_for_output(1, "kubectl get pod short", "Running", 60);
    let probe = "readinessProbe: {exec: {command: ['true']}, initialDelaySeconds: 4}";
    apply_manifest(cluster, &pod_manifest("ready", "exec sleep 1000000", probe));
    cluster.run(1, "kubectl wait --for=condition=Ready --timeout=60s pod/small pod/ready");
    let get_ready_condition =
        "kubectl get pod ready -o jsonpath='{.status.conditions[?(@.type==\"Ready\")]}'";
    let ready_condition = cluster.run(1, get_ready_condition);
    let get_start_time =
        "kubectl get pod small -o jsonpath='{.status.containerStatuses[0].state.running.startedAt}'";
    let start_time = cluster.run(1, get_start_time);
    cluster.run(1, "kubectl exec short -- sh -c '(sleep 0.5; touch /tmp/end) >/dev/null 2>&1 &'");
    cluster.run_node_actions(1, "--kill-agent");
    assert_eq!(wait_for_container_exit(cluster, "short"), "Error 33");
    assert_eq!(cluster.run(1, get_start_time), start_time);
    assert_eq!(
        cluster.run(1, get_ready_condition),
        ready_condition,
        "the pod stays Ready while the agent restarts"
    );
    // The API can answer before the kubelet has listed its pods.
    let output = cluster.wait_for_output(1, "kubectl exec small -- echo still here", "still here", 30);
    assert_eq!(output, "still here\n");
    let restarts =
        cluster.run(1, "kubectl get pod small -o jsonpath='{.status.containerStatuses[0].restartCount}'");
    assert_eq!(restarts, "0");
}

/// The kubelet rejects pods that do not fit on the node. Only pods that bypass the scheduler can get there.
/// After a restart, the kubelet does not check running pods again.
fn check_rejected_pods_after_agent_restart(cluster: &TestCluster) {
    let apply_to_node1 = |name: &str, container_fields: &str| {
        let pod = pod_manifest(name, "exec sleep 1000000", container_fields);
        apply_manifest(cluster, &pod.replace("spec:\n", "spec:\n  nodeName: node1\n"));
    };
    let get_pod_status = |name: &str| {
        format!(
            "kubectl get pod {name} -o jsonpath='{{.status.phase}} {{.status.reason}}: {{.status.message}}'"
        )
    };
    apply_to_node1("large", "resources: {requests: {cpu: 10k}}");
    let output = cluster.wait_for_output(1, &get_pod_status("large"), "Failed", 30);
    assert!(
        output.contains("Failed OutOfcpu: Pod was rejected: Node didn't have enough resource: cpu"),
        "{output}"
    );
    apply_to_node1("first", "ports: [{containerPort: 80, hostPort: 8099}]");
    cluster.wait_for_output(1, "kubectl get pod first", "Running", 60);
    apply_to_node1("second", "ports: [{containerPort: 80, hostPort: 8099}]");
    cluster.wait_for_output(1, &get_pod_status("second"), "Failed NodePorts: ", 30);
    cluster.run_node_actions(1, "--restart-agent");
    cluster.wait_for_output(1, "kubectl get nodes", " Ready", 30);
    assert!(cluster.run(1, &get_pod_status("first")).starts_with("Running"));
    assert!(cluster.run(1, &get_pod_status("large")).starts_with("Failed OutOfcpu"));
}
