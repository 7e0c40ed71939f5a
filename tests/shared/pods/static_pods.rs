//! The mirror pods of static pods. `tests/nodes/pods/static_pods.rs` has static pods without the API.

use k8s_openapi::api::core::v1::Pod;
use tests::TestCluster;

const MIRROR_POD: &str = "web-node1";

/// Returns the mirror pod when it is ready.
fn start_static_pod(namespace: &str) -> (TestCluster, Pod) {
    let path = format!("/etc/bramble/static-pods/{namespace}.yaml");
    let cluster = TestCluster::shared(namespace, &format!("rm -f {path}"));
    let manifest = format!(
        "
apiVersion: v1
kind: Pod
metadata: {{name: web, namespace: {namespace}}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: web
    image: luxas/nginx-test
    readinessProbe: {{tcpSocket: {{port: 80}}, periodSeconds: 1, failureThreshold: 100}}
  - {{name: sleep, image: busybox, command: [sh, -c, 'echo up; exec sleep 1000000']}}
"
    );
    cluster.write_file("static.yaml", &manifest);
    cluster.run(
        1,
        &format!("cp static.yaml /etc/bramble/{namespace}.new && mv /etc/bramble/{namespace}.new {path}"),
    );
    let pod = cluster.wait_for_ready_pod(MIRROR_POD);
    (cluster, pod)
}

#[test]
fn kubectl_reaches_a_static_pod_through_its_mirror_pod() {
    let (cluster, _) = start_static_pod("static-kubectl");
    cluster.wait_for_log_line("web-node1/sleep", "up");
    assert_eq!(cluster.run(1, "kubectl exec web-node1 -c sleep -- echo inside"), "inside\n");
    let pid = cluster.run(1, "kubectl port-forward pod/web-node1 :80 >forward.log 2>&1 & echo $!");
    let address = cluster.wait_until("kubectl listens", |cluster| {
        let log = std::fs::read_to_string(cluster.working_dir_on_host(1).join("forward.log")).ok()?;
        Some(log.strip_prefix("Forwarding from ")?.split_once(" -> ")?.0.to_owned())
    });
    let status = cluster.run(1, &format!("curl -s -o /dev/null -w '%{{http_code}}' {address}; kill {pid}"));
    assert_eq!(status, "200");
    cluster.wait_for_event_message(MIRROR_POD, "Started", |message| message == "Started container web");
    let description = cluster.run(1, "kubectl describe pod web-node1");
    assert!(description.contains("Started container web"), "{description}");
}

#[test]
fn deleted_mirror_pod_is_replaced_and_its_containers_keep_running() {
    let (cluster, old_pod) = start_static_pod("static-deletion");
    // `kubectl delete` returns when the object is gone.
    cluster.run(1, "kubectl delete pod web-node1 --timeout=180s");
    let new_pod = cluster.wait_for_ready_pod(MIRROR_POD);
    assert_ne!(new_pod.metadata.uid, old_pod.metadata.uid);
    let container_ids = |pod: Pod| -> Vec<_> {
        let statuses = pod.status.and_then(|status| status.container_statuses).expect("a ready pod");
        statuses.into_iter().map(|status| status.container_id).collect()
    };
    assert_eq!(container_ids(new_pod), container_ids(old_pod));
}
