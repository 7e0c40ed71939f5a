//! Volumes of the CSI driver in `tests/plugins`. The test takes the parts of the attacher and of the resizer.

use std::fs;

use api_client::pod::pod_phase;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::{CSINode, VolumeAttachment};
use serde_json::{Value, json};
use tempfile::TempDir;
use tests::TestCluster;
use tests::pods::{apply_manifest, plugin_manifest, pod_manifest, wait_for_container_exit};

const DRIVER: &str = "test.bramble.io";
const DRIVER_OBJECTS: &str = "
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: test.bramble.io}
spec: {podInfoOnMount: true, volumeLifecycleModes: [Persistent, Ephemeral], tokenRequests: [{audience: nas}]}
---
{apiVersion: v1, kind: Secret, metadata: {name: nas, namespace: kube-system}, stringData: {password: sesame}}
---
{apiVersion: v1, kind: Secret, metadata: {name: inline}, stringData: {password: own}}
---
{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: test}, provisioner: test.bramble.io, allowVolumeExpansion: true}
";

struct CsiCluster {
    cluster: TestCluster,
    /// All nodes share /dev.
    nas: TempDir,
}

impl CsiCluster {
    fn start(name: &str) -> Self {
        let cluster = TestCluster::start(name, "--nodes 2");
        apply_manifest(&cluster, DRIVER_OBJECTS);
        Self { cluster, nas: tempfile::tempdir_in("/dev/shm").expect("a directory") }
    }

    fn start_driver(&self) {
        apply_manifest(&self.cluster, &plugin_manifest("csi_driver.py", &self.nas.path().to_string_lossy()));
    }

