//! Persistent volume claims: the volume is created on the first node of the pod, can be resized, and is
//! deleted with the claim.

use tests::TestCluster;

const DATABASE_STATEFUL_SET: &str = r#"
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      securityContext: {runAsUser: 1000, fsGroup: 2000}
      containers:
      - {name: c, image: busybox, command: [sleep, "1000000"], volumeMounts: [{name: data, mountPath: /data}]}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
"#;

#[test]
fn claims_are_provisioned_resized_and_reclaimed() {
    let cluster =
        TestCluster::shared("storage", "kubectl delete pv disk-1 disk-2; kubectl delete storageclass disks");
    cluster.write_file("db.yaml", DATABASE_STATEFUL_SET);
    let output = cluster.try_run(1, "kubectl apply -f db.yaml");
    assert!(output.code == 0 && output.stderr.is_empty(), "{output:?}");
    let wait_until_ready = "kubectl rollout status statefulset/db --timeout=90s";
    cluster.run(1, wait_until_ready);
    cluster.wait_for_output(1, "kubectl get pvc data-db-0", "Bound", 10);
    cluster.run(1, "kubectl exec db-0 -- sh -c 'echo precious > /data/file'");
    let node_of_pod = "kubectl get pod db-0 -o jsonpath='{.spec.nodeName}'";
    let node = cluster.run(1, node_of_pod);
    // The pod has to return to the node with its volume, although the scheduler would otherwise prefer a
    // different node.
    cluster.run(1, &format!("kubectl delete pod db-0 && {wait_until_ready}"));
    // The status of the StatefulSet may still have counted the deleted pod.
    let content = cluster.wait_for_output(1, "kubectl exec db-0 -- cat /data/file", "precious", 90);
    assert_eq!(content, "precious\n");
    assert_eq!(cluster.run(1, node_of_pod), node);
    let number: usize = node.trim_start_matches("node").parse().expect("nodeN");
    let volume = cluster.run(1, "kubectl get pvc data-db-0 -o jsonpath={.spec.volumeName}");
    let count_volume_directories = format!("ls /var/lib/bramble/volumes | grep -c {volume}");
    assert_eq!(cluster.run(number, &count_volume_directories), "1\n");
    // A volume can grow, but not beyond the size of the disk.
    let size_patch =
        |size: &str| format!(r#"-p '{{"spec":{{"resources":{{"requests":{{"storage":"{size}"}}}}}}}}'"#);
    cluster.run(1, &format!("kubectl patch pvc data-db-0 {}", size_patch("2Gi")));
    cluster.wait_for_output(1, "kubectl get pvc data-db-0 -o jsonpath={.status.capacity.storage}", "2Gi", 20);
    cluster.run(1, &format!("kubectl patch pvc data-db-0 {}", size_patch("900Ti")));
    cluster.wait_for_output(1, "kubectl describe pvc data-db-0", "VolumeResizeFailed", 20);
    check_local_volumes(&cluster);
    // A claim that a pod uses is deleted after that pod, and its volume with it.
    cluster
        .run(1, "kubectl delete pvc data-db-0 --wait=false && kubectl get pvc data-db-0 | grep Terminating");
    assert_eq!(cluster.run(1, "kubectl exec db-0 -- cat /data/file"), "precious\n");
    cluster.run(1, "kubectl delete statefulset db --cascade=foreground --timeout=60s");
    cluster.wait_for_output(1, "kubectl get pvc 2>&1", "No resources found", 60);
    cluster.wait_for_output(1, &format!("kubectl get pv {volume} 2>&1"), "NotFound", 60);
    assert_eq!(cluster.try_run(number, &count_volume_directories).stdout, "0\n");
}

const LOCAL_VOLUMES: &str = r#"
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: disks}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: disk-1}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce]
  storageClassName: disks
  local: {path: /root}
  nodeAffinity:
    required:
      nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [node1]}]}]
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: disk-2}
spec:
  capacity: {storage: 2Gi}
  accessModes: [ReadWriteOnce]
  storageClassName: disks
  local: {path: /root}
  nodeAffinity:
    required:
      nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [node2]}]}]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: disk}
spec: {accessModes: [ReadWriteOnce], storageClassName: disks, resources: {requests: {storage: 1Gi}}}
"#;

const LOCAL_VOLUME_POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: disk-user}
spec:
  nodeSelector: {kubernetes.io/hostname: node2}
  terminationGracePeriodSeconds: 1
  containers:
  - {name: c, image: busybox, command: [sleep, "1000000"], volumeMounts: [{name: v, mountPath: /data}]}
  volumes: [{name: v, persistentVolumeClaim: {claimName: disk}}]
"#;

/// Volumes that an administrator has created. The claim gets the volume on the node where its pod can run,
/// although the other volume is the better match by size.
fn check_local_volumes(cluster: &TestCluster) {
    cluster.write_file("disks.yaml", LOCAL_VOLUMES);
    cluster.run(1, "kubectl apply -f disks.yaml");
    cluster.wait_for_output(1, "kubectl describe pvc disk", "WaitForFirstConsumer", 20);
    cluster.write_file("user.yaml", LOCAL_VOLUME_POD);
    cluster.run(
        1,
        "kubectl apply -f user.yaml && kubectl wait pod disk-user --for=condition=Ready --timeout=60s",
    );
    assert_eq!(cluster.run(1, "kubectl get pvc disk -o jsonpath={.spec.volumeName}"), "disk-2");
    let patch = r#"kubectl patch pvc disk -p '{"spec":{"resources":{"requests":{"storage":"2Gi"}}}}'"#;
    assert!(cluster.expect_failure(1, patch).contains("only dynamically provisioned pvc can be resized"));
    cluster.run(
        1,
        "kubectl delete pod disk-user --now && kubectl delete pvc disk && kubectl delete pv disk-1 disk-2",
    );
}
