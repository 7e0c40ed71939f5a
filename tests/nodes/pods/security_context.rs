//! User namespaces, also after a reboot, and the limit of open files. AppArmor is tested in QEMU.

use api_client::pod::{container_restarts, is_pod_ready};
use tests::TestCluster;
use tests::pods::{apply_manifest, pod_manifest, wait_for_container_exit};

const USER_NAMESPACE_PODS: &str = "
{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {key: value}}
---
apiVersion: v1
kind: Pod
metadata: {name: web}
spec:
  hostUsers: false
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: bramble/web
    workingDir: /new/directory
    securityContext: {capabilities: {add: [SYS_ADMIN, NET_ADMIN]}}
    readinessProbe: {httpGet: {port: 80}, periodSeconds: 1, timeoutSeconds: 60}
    volumeMounts: [{name: data, mountPath: /data}, {name: settings, mountPath: /settings}]
  volumes: [{name: data, hostPath: {path: /root/data, type: DirectoryOrCreate}}, {name: settings, configMap: {name: settings}}]
---
apiVersion: v1
kind: Pod
metadata: {name: other}
spec:
  hostUsers: false
  terminationGracePeriodSeconds: 0
  containers: [{name: main, image: busybox, command: [sleep, '10000'], securityContext: {runAsUser: 1000, procMount: Unmasked}}]
";

#[test]
fn pods_get_user_namespaces_and_limits() {
    let cluster =
        &TestCluster::start_with_settings("security-context", "--nodes 1", "pod_open_files_limit = 3000");
    check_user_namespaces(cluster);
    let script = "ulimit -n >/dev/stdout && echo reopened >/dev/stderr";
    apply_manifest(cluster, &pod_manifest("files", script, "securityContext: {runAsUser: 1000}"));
    assert_eq!(wait_for_container_exit(cluster, "files"), "Completed 0");
    assert!(cluster.run(1, "kubectl logs files").contains("3000\n"));
}

fn check_user_namespaces(cluster: &TestCluster) {
    apply_manifest(cluster, USER_NAMESPACE_PODS);
    let exec = |pod: &str, script: &str| cluster.run(1, &format!("kubectl exec {pod} -- sh -ec '{script}'"));
    let check_web = || {
        let page = exec("web", "curl -s localhost");
        assert!(page.contains("WELCOME"), "{page}");
        let owners = "touch file /etc/new /data/file /dev/shm/file; stat -c %u . file /etc/passwd /etc/hosts /data/file /settings/key";
        assert_eq!(exec("web", owners), "0\n".repeat(6));
        assert_eq!(
            cluster.run(1, "stat -c %u /root/data/file"),
            "0\n",
            "volumes have the same owners as for other pods"
        );
    };
    cluster.wait_for_ready_pod("web");
    cluster.wait_for_ready_pod("other");
    check_web();
    let maps = ["web", "other"].map(|pod| exec(pod, "cat /proc/self/uid_map"));
    assert!(maps[0] != maps[1] && maps.iter().all(|map| map.ends_with(" 65536\n")), "{maps:?}");
    exec(
        "web",
        "mount -t tmpfs own /tmp; ip link set lo mtu 2000; cat /var/run/secrets/kubernetes.io/serviceaccount/token",
    );
    exec("web", "if mount -o remount,bind,rw /settings || mknod /tmp/disk b 7 0; then exit 1; fi");
    assert_eq!(exec("other", "id -u; ulimit -n; grep -c /proc/ /proc/mounts || true"), "1000\n3000\n0\n");
    cluster.run_node_actions(1, "--kill --start");
    cluster.api().wait_for("web", "is ready again", |pod| container_restarts(pod) == 1 && is_pod_ready(pod));
    check_web();
    cluster.run(1, "kubectl delete pods web other");
    // Without a grace period, the pods leave the API before they have stopped.
    cluster.wait_for_stdout(1, "ls /run/bramble/sandboxes", "");
}