    /// Creates a volume and its claim. Both have this name, which is also the volume's handle.
    fn create_volume(&self, name: &str, mode: &str) {
        let secret = json!({"name": "nas", "namespace": "kube-system"});
        let source = json!({"driver": DRIVER, "volumeHandle": name, "fsType": "ext4", "nodeStageSecretRef": secret,
            "nodeExpandSecretRef": secret, "volumeAttributes": {"server": "nas"}});
        let objects = json!({"apiVersion": "v1", "kind": "List", "items": [
            {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": {"csi": source,
                "capacity": {"storage": "1Mi"}, "accessModes": ["ReadWriteOnce"], "storageClassName": "test",
                "volumeMode": mode, "mountOptions": ["noatime"]}},
            {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": {"volumeName": name,
                "resources": {"requests": {"storage": "1Mi"}}, "accessModes": ["ReadWriteOnce"],
                "storageClassName": "test", "volumeMode": mode}}]});
        apply_manifest(&self.cluster, &objects.to_string());
    }

    /// Creates a pod that is not root, and appends its name to the file `log` of its volume at each start.
    fn create_pod(&self, name: &str, node: &str, mut volume: Value) {
        volume["name"] = json!("data");
        let container = json!({"name": "main", "image": "busybox", "volumeMounts": [{"name": "data", "mountPath": "/data"}],
            "command": ["sh", "-c", format!("echo {name} >>/data/log; exec sleep 10000")]});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
            "nodeSelector": {"kubernetes.io/hostname": node}, "terminationGracePeriodSeconds": 1,
            "securityContext": {"runAsUser": 1000, "fsGroup": 2000}, "containers": [container], "volumes": [volume]}});
        apply_manifest(&self.cluster, &pod.to_string());
    }

    /// Waits until the only attachment of a volume is for this node, and returns the attachment's name.
    fn wait_for_attachment(&self, volume: &str, node: &str) -> String {
        let is_of_volume = |attachment: &&VolumeAttachment| {
            attachment.spec.source.persistent_volume_name.as_deref() == Some(volume)
        };
        let condition = format!("{volume} has an attachment for {node}");
        let all = self.cluster.api::<VolumeAttachment>().wait_for_list(&condition, |all| {
            let attachments: Vec<_> = all.iter().filter(is_of_volume).collect();
            assert!(attachments.len() <= 1, "{attachments:?}");
            attachments.first().is_some_and(|attachment| attachment.spec.node_name == node)
        });
        all.iter().find(is_of_volume).and_then(|attachment| attachment.metadata.name.clone()).expect("a name")
    }

    fn attach(&self, volume: &str, node: &str) {
        let name = self.wait_for_attachment(volume, node);
        self.patch_status(
            &format!("volumeattachment {name}"),
            &json!({"attached": true, "attachmentMetadata": {"lun": "7"}}),
        );
    }

    /// A pod's volume can fail for several causes in a row.
    fn wait_for_failure(&self, pod: &str, reason: &str, cause: &str) {
        self.cluster.wait_for_event_message(pod, reason, |message| message.contains(cause));
    }

    /// Waits until a pod of `create_pod` has written its name to a new volume.
    fn wait_for_own_log(&self, pod: &str) {
        self.cluster.wait_for_ready_pod(pod);
        self.cluster.wait_for_stdout(1, &format!("kubectl exec {pod} -- cat /data/log"), pod);
    }

    fn patch_status(&self, object: &str, status: &Value) {
        let patch = json!({"status": status});
        self.cluster
            .run(1, &format!("kubectl patch {object} --subresource=status --type=merge -p '{patch}'"));
    }

    fn calls(&self, node: &str, volume: &str) -> Vec<Value> {
        let log = fs::read_to_string(self.nas.path().join(format!("{node}.calls"))).unwrap_or_default();
        let calls = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        calls.filter(|call| text_of(&call["volume_id"]).starts_with(volume)).collect()
    }

    /// Waits until a driver has had these calls for a volume, such as `Stage Publish`.
    fn wait_for_calls(&self, node: &str, volume: &str, expected: &str) -> Vec<Value> {
        self.cluster.wait_until(&format!("the calls for {volume} are: {expected}"), |_| {
            let calls = self.calls(node, volume);
            let methods =
                calls.iter().map(|call| text_of(&call["method"]).replace("Node", "").replace("Volume", ""));
            let methods = methods.collect::<Vec<_>>().join(" ");
            assert!(expected.starts_with(&methods), "the calls for {volume} are: {methods}");
            (methods == expected).then_some(calls)
        })
    }

    fn wait_for_log(&self, volume: &str, expected: &str) {
        let path = self.nas.path().join(volume).join("log");
        self.cluster.wait_until(&format!("the log of {volume} is {expected:?}"), |_| {
            (fs::read_to_string(&path).ok()? == expected).then_some(())
        });
    }

    /// Creates or removes one of the files with which the driver fails.
    fn set_fault(&self, name: &str, is_present: bool) {
        let path = self.nas.path().join(name);
        if is_present { fs::write(path, "") } else { fs::remove_file(path) }.expect("the file changes");
    }

    fn check_nothing_is_left(&self) {
        let list = "find /var/lib/kubelet/pods /var/lib/kubelet/plugins -name vol_data.json -o -name '*mount' -o -name 'kubernetes.io~csi'";
        for node in [1, 2] {
            self.cluster.wait_for_stdout(node, list, "");
        }
        self.cluster.api::<VolumeAttachment>().wait_for_list("none is left", <[_]>::is_empty);
        self.cluster.api::<Node>().wait_for_list("none has a volume", |nodes| {
            nodes
                .iter()
                .filter_map(|node| node.status.as_ref())
                .all(|status| status.volumes_in_use.is_none() && status.volumes_attached.is_none())
        });
    }
}

fn text_of(value: &Value) -> &str {
    value.as_str().expect("a string")
}

fn claim(name: &str) -> Value {
    json!({"persistentVolumeClaim": {"claimName": name}})
}

