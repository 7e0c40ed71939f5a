//! Nodes that lose their network connection for a while.

use api_client::pod::{assigned_node, is_pod_ready};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Event, Node, Pod};
use tests::TestCluster;
use tests::pods::{apply_manifest, assert_container_kept_running, create_sleeping_pod, start_sleeping_pod};

const WEB_POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  nodeName: node1
  containers:
  - {name: c, image: luxas/nginx-test, readinessProbe: {tcpSocket: {port: 80}, periodSeconds: 1, failureThreshold: 100}}
";

/// A Deployment whose pod can only run on node 2.
const PINNED_DEPLOYMENT: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: pinned}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: pinned}
spec:
  selector: {matchLabels: {app: pinned}}
  template:
    metadata: {labels: {app: pinned}}
    spec:
      containers: [{name: c, image: busybox, command: [sleep, '1000000'], volumeMounts: [{name: data, mountPath: /data}]}]
      volumes: [{name: data, persistentVolumeClaim: {claimName: pinned}}]
";

#[track_caller]
fn assert_no_event(cluster: &TestCluster, reason: &str) {
    assert_eq!(cluster.api::<Event>().with_fields(&format!("reason={reason}")).list(), []);
}

/// Starts two Deployments on node 2. The pod of `movable` could run on node 1 as well.
fn start_deployments_on_second_node(cluster: &TestCluster) {
    cluster.write_file("pinned.yaml", PINNED_DEPLOYMENT);
    cluster.run(1, "kubectl cordon node1");
    cluster.api::<Node>().wait_for("node1", "has the taint of a cordoned node", |node| {
        node.spec.as_ref().is_some_and(|spec| spec.taints.is_some())
    });
    cluster
        .run(1, "kubectl apply -f pinned.yaml && kubectl create deployment movable --image=luxas/nginx-test");
    cluster.wait_for_deployment("pinned", 1);
    cluster.wait_for_deployment("movable", 1);
    cluster.run(1, "kubectl uncordon node1");
    assert_no_event(cluster, "FailedMount");
}

/// The leader hears nothing while it is stopped, for longer than nodes may be silent. That is not their fault.
fn check_stalled_leader(cluster: &TestCluster) {
    cluster.run(1, "kill -STOP $(cat /run/agent.pid); sleep 16; kill -CONT $(cat /run/agent.pid)");
    let leases = cluster.api::<Lease>().in_namespace("kube-node-lease");
    let renew_time = || leases.get("node2").spec.and_then(|spec| spec.renew_time);
    let old_time = renew_time();
    cluster.wait_until("node 2 reports", |_| (renew_time() != old_time).then_some(()));
    assert_no_event(cluster, "TaintManagerEviction");
    assert_no_event(cluster, "NodeNotReady");
}

/// The API server keeps 8 MB of history for watches. The test writes more than that during the outage, so the
/// node has to list all objects again.
#[test]
fn node_catches_up_after_an_outage() {
    let cluster = &TestCluster::start("outage", "--nodes 2");
    apply_manifest(cluster, WEB_POD);
    let before = start_sleeping_pod(cluster, "before", 2);
    let web = cluster.wait_for_ready_pod("web");
    start_deployments_on_second_node(cluster);
    let pinned = cluster.wait_for_ready_pods("app=pinned", 1).remove(0);
    check_stalled_leader(cluster);
    cluster.run_node_actions(2, "--cut");
    cluster.run(1, "kubectl expose pod web --name=fresh --port=80");
    cluster.run(1, "head -c 900000 /dev/zero | tr '\\0' x >/root/filler");
    cluster.run(
        1,
        "for i in $(seq 14); do kubectl create configmap filler-$i --from-file=/root/filler || exit 1; done",
    );
    cluster.run(1, "kubectl delete configmap $(seq -f 'filler-%.0f' 14)");
    cluster.api::<Pod>().with_labels("app=movable").wait_for_any("a pod is ready on node1", |pod| {
        is_pod_ready(pod) && assigned_node(pod) == Some("node1")
    });
    // This pod arrives while the node still has the taints of the outage.
    create_sleeping_pod(cluster, "after", 2);
    cluster.run_node_actions(2, "--mend");
    cluster.wait_for_ready_node(2);
    cluster.wait_for_service("fresh", 1);
    assert_eq!(cluster.run(2, "curl -s -o /dev/null -w '%{http_code}' http://fresh/"), "200");
    cluster.wait_for_ready_pod("after");
    // Pods that node 1 cannot take stay.
    assert_eq!(cluster.wait_for_ready_pods("app=pinned", 1)[0].metadata.uid, pinned.metadata.uid);
    for pod in [&before, &pinned] {
        assert_container_kept_running(cluster, 1, pod);
    }
    assert_eq!(cluster.wait_for_ready_pod("web").metadata.uid, web.metadata.uid);
}

/// The client runs on one node, the API's leader on another, and the pod on the third. Then the client's node
/// loses its network connection.
#[test]
#[ignore = "slow: hack/test --release"]
fn command_ends_when_its_client_is_disconnected() {
    let cluster = &TestCluster::start("cut", "--nodes 3");
    cluster.wait_for_three_voters(1);
    let (client_node, pod_node) = cluster.two_followers();
    cluster.copy_kubeconfig_to(client_node);
    start_sleeping_pod(cluster, "box", pod_node);
    cluster.run(
        client_node,
        "nohup kubectl exec box -- sh -c 'while true; do date; sleep 1; done; sleep 7003' >/dev/null 2>&1 & \
         nohup kubectl exec box -- sleep 7003 >/dev/null 2>&1 &",
    );
    let running_commands = || {
        let processes = cluster.run(pod_node, "ps -eo args");
        let runs = |command: &str| processes.lines().any(|line| line.starts_with(command));
        (runs("sleep 7003"), runs("sh -c while true"))
    };
    cluster.wait_until("both commands run", |_| (running_commands() == (true, true)).then_some(()));
    cluster.run_node_actions(client_node, "--cut");
    cluster.wait_until("both commands end", |_| (running_commands() == (false, false)).then_some(()));
}
