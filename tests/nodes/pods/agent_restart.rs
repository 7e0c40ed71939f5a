//! The agent is killed or restarted while containers run.

use api_client::pod::{is_pod_ready, pod_condition};
use k8s_openapi::api::core::v1::Pod;
use tests::TestCluster;
use tests::pods::{apply_manifest, assert_container_kept_running, pod_manifest, wait_for_container_exit};

const MOUNT_DISK: &str =
    "mkdir -p /root/usb /var/lib/bramble/volumes && mount --bind /root/usb /var/lib/bramble/volumes";

#[test]
fn containers_keep_running_without_the_agent() {
    let cluster = &TestCluster::start("agent", "--nodes 1");
    check_containers_after_agent_crash(cluster);
    check_rejected_pods_after_agent_restart(cluster);
    check_overwritten_status_is_repaired(cluster);
}

#[test]
fn volumes_keep_their_directories_across_restarts() {
    let cluster = &TestCluster::start("volume-paths", "--nodes 1");
    check_pods_wait_for_missing_disk(cluster);
    check_backup_program_sees_volumes(cluster);
    check_volume_in_configured_directory(cluster);
}

/// The pod `backup` looks for volumes as Velero's node agent does. It uses the claim of the running pod `db`.
fn check_backup_program_sees_volumes(cluster: &TestCluster) {
    let create_pod = |name: &str, mounts: &str, volumes: &str| {
        let pod = pod_manifest(name, "exec sleep 1000000", &format!("volumeMounts: [{mounts}]"));
        let pod = pod.replace("spec:\n", &format!("spec:\n  volumes: [{volumes}]\n"));
        apply_manifest(cluster, &pod.replace("Never", "Always"));
        let uid = cluster.wait_for_ready_pod(name).metadata.uid.expect("a UID");
        cluster.wait_for_exec(1, name);
        uid
    };
    let backup_uid = create_pod(
        "backup",
        "{name: pods, mountPath: /host_pods, mountPropagation: HostToContainer}",
        "{name: pods, hostPath: {path: /var/lib/kubelet/pods}}",
    );
    let uid = create_pod(
        "app",
        "{name: d, mountPath: /data}, {name: cache, mountPath: /cache}",
        "{name: d, persistentVolumeClaim: {claimName: data}}, {name: cache, emptyDir: {medium: Memory}}",
    );
    let volume = cluster.run(1, "kubectl get pvc data -o jsonpath={.spec.volumeName}");
    let in_volumes =
        |script: &str| format!("kubectl exec backup -- sh -c 'cd /host_pods/{uid}/volumes && {script}'");
    cluster.run(
        1,
        &in_volumes(&format!("echo a >$(echo */{volume})/restored && echo b >$(echo */cache)/restored")),
    );
    assert_eq!(cluster.run(1, "kubectl exec app -- cat /data/restored /cache/restored"), "a\nb\n");

    // The previous agent has made neither the mounts nor the directories.
    cluster.run(1, "cd /var/lib/kubelet/pods && umount */volumes/*/* && rm -r ./*");
    // A file with the directory's name lets the first attempt fail.
    cluster.run(1, &format!("touch /var/lib/kubelet/pods/{uid}"));
    cluster.run_node_actions(1, "--restart-agent");
    cluster.wait_for_success(1, "kubectl get events | grep FailedToExposeVolume.*pod/app");
    cluster.run(1, &format!("rm /var/lib/kubelet/pods/{uid}"));
    cluster.wait_for_stdout(1, &in_volumes(&format!("cat */{volume}/restored */cache/restored")), "a\nb\n");

    // After a power cut, the directory of a pod that no longer exists is removed.
    cluster.run(
        1,
        &format!("cd /var/lib/kubelet/pods && mkdir -p gone/volumes/a/b && cp {uid}/bramble-mounts gone"),
    );
    cluster.run_node_actions(1, "--kill --start");
    cluster.run(1, MOUNT_DISK);
    cluster.wait_for_stdout(1, &in_volumes(&format!("cat */{volume}/restored")), "a\n");
    cluster.run(1, "kubectl delete pod app db successor --now");
    cluster.wait_for_stdout(1, "ls /var/lib/kubelet/pods", &backup_uid);
    assert_eq!(cluster.run(1, "cat /root/usb/*/restored"), "a\n");
}

/// The agent has restarted, so it has never written this pod's status. The node controller makes the same change if
/// a node is silent.
fn check_overwritten_status_is_repaired(cluster: &TestCluster) {
    cluster.wait_for_exec(1, "small");
    let patch = r#"{"status":{"reason":"NodeLost","conditions":[{"type":"Ready","status":"False"}]}}"#;
    let show_status = "-o jsonpath='<{.status.reason}{.status.conditions[?(@.type==\"Ready\")].status}>'";
    let output =
        cluster.run(1, &format!("kubectl patch pod small --subresource=status -p '{patch}' {show_status}"));
    assert_eq!(output, "<NodeLostFalse>");
    cluster.api::<Pod>().wait_for("small", "has its own status again", |pod| {
        is_pod_ready(pod) && pod.status.as_ref().is_some_and(|status| status.reason.is_none())
    });
}