#[test]
fn driver_mounts_expands_and_measures_volumes() {
    let csi = &CsiCluster::start("csi");
    csi.create_volume("db", "Filesystem");
    csi.create_pod("first", "node2", claim("db"));
    csi.wait_for_failure("first", "FailedMount", "not found in the list of registered CSI drivers");
    csi.start_driver();
    csi.cluster.api::<CSINode>().wait_for("node2", "has the driver", |node| {
        node.spec.drivers.iter().any(|driver| driver.node_id == "id-node2")
    });
    let labels = csi.cluster.api::<Node>().get("node2").metadata.labels.expect("labels");
    assert_eq!(labels["test.bramble.io/rack"], "node2");
    csi.wait_for_attachment("db", "node2");
    assert!(csi.calls("node2", "db").is_empty(), "the volume is not attached");
    csi.attach("db", "node2");
    csi.wait_for_log("db", "first\n");
    check_requests(csi);
    csi.create_pod("second", "node2", claim("db"));
    csi.wait_for_log("db", "first\nsecond\n");
    csi.cluster.run_node_actions(2, "--restart-agent");
    let metric = r#"kubelet_volume_stats_used_bytes{namespace="default",persistentvolumeclaim="db"} 13"#;
    csi.cluster.wait_until_ok("the kubelet has measured the volume", |cluster| {
        let metrics = cluster.get_from_api(1, "/api/v1/nodes/node2/proxy/metrics")?;
        let samples: Vec<_> =
            metrics.lines().filter(|line| line.starts_with("kubelet_volume_stats_used")).collect();
        (samples == [metric])
            .then_some(())
            .ok_or_else(|| format!("the samples of used bytes are {samples:?}"))
    });
    csi.cluster.run(1, "kubectl delete pod second");
    let expansions = vec!["Expand"; check_expansion(csi)].join(" ");
    check_block_volume(csi);
    check_inline_volumes(csi);
    csi.cluster.run(1, "kubectl delete pods first block inline refused clash");
    csi.wait_for_calls(
        "node2",
        "db",
        &format!("Stage Publish Publish Unpublish {expansions} Unpublish Unstage"),
    );
    csi.wait_for_calls("node2", "raw", "Stage Publish Unpublish Unstage");
    csi.check_nothing_is_left();
    csi.wait_for_log("db", "first\nsecond\n");

    // Only a worker's permissions depend on its pods. The claim has no name in the pod's spec.
    let template =
        json!({"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}});
    csi.create_pod("generic", "node2", json!({"ephemeral": {"volumeClaimTemplate": template}}));
    csi.wait_for_own_log("generic");
}

fn check_requests(csi: &CsiCluster) {
    let [stage, publish] = &csi.wait_for_calls("node2", "db", "Stage Publish")[..] else { unreachable!() };
    let uid = csi.cluster.api::<Pod>().get("first").metadata.uid.expect("a UID");
    assert_eq!(
        (&stage["secrets"], &stage["publish_context"]),
        (&json!({"password": "sesame"}), &json!({"lun": "7"}))
    );
    let capability =
        json!({"mount": {"fs_type": "ext4", "mount_flags": ["noatime"]}, "access_mode": {"mode": 1}});
    assert_eq!((&stage["volume_capability"], &publish["volume_capability"]), (&capability, &capability));
    assert_eq!(publish["staging_target_path"], stage["staging_target_path"]);
    assert_eq!(
        publish["target_path"],
        format!("/var/lib/kubelet/pods/{uid}/volumes/kubernetes.io~csi/db/mount")
    );
    let context = &publish["volume_context"];
    assert_eq!((&context["server"], &context["csi.storage.k8s.io/pod.uid"]), (&json!("nas"), &json!(uid)));
    let tokens: Value =
        serde_json::from_str(text_of(&context["csi.storage.k8s.io/serviceAccount.tokens"])).expect("JSON");
    assert!(
        tokens["nas"]["token"].is_string() && tokens["nas"]["expirationTimestamp"].is_string(),
        "{tokens}"
    );
    let may_read_secret = |node: &str| {
        let user = format!("--as system:node:{node} --as-group system:nodes");
        csi.cluster.try_run(1, &format!("kubectl get secret nas -n kube-system {user}")).code == 0
    };
    assert!(may_read_secret("node2") && !may_read_secret("node1"));
}

/// Returns the number of calls to the driver.
fn check_expansion(csi: &CsiCluster) -> usize {
    csi.set_fault("db.full", true);
    csi.cluster
        .run(1, r#"kubectl patch pvc db -p '{"spec": {"resources": {"requests": {"storage": "2Mi"}}}}'"#);
    csi.cluster.run(1, r#"kubectl patch pv db -p '{"spec": {"capacity": {"storage": "2Mi"}}}'"#);
    let conditions = json!([{"type": "FileSystemResizePending", "status": "True"}]);
    csi.patch_status(
        "pvc db",
        &json!({"conditions": conditions, "allocatedResourceStatuses": {"storage": "NodeResizePending"}}),
    );
    // A failed expansion is not repeated at once, unless the size changes.
    let claims = csi.cluster.api::<PersistentVolumeClaim>();
    claims.wait_for("db", "shows the driver's error", |claim| {
        let mut conditions = claim.status.iter().flat_map(|status| status.conditions.iter().flatten());
        conditions.any(|condition| {
            condition.type_ == "NodeResizeError"
                && condition.message.as_ref().is_some_and(|message| message.contains("the pool is full"))
        })
    });
    csi.set_fault("db.full", false);
    csi.cluster.run(1, r#"kubectl patch pv db -p '{"spec": {"capacity": {"storage": "3Mi"}}}'"#);
    csi.cluster.run(1, "kubectl annotate pvc db resized=again");
    claims.wait_for("db", "is expanded", |claim| {
        let status = claim.status.clone().unwrap_or_default();
        status.capacity.is_some_and(|capacity| capacity["storage"].0 == "3Mi")
            && status.conditions.is_none()
            && status.allocated_resource_statuses.is_none()
    });
    let mut calls = csi.calls("node2", "db");
    calls.retain(|call| call["method"] == "NodeExpandVolume");
    // The node repeats the second call if the annotation conflicts with its update of the claim's status.
    assert!(matches!(calls.len(), 2 | 3), "{calls:?}");
    for call in &calls[1..] {
        assert_eq!(
            (&call["capacity_range"]["required_bytes"], &call["secrets"]["password"]),
            (&json!("3145728"), &json!("sesame"))
        );
    }
    calls.len()
}

fn check_block_volume(csi: &CsiCluster) {
    let image = csi.nas.path().join("raw.img");
    fs::write(&image, vec![0; 1 << 20]).expect("a new file");
    csi.create_volume("raw", "Block");
    let container = json!({"name": "main", "image": "busybox", "volumeDevices": [{"name": "raw", "devicePath": "/dev/xvda"}],
        "command": ["sh", "-c", "echo written | dd of=/dev/xvda conv=fsync"], "securityContext": {"runAsUser": 1000}});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "block"}, "spec": {"nodeName": "node2",
        "restartPolicy": "Never", "containers": [container], "volumes": [{"name": "raw", "persistentVolumeClaim": {"claimName": "raw"}}]}});
    apply_manifest(&csi.cluster, &pod.to_string());
    csi.attach("raw", "node2");
    assert_eq!(wait_for_container_exit(&csi.cluster, "block"), "Completed 0");
    assert!(fs::read(image).expect("the image").starts_with(b"written"));
}

fn check_inline_volumes(csi: &CsiCluster) {
    csi.create_pod(
        "inline",
        "node2",
        json!({"csi": {"driver": DRIVER, "fsType": "ext4", "nodePublishSecretRef": {"name": "inline"}}}),
    );
    csi.wait_for_own_log("inline");
    let publish = &csi.wait_for_calls("node2", "csi-", "Publish")[0];
    assert_eq!(
        (&publish["secrets"]["password"], &publish["volume_context"]["csi.storage.k8s.io/ephemeral"]),
        (&json!("own"), &json!("true"))
    );
    csi.create_pod(
        "refused",
        "node2",
        json!({"csi": {"driver": DRIVER, "volumeAttributes": {"error": "no such share"}}}),
    );
    csi.wait_for_failure("refused", "FailedMount", "no such share");
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "clash"}, "spec": {"nodeName": "node2",
        "containers": [{"name": "main", "image": "busybox",
            "volumeMounts": [{"name": "db", "mountPath": "/db"}, {"name": "data", "mountPath": "/data"}]}],
        "volumes": [{"name": "db", "csi": {"driver": DRIVER}},
            {"name": "data", "persistentVolumeClaim": {"claimName": "db"}}]}});
    apply_manifest(&csi.cluster, &pod.to_string());
    csi.wait_for_failure("clash", "FailedMount", "rename the inline volume");
}

