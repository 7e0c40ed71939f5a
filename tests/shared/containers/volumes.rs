//! Volumes without a controller: ConfigMaps, Secrets, images and `emptyDir`, and the owner of a volume's files.

use tests::TestCluster;
use tests::pods::apply_manifest;

const PROJECTED_VOLUMES: &str = r#"
apiVersion: v1
kind: ConfigMap
metadata: {name: changed}
data: {one: first, gone: here}
---
apiVersion: v1
kind: Secret
metadata: {name: removed}
stringData: {key: secret}
---
apiVersion: v1
kind: Pod
metadata: {name: reader, labels: {mood: calm}}
spec:
  terminationGracePeriodSeconds: 0
  volumes:
  - {name: changed, configMap: {name: changed, defaultMode: 0400}}
  - name: all
    projected:
      sources:
      - secret: {name: removed, optional: true}
      - configMap: {name: later, optional: true}
      - downwardAPI: {items: [{path: labels, fieldRef: {fieldPath: metadata.labels}}]}
  containers:
  - name: main
    image: bramble/curl
    command: [sh, -c, "echo container is alive; exec sleep 1000000"]
    volumeMounts:
    - {name: changed, mountPath: /changed}
    - {name: all, mountPath: /all}
    - {name: changed, mountPath: /one, subPath: one}
"#;

const IMAGE_VOLUMES: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: reader}
spec:
  terminationGracePeriodSeconds: 0
  volumes: [{name: image, image: {reference: hypriot/rpi-nano-httpd, pullPolicy: Always}}]
  containers:
  - name: main
    image: busybox
    command: [sleep, "1000000"]
    volumeMounts:
    - {name: image, mountPath: /image}
    - {name: image, mountPath: /page, subPath: www/index.html}
---
apiVersion: v1
kind: Pod
metadata: {name: waiting}
spec:
  terminationGracePeriodSeconds: 0
  volumes: [{name: image, image: {reference: "bramble/no-such:1"}}]
  containers:
  - {name: main, image: busybox, volumeMounts: [{name: image, mountPath: /image}]}
"#;

const SHARED_DIRECTORY_POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: pair}
spec:
  terminationGracePeriodSeconds: 1
  volumes: [{name: shared, emptyDir: {}}]
  containers:
  - name: writer
    image: bramble/curl
    command: [sh, -c, "echo from the writer > /out/note; exec sleep 1000000"]
    volumeMounts: [{name: shared, mountPath: /out}]
  - name: reader
    image: bramble/curl
    command: [sh, -c, "until [ -s /in/note ]; do sleep 0.1; done; cat /in/note; exec sleep 1000000"]
    volumeMounts: [{name: shared, mountPath: /in, readOnly: true}]
"#;

/// Like a database, this pod creates a directory that only its own user can read.
const DATABASE_POD: &str = r#"
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: pgdata}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: database}
spec:
  terminationGracePeriodSeconds: 1
  securityContext: {runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000, fsGroupChangePolicy: OnRootMismatch}
  containers:
  - name: c
    image: busybox
    command: [sh, -c, "stat -c %a /data/pg /data/pg/key; test -d /data/pg || { mkdir -m 700 /data/pg; (umask 077; echo k > /data/pg/key); }; echo ready; exec sleep 100000"]
    volumeMounts: [{name: d, mountPath: /data}]
  volumes: [{name: d, persistentVolumeClaim: {claimName: pgdata}}]
"#;

#[track_caller]
fn assert_read_only(cluster: &TestCluster, exec_target: &str, path: &str) {
    let error = cluster.expect_failure(1, &format!("kubectl exec {exec_target} -- sh -c 'echo x > {path}'"));
    assert!(error.to_lowercase().contains("read-only"), "{error}");
}

#[test]
fn volumes_follow_config_maps_secrets_and_labels() {
    let cluster = &TestCluster::shared("projected-volumes", "");
    apply_manifest(cluster, PROJECTED_VOLUMES);
    cluster.wait_for_ready_pod("reader");
    assert_eq!(cluster.run(1, "kubectl exec reader -- cat /changed/one /one /all/key"), "firstfirstsecret");
    assert_read_only(cluster, "reader", "/changed/one");

    cluster.run(
        1,
        r#"kubectl patch configmap changed --type merge -p '{"data": {"one": "second", "gone": null}}'"#,
    );
    cluster
        .run(1, "kubectl create configmap later --from-literal=new=found && kubectl delete secret removed");
    cluster.run(1, "kubectl label pod reader mood=merry --overwrite");
    let read_files = "kubectl exec reader -- sh -c 'grep . /changed/* /all/*'";
    cluster.wait_for_stdout(1, read_files, "/changed/one:second\n/all/labels:mood=\"merry\"\n/all/new:found");
}

#[test]
fn image_volume_has_the_whole_image_or_a_sub_path() {
    let cluster = &TestCluster::shared("image-volumes", "");
    apply_manifest(cluster, IMAGE_VOLUMES);
    cluster.wait_for_ready_pod("reader");
    for (path, text) in [
        ("/image/www/index.html", "Hello from a container"),
        ("/page", "Hello from a container"),
        ("/image/etc/passwd", "www-data"),
    ] {
        let content = cluster.run(1, &format!("kubectl exec reader -- cat {path}"));
        assert!(content.contains(text), "{path}: {content}");
    }
    assert_read_only(cluster, "reader", "/image/new");
    cluster.wait_for_waiting_reason("waiting", "ImagePullBackOff");
    cluster
        .wait_for_event_message("waiting", "Pulling", |text| text == "Pulling image \"bramble/no-such:1\"");
}

#[test]
fn containers_share_an_empty_dir() {
    let cluster = &TestCluster::shared("empty-dir", "");
    apply_manifest(cluster, SHARED_DIRECTORY_POD);
    cluster.wait_for_ready_pod("pair");
    cluster.wait_for_log_line("pair/reader", "from the writer");
    assert_read_only(cluster, "pair -c reader", "/in/note");
}

/// With `fsGroupChangePolicy: OnRootMismatch`, the kubelet leaves a volume alone whose root has the right group.
#[test]
fn files_keep_their_modes_when_the_pod_is_created_again() {
    let cluster = &TestCluster::shared("fs-group", "");
    apply_manifest(cluster, DATABASE_POD);
    cluster.wait_for_log_line("database", "ready");
    cluster.run(1, "kubectl delete pod database");
    apply_manifest(cluster, DATABASE_POD);
    // Until the kubelet knows the new pod, it can return the log of the deleted one.
    cluster.wait_for_ready_pod("database");
    assert_eq!(cluster.wait_for_log_line("database", "ready"), "700\n600\nready\n");
}
