//! Pods that use the devices, mounts, logs and network of their node.

use tests::TestCluster;
use tests::pods::{apply_manifest, pod_manifest, wait_for_container_exit};

/// Log collectors mount `/var/log` of the node and expect the kubelet's file names there.
#[test]
fn container_logs_are_in_var_log_of_the_node() {
    let cluster = &TestCluster::shared("logs", "");
    apply_manifest(cluster, &pod_manifest("speaker", "echo for the collector; exec sleep 1000000", ""));
    // The kubelet creates the link in `/var/log/containers` after the container's start, and then reports the start.
    cluster.wait_for_ready_pod("speaker");
    cluster.wait_for_log_line("speaker", "for the collector");
    let url = "/api/v1/nodes/node1/proxy/logs/containers/$(cd /var/log/containers; echo speaker_logs_*)";
    cluster.run(1, &format!("kubectl get --raw {url} | grep 'for the collector'"));
    cluster.write_file(
        "collector.yaml",
        "apiVersion: v1\nkind: Pod\nmetadata: {name: collector}\nspec:\n  restartPolicy: Never\n  nodeSelector: {kubernetes.io/hostname: node1}\n  containers:\n  \
         - name: main\n    image: busybox\n    command: [sh, -c, 'cat /var/log/containers/speaker_logs_main-*.log \
         /var/log/pods/logs_speaker_*/main/0.log']\n    volumeMounts: [{name: log, mountPath: /var/log, readOnly: true}]\n  \
         volumes: [{name: log, hostPath: {path: /var/log}}]\n",
    );
    cluster.run(1, "kubectl apply -f collector.yaml");
    assert_eq!(wait_for_container_exit(cluster, "collector"), "Completed 0");
    let log = cluster.run(1, "kubectl logs collector");
    assert_eq!(log.matches(" stdout F for the collector").count(), 2, "{log}");
    cluster.run(1, "kubectl delete pod speaker collector");
    cluster.wait_until("the logs are removed", |cluster| {
        let file_names = cluster.run(1, "ls /var/log/pods /var/log/containers");
        (!file_names.contains("_logs_") && !file_names.contains("\nlogs_")).then_some(())
    });
}

/// These pods use the node in the same way as media servers, DNS servers, exporters and home automation.
const HOST_ACCESS_PODS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: devices}
spec:
  restartPolicy: Never
  containers:
  - name: c
    image: busybox
    securityContext: {privileged: true}
    command: [sh, -c, "test -b /dev/loop0 && test -c /dev/null && echo started"]
    volumeMounts: [{name: dev, mountPath: /dev}]
  volumes: [{name: dev, hostPath: {path: /dev}}]
---
apiVersion: v1
kind: Pod
metadata: {name: media}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: rclone
    image: busybox
    securityContext: {privileged: true}
    command: [sh, -c, "mkdir -p /media/remote && mount -t tmpfs remote /media/remote && echo film > /media/remote/film.mkv && exec sleep 100000"]
    volumeMounts: [{name: media, mountPath: /media, mountPropagation: Bidirectional}]
  - name: jellyfin
    image: busybox
    command: [sleep, "100000"]
    volumeMounts: [{name: media, mountPath: /media, mountPropagation: HostToContainer}]
  volumes: [{name: media, emptyDir: {}}]
---
apiVersion: v1
kind: Pod
metadata: {name: exporter}
spec:
  restartPolicy: Never
  hostPID: true
  containers:
  - name: c
    image: busybox
    command: [sh, -c, "cat /host/root/etc/hostname; test -d /host/proc/1 && test -d /host/root/proc/1 && echo processes"]
    volumeMounts:
    - {name: proc, mountPath: /host/proc, readOnly: true}
    - {name: root, mountPath: /host/root, readOnly: true, mountPropagation: HostToContainer}
  volumes: [{name: proc, hostPath: {path: /proc}}, {name: root, hostPath: {path: /}}]
---
apiVersion: v1
kind: Pod
metadata: {name: ports}
spec:
  restartPolicy: Never
  securityContext: {runAsUser: 1000, runAsGroup: 1000, runAsNonRoot: true}
  containers:
  - name: c
    image: busybox
    securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
    command: [sh, -c, "cat /proc/sys/net/ipv4/ping_group_range; nc -l -p 80 & until grep -qs ':0050 ' /proc/net/tcp /proc/net/tcp6; do kill -0 $! || exit 1; sleep 0.1; done; echo port 80 ok"]
---
apiVersion: v1
kind: Pod
metadata: {name: localtime}
spec:
  restartPolicy: Never
  initContainers:
  - name: link
    image: busybox
    command: [ln, -s, /usr/share/zoneinfo/Etc/UTC, /data/localtime]
    volumeMounts: [{name: data, mountPath: /data}]
  containers:
  - name: c
    image: busybox
    command: [cat, /usr/share/zoneinfo/Etc/UTC, /relative/file]
    volumeMounts:
    - {name: data, mountPath: /data}
    - {name: file, mountPath: /data/localtime, readOnly: true}
    - {name: file, mountPath: relative/file}
  volumes: [{name: data, emptyDir: {}}, {name: file, hostPath: {path: /etc/hostname, type: File}}]
---
apiVersion: v1
kind: Pod
metadata: {name: aliases}
spec:
  restartPolicy: Never
  hostNetwork: true
  dnsPolicy: ClusterFirstWithHostNet
  hostAliases: [{ip: 192.168.1.50, hostnames: [printer.home]}]
  containers: [{name: c, image: busybox, command: [grep, printer.home, /etc/hosts]}]
"#;

#[test]
fn pods_use_devices_mounts_and_network_of_the_node() {
    let cluster = &TestCluster::shared("host", "");
    let node1_selector = "\nspec:\n  nodeSelector: {kubernetes.io/hostname: node1}\n";
    cluster.write_file("node.yaml", &HOST_ACCESS_PODS.replace("\nspec:\n", node1_selector));
    cluster.run(1, "kubectl apply -f node.yaml");
    for (name, expected_log) in [
        ("devices", "started\n".to_owned()),
        ("exporter", cluster.run(1, "cat /etc/hostname; echo processes")),
        ("localtime", cluster.run(1, "cat /etc/hostname /etc/hostname")),
        ("aliases", "192.168.1.50\tprinter.home\n".to_owned()),
    ] {
        assert_eq!(wait_for_container_exit(cluster, name), "Completed 0", "{name}");
        assert_eq!(cluster.run(1, &format!("kubectl logs {name}")), expected_log, "{name}");
    }
    assert_eq!(wait_for_container_exit(cluster, "ports"), "Completed 0");
    let output = cluster.run(1, "kubectl logs ports");
    assert!(output.starts_with("0\t2147483647\n") && output.contains("port 80 ok"), "{output}");

    cluster.wait_for_ready_pod("media");
    cluster.wait_for_stdout(1, "kubectl exec media -c jellyfin -- cat /media/remote/film.mkv", "film");
    let mounts = "grep -c /media/remote /proc/self/mounts";
    assert_eq!(cluster.try_run(1, mounts).stdout, "1\n");
    cluster.run(1, "kubectl delete -f node.yaml");
    // The container's `/dev/termination-log` is still there, because nodes of a test cluster share `/dev`
    // with the host.
    cluster.run(1, "rm -f /dev/termination-log");
    assert_eq!(cluster.try_run(1, mounts).stdout, "0\n", "mounts of a container are removed with its pod");
}