#[test]
fn volumes_survive_power_cuts_and_are_never_attached_twice() {
    let csi = &CsiCluster::start("csi-power");
    csi.start_driver();
    csi.set_fault("slow.hang", true);
    for name in ["slow", "db"] {
        csi.create_volume(name, "Filesystem");
        csi.create_pod(name, "node2", claim(name));
        csi.attach(name, "node2");
        csi.wait_for_calls("node2", name, "Stage Publish");
    }
    csi.wait_for_log("db", "db\n");

    // The power fails while the driver mounts one volume, and the pod of that volume is deleted in the meantime.
    csi.cluster.run_node_actions(2, "--kill");
    csi.set_fault("slow.hang", false);
    csi.cluster.run(1, "kubectl delete pod slow --force");
    csi.cluster.run_node_actions(2, "--start");
    csi.wait_for_log("db", "db\ndb\n");
    csi.wait_for_calls("node2", "db", "Stage Publish Stage Publish");
    csi.wait_for_calls("node2", "slow", "Stage Publish Unpublish Unstage");

    // The node is cut off, and its pod can still write.
    csi.cluster.run_node_actions(2, "--cut");
    csi.cluster.run(1, "kubectl delete pod db --force");
    csi.create_pod("successor", "node1", claim("db"));
    csi.wait_for_failure(
        "successor",
        "FailedAttachVolume",
        "kubectl taint node node2 node.kubernetes.io/out-of-service:NoExecute",
    );
    csi.wait_for_attachment("db", "node2");
    csi.cluster.run_node_actions(2, "--mend");
    csi.attach("db", "node1");
    assert_eq!(csi.calls("node2", "db").last().unwrap()["method"], "NodeUnstageVolume");
    csi.wait_for_log("db", "db\ndb\nsuccessor\n");
    csi.cluster.run(1, "kubectl delete pod successor");
    csi.check_nothing_is_left();
}