/// The node boots without the disk of its volumes, then also without its records of them, as after an upgrade from a
/// version that kept none.
fn check_pods_wait_for_missing_disk(cluster: &TestCluster) {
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
        cluster.wait_for_event_message(pod, "FailedMount", |message| message.contains(text));
    };
    cluster.run(1, MOUNT_DISK);
    apply_manifest(
        cluster,
        "apiVersion: v1\nkind: PersistentVolumeClaim\nmetadata: {name: data}\n\
         spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}\n",
    );
    create_pod("db");
    cluster.wait_for_stdout(1, "cat /root/usb/*/log", "started");
    cluster.run_node_actions(1, "--kill --start");
    wait_for_event("db", "on the disk at /var/lib/bramble/volumes, which is not mounted");

    cluster.run(1, "rm -r /var/lib/bramble/volume-records");
    cluster.run_node_actions(1, "--restart-agent");
    cluster.wait_for_healthy_agent(1);
    wait_for_event("db", "is missing: mount its disk");
    create_pod("successor");
    wait_for_event("successor", "is missing: mount its disk");
    assert_eq!(cluster.run(1, "ls /var/lib/bramble/volumes"), "");

    cluster.run(1, MOUNT_DISK);
    cluster.wait_for_stdout(1, "cat /root/usb/*/log", &"started\n".repeat(3));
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
    cluster.wait_for_event_message("fast", "ProvisioningFailed", |message| {
        message.contains("has no path /root/ssd for node node1")
    });
    configure_path("/root/ssd");
    assert_eq!(wait_for_container_exit(cluster, "fast"), "Completed 0");
    assert_eq!(cluster.run(1, "cat /root/ssd/pvc-*_default_fast/file"), "stored\n");
    cluster.run(1, "mkdir /root/ssd/photos");
    cluster.run_node_actions(1, "--restart-agent");
    cluster.wait_for_healthy_agent(1);
    cluster.run(1, "kubectl delete pod/fast pvc/fast");
    cluster.wait_for_stdout(1, "ls /root/ssd", "photos");
}

/// After a crash, the next agent finds the running containers, and reports those that have exited in the
/// meantime.
fn check_containers_after_agent_crash(cluster: &TestCluster) {
    apply_manifest(
        cluster,
        &pod_manifest("small", "exec sleep 1000000", "resources: {limits: {memory: 64Mi}}"),
    );
    let script = "while [ ! -e /host/end ]; do sleep 0.1; done; exit 33 # short-lived";
    let pod = pod_manifest("short", script, "volumeMounts: [{name: host, mountPath: /host}]");
    apply_manifest(
        cluster,
        &pod.replace("spec:\n", "spec:\n  volumes: [{name: host, hostPath: {path: /root}}]\n"),
    );
    let probe = "readinessProbe: {exec: {command: ['true']}, initialDelaySeconds: 4, timeoutSeconds: 60}";
    apply_manifest(cluster, &pod_manifest("ready", "exec sleep 1000000", probe));
    let [small, ready, _] = ["small", "ready", "short"].map(|name| cluster.wait_for_ready_pod(name));
    // The agent is frozen until it is killed, so it cannot see the exit.
    cluster.run(1, "kill -STOP $(cat /run/agent.pid) && touch /root/end");
    cluster.wait_for_success(1, "! pgrep -f 'short-live[d]'");
    cluster.run_node_actions(1, "--kill-agent");
    assert_eq!(wait_for_container_exit(cluster, "short"), "Error 33");
    assert_container_kept_running(cluster, 1, &small);
    assert_container_kept_running(cluster, 1, &ready);
    assert_eq!(
        pod_condition(&cluster.api().get("ready"), "Ready"),
        pod_condition(&ready, "Ready"),
        "the pod stays Ready while the agent restarts"
    );
}

/// The kubelet rejects pods that do not fit on the node. Only pods that bypass the scheduler can get there.
/// After a restart, the kubelet does not check running pods again.
fn check_rejected_pods_after_agent_restart(cluster: &TestCluster) {
    let apply_to_node1 = |name: &str, container_fields: &str| {
        let pod = pod_manifest(name, "exec sleep 1000000", container_fields);
        apply_manifest(cluster, &pod.replace("spec:\n", "spec:\n  nodeName: node1\n"));
    };
    let wait_for_rejection = |name: &str| {
        let status = cluster.wait_for_pod_phase(name, "Failed").status.unwrap_or_default();
        format!("{}: {}", status.reason.unwrap_or_default(), status.message.unwrap_or_default())
    };
    apply_to_node1("large", "resources: {requests: {cpu: 10k}}");
    let rejection = wait_for_rejection("large");
    assert!(
        rejection.starts_with("OutOfcpu: Pod was rejected: Node didn't have enough resource: cpu"),
        "{rejection}"
    );
    apply_to_node1("first", "ports: [{containerPort: 80, hostPort: 8099}]");
    let first = cluster.wait_for_ready_pod("first");
    apply_to_node1("second", "ports: [{containerPort: 80, hostPort: 8099}]");
    let port_rejection = wait_for_rejection("second");
    assert!(port_rejection.starts_with("NodePorts: "), "{port_rejection}");
    cluster.run_node_actions(1, "--restart-agent");
    assert_container_kept_running(cluster, 1, &first);
    assert_eq!(wait_for_rejection("large"), rejection);
}
