//! Nodes that lose their network connection for a while.

use std::time::{Duration, Instant};

use tests::TestCluster;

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
      containers: [{name: c, image: busybox, command: [sleep, '600'], volumeMounts: [{name: data, mountPath: /data}]}]
      volumes: [{name: data, persistentVolumeClaim: {claimName: pinned}}]
";

/// Starts two Deployments on node 2. The pod of `movable` could run on node 1 as well.
fn start_deployments_on_second_node(cluster: &TestCluster) {
    cluster.write_file("pinned.yaml", PINNED_DEPLOYMENT);
    cluster.run(1, "kubectl cordon node1 && kubectl wait node node1 --for=jsonpath='{.spec.taints[0].key}'");
    cluster
        .run(1, "kubectl apply -f pinned.yaml && kubectl create deployment movable --image=luxas/nginx-test");
    cluster.wait_for_deployment("pinned", 1);
    cluster.wait_for_deployment("movable", 1);
    cluster.run(1, "kubectl uncordon node1");
    assert_eq!(cluster.run(1, "kubectl get events --field-selector reason=FailedMount -o name"), "");
}

/// The leader hears nothing while it is stopped, for longer than nodes may be silent. That is not their fault.
fn check_stalled_leader(cluster: &TestCluster) {
    cluster.run(1, "kill -STOP $(cat /run/agent.pid); sleep 16; kill -CONT $(cat /run/agent.pid)");
    let renew_time = "kubectl get lease -n kube-node-lease node2 -o jsonpath={.spec.renewTime}";
    let old_time = cluster.run(1, renew_time);
    cluster.wait_until("node 2 reports", |_| (cluster.run(1, renew_time) != old_time).then_some(()));
    let events = cluster.run(1, "kubectl get events");
    assert!(!events.contains("TaintManagerEviction") && !events.contains("NodeNotReady"), "{events}");
}

/// The API server keeps 8 MB of history for watches. The test writes more than that during the outage, so the
/// node has to list all objects again.
#[test]
fn node_catches_up_within_ten_seconds_after_an_outage() {
    let cluster = TestCluster::start("outage", "--nodes 2");
    let run_pod_on = |name: &str, node: usize, arguments: &str| {
        let overrides =
            format!(r#"{{"spec":{{"nodeName":"node{node}","terminationGracePeriodSeconds":0}}}}"#);
        cluster.run(1, &format!("kubectl run {name} --restart=Never --overrides='{overrides}' {arguments}"));
    };
    run_pod_on("web", 1, "--image=luxas/nginx-test --port=80");
    run_pod_on("before", 2, "--image=busybox:latest -- sleep 600");
    for pod in ["web", "before"] {
        cluster.wait_for_output(1, &format!("kubectl get pod {pod}"), "Running", 60);
    }
    start_deployments_on_second_node(&cluster);
    check_stalled_leader(&cluster);
    let kept_pods =
        "kubectl get pods -l 'app!=movable,run notin (after)' -o jsonpath='{.items[*].metadata.uid}'";
    let kept_uids = cluster.run(1, kept_pods);
    cluster.run_node_actions(2, "--cut");
    let cut_time = Instant::now();
    cluster.run(1, "kubectl expose pod web --name=fresh --port=80");
    cluster.run(1, "head -c 900000 /dev/zero | tr '\\0' x >/root/filler");
    cluster.run(
        1,
        "for i in $(seq 14); do kubectl create configmap filler-$i --from-file=/root/filler || exit 1; done",
    );
    cluster.run(1, "kubectl delete configmap $(seq -f 'filler-%.0f' 14)");
    std::thread::sleep(Duration::from_secs(30).saturating_sub(cut_time.elapsed()));
    cluster.wait_for_output(1, "kubectl get pods -l app=movable -o wide", "node1", 30);
    // This pod arrives while the node still has the taints of the outage.
    run_pod_on("after", 2, "--image=busybox:latest -- sleep 600");
    cluster.run_node_actions(2, "--mend");
    let reconnect_time = Instant::now();
    cluster.wait_until("DNS and the service answer", |cluster| {
        let page =
            cluster.try_run(2, "curl -s --max-time 2 -o /dev/null -w '%{http_code}' http://fresh/").stdout;
        (page == "200").then_some(())
    });
    let recovery = reconnect_time.elapsed();
    println!("the node caught up {} ms after it was reconnected", recovery.as_millis());
    assert!(recovery < Duration::from_secs(10), "the node caught up only after {recovery:?}");
    cluster.wait_for_output(1, "kubectl get pod after", "Running", 60);
    cluster.wait_for_output(1, "kubectl get node node2", " Ready ", 20);
    assert_eq!(cluster.run(1, kept_pods), kept_uids, "pods that node 1 cannot take stay");
}

/// The client runs on one node, the API's leader on another, and the pod on the third. Then the client's node
/// loses its network connection.
#[test]
fn command_ends_when_its_client_is_disconnected() {
    let cluster = TestCluster::start("cut", "--nodes 3");
    cluster.wait_for_three_voters(1);
    let (client_node, pod_node) = cluster.two_followers();
    cluster.copy_kubeconfig_to(client_node);
    let overrides = format!(r#"{{"spec":{{"nodeName":"node{pod_node}"}}}}"#);
    cluster.run(
        1,
        &format!(
            "kubectl run box --restart=Never --image=busybox --overrides='{overrides}' -- sleep 1000000 && \
             kubectl wait pod box --for=condition=Ready --timeout=60s"
        ),
    );
    cluster.run(
        client_node,
        "nohup kubectl exec box -- sh -c 'while true; do date; sleep 1; done; sleep 7003' >/dev/null 2>&1 & \
         nohup kubectl exec box -- sleep 7003 >/dev/null 2>&1 & sleep 1",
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
