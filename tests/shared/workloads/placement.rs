//! Tests on which nodes pods run: drained nodes, architectures, topology spread constraints, and affinity to
//! pods of other namespaces.

use api_client::pod::{assigned_node, is_pod_ready};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt;
use tests::TestCluster;

const AFFINITY_MANIFESTS: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: spread}
spec:
  replicas: 3
  selector: {matchLabels: {app: spread}}
  template:
    metadata: {labels: {app: spread}}
    spec:
      terminationGracePeriodSeconds: 0
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: NotIn, values: [node2, node3]}]}]
      topologySpreadConstraints:
      - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule, labelSelector: {matchLabels: {app: spread}}}
      containers: [{name: c, image: bramble/web}]
---
apiVersion: v1
kind: Namespace
metadata: {name: placement-b, labels: {team: b}}
---
apiVersion: v1
kind: Pod
metadata: {name: db, namespace: placement-b, labels: {app: db}}
spec: {nodeName: node1, terminationGracePeriodSeconds: 0, containers: [{name: c, image: bramble/web}]}
---
apiVersion: v1
kind: Pod
metadata: {name: db, labels: {app: db}}
spec: {nodeName: node2, terminationGracePeriodSeconds: 0, containers: [{name: c, image: bramble/web}]}
---
apiVersion: v1
kind: Pod
metadata: {name: near}
spec:
  terminationGracePeriodSeconds: 0
  affinity:
    podAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector: {matchLabels: {app: db}}
        namespaceSelector: {matchLabels: {team: b}}
  containers: [{name: c, image: bramble/web}]
"#;

const DISRUPTION_TOLERANT_JOB: &str = r#"
apiVersion: batch/v1
kind: Job
metadata: {name: guarded}
spec:
  backoffLimit: 0
  podFailurePolicy:
    rules:
    - {action: Ignore, onPodConditions: [{type: DisruptionTarget}]}
    - {action: FailJob, onExitCodes: {operator: NotIn, values: [0]}}
  template:
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 5
      containers:
      - {name: c, image: bramble/curl, command: [sh, -c, "trap 'exit 3' TERM; while sleep 0.2; do :; done"]}
"#;

/// The job's failure policy ignores disruptions, so the job continues on another node.
#[test]
fn job_continues_on_another_node_after_drain() {
    let cluster = TestCluster::shared("drain", "");
    cluster.write_file("guarded.yaml", DISRUPTION_TOLERANT_JOB);
    cluster.run(1, "kubectl apply -f guarded.yaml");
    let pods = cluster.api::<Pod>().with_labels("job-name=guarded");
    let first_pod = pods.wait_for_any("the job's pod runs", is_pod_ready);
    let node = assigned_node(&first_pod).expect("a running pod has a node");
    let _lock = cluster.lock_cluster("cordon");
    let _cordon = CordonGuard { cluster: &cluster, node };
    cluster.run(1, &format!("kubectl drain {node} --pod-selector=job-name=guarded --timeout=180s"));
    pods.wait_for_any("one runs on another node", |pod| {
        is_pod_ready(pod) && assigned_node(pod) != Some(node)
    });
    let status = cluster.api::<Job>().get("guarded").status.unwrap_or_default();
    assert!(status.failed.is_none() && status.conditions.is_none(), "{status:?}");
}

/// Uncordons a node also if the test fails, because the other tests need all nodes.
struct CordonGuard<'a> {
    cluster: &'a TestCluster,
    node: &'a str,
}

impl Drop for CordonGuard<'_> {
    fn drop(&mut self) {
        self.cluster.try_run(1, &format!("kubectl uncordon {}", self.node));
    }
}

/// No variant of the image fits these nodes. The pod has to move to a node whose label names the image's
/// architecture.
#[test]
fn pod_moves_to_node_with_architecture_of_its_image() {
    let cluster = TestCluster::shared("architecture", "");
    cluster.run(1, "kubectl create deployment armed --image=bramble/arm-placement");
    let pods = cluster.api::<Pod>().with_labels("app=armed");
    let first_pod = pods.wait_for_any("one has a node", |pod| assigned_node(pod).is_some());
    cluster.wait_for_waiting_reason(&first_pod.name_any(), "ImagePullBackOff");
    let target_node =
        cluster.wait_for_ready_node(if assigned_node(&first_pod) == Some("node2") { 3 } else { 2 });
    let target_name = target_node.name_any();
    let set_architecture = |architecture: &str| {
        cluster.run(
            1,
            &format!("kubectl label node {target_name} kubernetes.io/arch={architecture} --overwrite"),
        );
    };
    cluster.wait_until("the pod is on the other node", |_| {
        // The agent restores this label periodically, so it is set again.
        set_architecture("arm");
        pods.list().iter().any(|pod| assigned_node(pod) == Some(&target_name)).then_some(())
    });
    set_architecture(&target_node.labels()["kubernetes.io/arch"]);
    let message = cluster.wait_for_event(&first_pod.name_any(), "ImagePlatformMismatch");
    assert!(message.contains("bramble/arm-placement"), "{message}");
}

/// Nodes that a pod's affinity excludes do not count as topology domains. The pod `near` has to join the pod
/// `db` of team B, although another node has fewer pods and a `db` of another namespace.
#[test]
fn scheduler_respects_topology_spread_and_affinity() {
    let cluster = TestCluster::shared("placement", "kubectl delete namespace placement-b --wait=false");
    // These pods only fit on node 1, so no other test may cordon it.
    let _lock = cluster.lock_cluster("cordon");
    cluster.write_file("placed.yaml", AFFINITY_MANIFESTS);
    cluster.run(1, "kubectl apply -f placed.yaml");
    let mut pods = cluster.wait_for_ready_pods("app=spread", 3);
    pods.push(cluster.wait_for_ready_pod("near"));
    assert_eq!(pods.iter().filter_map(assigned_node).collect::<Vec<_>>(), ["node1"; 4]);
}
