//! Tests on which nodes pods run: drained nodes, architectures, topology spread constraints, and affinity to
//! pods of other namespaces.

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
    let wait_for_node_of_job = |cluster: &TestCluster, excluded_node: &str| {
        cluster.wait_until("the job's pod runs", |cluster| {
            let [name] = &cluster.running_pod_names("job-name=guarded")[..] else { return None };
            let node = cluster.run(1, &format!("kubectl get pod {name} -o jsonpath={{.spec.nodeName}}"));
            (node != excluded_node).then_some(node)
        })
    };
    let node = wait_for_node_of_job(&cluster, "");
    let lock = cluster.lock_cluster("cordon");
    cluster.run(1, &format!("kubectl drain {node} --pod-selector=job-name=guarded --timeout=60s"));
    wait_for_node_of_job(&cluster, &node);
    assert_eq!(
        cluster.run(1, "kubectl get job guarded -o jsonpath='{.status.failed}{.status.conditions}'"),
        ""
    );
    cluster.run(1, &format!("kubectl uncordon {node}"));
    drop(lock);
    cluster.run(1, "kubectl delete job guarded --timeout=60s");
}

/// No variant of the image fits these nodes. The pod has to move to a node whose label names the image's
/// architecture.
#[test]
fn pod_moves_to_node_with_architecture_of_its_image() {
    let cluster = TestCluster::shared("architecture", "");
    cluster.run(1, "kubectl create deployment armed --image=bramble/arm-placement");
    cluster.wait_for_output(1, "kubectl get pods -l app=armed", "ImagePull", 60);
    let nodes = "kubectl get pods -l app=armed -o jsonpath='{.items[*].spec.nodeName}'";
    let target_node = if cluster.run(1, nodes) == "node2" { "node3" } else { "node2" };
    let label =
        format!("kubectl get node {target_node} -o jsonpath='{{.metadata.labels.kubernetes\\.io/arch}}'");
    let architecture = cluster.run(1, &label);
    cluster.wait_until("the pod is on the other node", |cluster| {
        // The agent restores this label periodically, so it is set again.
        cluster.run(1, &format!("kubectl label node {target_node} kubernetes.io/arch=arm --overwrite"));
        (cluster.run(1, nodes) == target_node).then_some(())
    });
    cluster
        .run(1, &format!("kubectl label node {target_node} kubernetes.io/arch={architecture} --overwrite"));
    cluster.wait_for_output(
        1,
        "kubectl get events --field-selector reason=ImagePlatformMismatch",
        "bramble/arm-placement",
        20,
    );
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
    cluster.wait_for_deployment("spread", 3);
    cluster.run(1, "kubectl wait --for=condition=Ready pod/near --timeout=60s");
    let get_node_names =
        |pods: &str| cluster.run(1, &format!("kubectl get {pods} -o jsonpath='{{..spec.nodeName}}'"));
    assert_eq!(get_node_names("pods -l app=spread"), "node1 node1 node1");
    assert_eq!(get_node_names("pod near"), "node1");
}
