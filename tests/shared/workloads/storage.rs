//! Persistent volume claims: the volume is created on the first node of the pod, can be resized, and is
//! deleted with the claim.

use api_client::pod::assigned_node;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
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

fn volume_of_claim(cluster: &TestCluster, claim: &str) -> String {
    let claim = cluster.api::<PersistentVolumeClaim>().wait_for(claim, "is bound", |claim| {
        claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound")
    });
    claim.spec.and_then(|spec| spec.volume_name).expect("a bound claim has a volume")
}

#[test]
fn claims_are_provisioned_resized_and_reclaimed() {
    let cluster = TestCluster::shared("storage", "");
    cluster.write_file("db.yaml", DATABASE_STATEFUL_SET);
    let output = cluster.try_run(1, "kubectl apply -f db.yaml");
    assert!(output.code == 0 && output.stderr.is_empty(), "{output:?}");
    let first_pod = cluster.wait_for_ready_pod("db-0");
    let node = assigned_node(&first_pod).expect("a running pod has a node");
    let volume = volume_of_claim(&cluster, "data-db-0");
    cluster.run(1, "kubectl exec db-0 -- sh -c 'echo precious > /data/file'");
    // The pod has to return to the node with its volume, although the scheduler would otherwise prefer a
    // different node.
    cluster.run(1, "kubectl delete pod db-0");
    assert_eq!(assigned_node(&cluster.wait_for_ready_pod("db-0")), Some(node));
    assert_eq!(cluster.run(1, "kubectl exec db-0 -- cat /data/file"), "precious\n");
    let number: usize = node.trim_start_matches("node").parse().expect("nodeN");
    let count_volume_directories = format!("ls /var/lib/bramble/volumes | grep -c {volume}");
    assert_eq!(cluster.run(number, &count_volume_directories), "1\n");
    // A volume can grow, but not beyond the size of the disk.
    let size_patch =
        |size: &str| format!(r#"-p '{{"spec":{{"resources":{{"requests":{{"storage":"{size}"}}}}}}}}'"#);
    cluster.run(1, &format!("kubectl patch pvc data-db-0 {}", size_patch("2Gi")));
    let claims = cluster.api::<PersistentVolumeClaim>();
    claims.wait_for("data-db-0", "has grown", |claim| {
        let capacity = claim.status.as_ref().and_then(|status| status.capacity.as_ref()?.get("storage"));
        capacity.is_some_and(|size| size.0 == "2Gi")
    });
    cluster.run(1, &format!("kubectl patch pvc data-db-0 {}", size_patch("900Ti")));
    cluster.wait_for_event("data-db-0", "VolumeResizeFailed");
    // A claim that a pod uses is deleted after that pod, and its volume with it.
    cluster
        .run(1, "kubectl delete pvc data-db-0 --wait=false && kubectl get pvc data-db-0 | grep Terminating");
    assert_eq!(cluster.run(1, "kubectl exec db-0 -- cat /data/file"), "precious\n");
    cluster.run(1, "kubectl delete statefulset db --cascade=foreground --timeout=180s");
    claims.wait_for_deletion("data-db-0");
    cluster.api::<PersistentVolume>().wait_for_deletion(&volume);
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
#[test]
fn claim_gets_the_local_volume_on_the_node_of_its_pod() {
    let cleanup_script = "kubectl delete pv disk-1 disk-2 --wait=false; kubectl delete storageclass disks";
    let cluster = &TestCluster::shared("local-volumes", cleanup_script);
    cluster.write_file("disks.yaml", LOCAL_VOLUMES);
    cluster.run(1, "kubectl apply -f disks.yaml");
    cluster.wait_for_event("disk", "WaitForFirstConsumer");
    cluster.write_file("user.yaml", LOCAL_VOLUME_POD);
    cluster.run(1, "kubectl apply -f user.yaml");
    cluster.wait_for_ready_pod("disk-user");
    assert_eq!(volume_of_claim(cluster, "disk"), "disk-2");
    let patch = r#"kubectl patch pvc disk -p '{"spec":{"resources":{"requests":{"storage":"2Gi"}}}}'"#;
    assert!(cluster.expect_failure(1, patch).contains("only dynamically provisioned pvc can be resized"));
    cluster.run(
        1,
        "kubectl delete pod disk-user --now && kubectl delete pvc disk && kubectl delete pv disk-1 disk-2",
    );
}