#[test]
#[ignore = "slow: hack/test --release"]
fn volumes_are_unmounted_before_their_driver_or_their_claim_goes() {
    let csi = &CsiCluster::start("csi-unmount");
    // Other pods run while the directory for drivers cannot be created.
    csi.cluster.run(1, "cd /var/lib/kubelet && rmdir plugins_registry && touch plugins_registry");
    csi.cluster.run_node_actions(1, "--restart-agent");
    csi.cluster.wait_for_healthy_agent(1);
    apply_manifest(&csi.cluster, &pod_manifest("plain", "true", ""));
    assert_eq!(wait_for_container_exit(&csi.cluster, "plain"), "Completed 0");
    csi.cluster.run(1, "rm /var/lib/kubelet/plugins_registry");
    csi.cluster.wait_for_success(1, "test -d /var/lib/kubelet/plugins_registry");
    csi.start_driver();
    csi.create_volume("db", "Filesystem");
    csi.create_pod("db", "node2", claim("db"));
    csi.attach("db", "node2");
    csi.wait_for_log("db", "db\n");

    // The agent stops the pods for a move to a data disk in the same way as for a reboot.
    csi.cluster.try_run(
        2,
        r#"curl --unix-socket /run/bramble/agent.sock --json '"/var/lib/bramble"' http://agent/release-data"#,
    );
    csi.wait_for_calls("node2", "db", "Stage Publish Unpublish Unstage Stage Publish");
    csi.wait_for_log("db", "db\ndb\n");

    csi.set_fault("node2.busy", true);
    csi.cluster.run(1, "kubectl delete --wait=false pod/db pvc/db");
    csi.wait_for_failure("db", "FailedKillPod", "the target is busy");
    csi.cluster.wait_for_container("db", "has terminated", |container| {
        container.state.as_ref().is_some_and(|state| state.terminated.is_some())
    });
    assert_eq!(pod_phase(&csi.cluster.api().get("db")), "Running");
    let claim_status = csi.cluster.api::<PersistentVolumeClaim>().get("db").status;
    assert_eq!(claim_status.and_then(|status| status.phase).as_deref(), Some("Bound"));
    csi.set_fault("db.gone", true);
    csi.set_fault("node2.busy", false);
    csi.cluster.api::<PersistentVolume>().wait_for("db", "is released", |volume| {
        volume.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Released")
    });
    csi.check_nothing_is_left();
    check_nodes_leave(csi);
}

fn check_nodes_leave(csi: &CsiCluster) {
    let container = json!({"name": "main", "image": "busybox", "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        "command": ["sh", "-c", "trap 'sleep 2; exit' TERM; echo kept >/data/log; sleep 10000 & wait"]});
    let template = json!({"metadata": {"labels": {"app": "user"}}, "spec": {"terminationGracePeriodSeconds": 3,
        "containers": [container], "volumes": [{"name": "data", "csi": {"driver": DRIVER}}]}});
    let daemon_set = json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "user"},
        "spec": {"selector": {"matchLabels": {"app": "user"}}, "template": template}});
    apply_manifest(&csi.cluster, &daemon_set.to_string());
    let volume = csi.wait_for_calls("node1", "csi-", "Publish")[0]["volume_id"].clone();
    csi.wait_for_log(text_of(&volume), "kept\n");
    csi.cluster.wait_for_ready_pods("app=user", 2);
    csi.cluster.run(2, "kube-config disable-node --yes");
    csi.wait_for_calls("node2", "csi-", "Publish Unpublish");

    csi.set_fault("node1.busy", true);
    let error = csi.cluster.expect_failure(1, "kube-config disable-node --yes");
    assert!(error.contains("these CSI volumes are still mounted: data"), "{error}");
    csi.cluster.run(1, "kube-config disable-node --yes --force");
    assert_eq!(
        csi.cluster.run(1, "find /var/lib/kubelet -name pods -o -name kubelet.sock; grep /var/lib/kubelet/ /proc/mounts || true"),
        ""
    );
    csi.wait_for_log(text_of(&volume), "kept\n");
}
