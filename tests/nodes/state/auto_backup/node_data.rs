//! The data outside of provisioned volumes: the files, labels and images of nodes, and their directories.

use serde_json::{Value, json};
use tests::pods::apply_manifest;
use tests::{TestCluster, repository_root};

use super::start_new_card;
use crate::lan_server::{LanServer, lan_address};

const RESTORE: &str = "kube-config auto-backup restore key.txt";
/// Adds a layer to BusyBox that deletes a file and replaces a directory.
const BUILD_IMAGE: &str = r#"
import hashlib, io, json, sys, tarfile
def add(archive, name, content):
    entry = tarfile.TarInfo(name)
    entry.size = len(content)
    archive.addfile(entry, io.BytesIO(content))
base, layer = tarfile.open(sys.argv[1]), io.BytesIO()
with tarfile.open(fileobj=layer, mode="w") as files:
    for name in ["bin/.wh.wc", "etc/.wh..wh..opq", "etc/lamp"]:
        add(files, name, b"")
[manifest] = json.load(base.extractfile("manifest.json"))
config = json.load(base.extractfile(manifest["Config"]))
config["rootfs"]["diff_ids"].append("sha256:" + hashlib.sha256(layer.getvalue()).hexdigest())
with tarfile.open("lamp.tar", "w") as image:
    for name in manifest["Layers"]:
        add(image, name, base.extractfile(name).read())
    add(image, "top.tar", layer.getvalue())
    add(image, "config.json", json.dumps(config).encode())
    entry = {"Config": "config.json", "RepoTags": ["lamp:1"], "Layers": manifest["Layers"] + ["top.tar"]}
    add(image, "manifest.json", json.dumps([entry]).encode())
"#;

fn pod_spec(image: &str, mut volume: Value) -> Value {
    volume["name"] = json!("data");
    json!({"terminationGracePeriodSeconds": 0, "volumes": [volume], "containers": [{"name": "app", "image": image,
        "command": ["sleep", "9999"], "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]})
}

fn deploy(cluster: &TestCluster, name: &str, image: &str, volume: Value) {
    let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": {
        "selector": {"matchLabels": {"app": name}}, "template": {"metadata": {"labels": {"app": name}}, "spec": pod_spec(image, volume)}}});
    apply_manifest(cluster, &deployment.to_string());
}

fn wait_for_command(cluster: &TestCluster, deployment: &str, script: &str) {
    cluster.wait_for_success(1, &format!("kubectl exec deploy/{deployment} -- sh -c '{script}'"));
}

/// Also returns the command that turns backups on.
fn start_server(cluster: &TestCluster) -> (LanServer, String) {
    let nas = format!("{}:8000", lan_address(cluster));
    let server =
        LanServer::start(cluster, &format!("restic-rest-server --no-auth --path nas --listen {nas}"), &nas);
    (server, format!("kube-config auto-backup enable rest:http://{nas}/ --at $(date -d -1hour +%R)"))
}

fn assert_contains(output: &str, texts: &[&str]) {
    for text in texts {
        assert!(output.contains(text), "{text:?} is not in {output}");
    }
}

#[test]
#[ignore = "slow: hack/test --release"]
fn unsaved_data_is_named_and_its_pods_wait_for_the_owner() {
    let cluster = &TestCluster::start("unsaved", "--nodes 1");
    let (_server, enable) = start_server(cluster);
    deploy(cluster, "heating", "busybox", json!({"hostPath": {"path": "/var/srv/heating"}}));
    deploy(cluster, "spool", "busybox", json!({"hostPath": {"path": "/var/srv/spool"}}));
    cluster.run(
        1,
        &format!("kube-config load {}/out/images/bramble_web.docker.tar", repository_root().display()),
    );
    wait_for_command(cluster, "heating", "echo 21 >/data/plan");
    let key = cluster.run(1, &format!("{enable} --images off"));
    let (status, path) =
        (cluster.run(1, "kube-config auto-backup"), "/var/srv/heating of default/heating on node1");
    assert_contains(&status, &[path, "--images on"]);

    start_new_card(cluster, "node1", &key);
    let output = cluster.run(1, RESTORE);
    assert_contains(&output, &[path, "bramble/web", "kube-config load FILE"]);
    assert!(
        !output.contains("complete") && !format!("{status}{output}").contains("spool"),
        "{status}{output}"
    );
    wait_for_command(cluster, "spool", "true");
    cluster.wait_for_success(1, "kube-config info | grep 'had data before'");
    cluster.run(1, "test ! -e /var/srv/heating");
    cluster.run(1, output.split('`').find(|text| text.starts_with("kubectl annotate")).expect("a remedy"));
    wait_for_command(cluster, "heating", "true");
}

#[test]
#[ignore = "slow: hack/test --release"]
fn files_labels_images_and_hand_made_volumes_return() {
    let cluster = &TestCluster::start("node-data", "--nodes 2");
    let (_server, enable) = start_server(cluster);
    let busybox = format!("{}/out/images/library_busybox.docker.tar", repository_root().display());
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "clock"}, "spec": pod_spec("busybox", json!({"emptyDir": {}}))});
    for node in [1, 2] {
        cluster.run(node, &format!(
            "cd /etc/bramble && mkdir -p static-pods && echo '{pod}' >static-pods/clock{node}.json && sed -i '1i max_pods = 5{node}' config.toml"
        ));
    }
    cluster.run(1, "kube-config enable-addon registry && kubectl label node node1 room=hall && kubectl label node node2 room=shed && \
        kubectl cordon node1 && kubectl create configmap motd --from-literal text=file --dry-run=client -o yaml >/var/lib/bramble/manifests/motd.yaml");
    cluster.wait_for_success(1, r#"kubectl patch configmap motd -p '{"data": {"text": "edited"}}'"#);
    let token = cluster.run(1, "kubectl -n kube-system create token registry-push");
    cluster.wait_for_success("lan", &format!(
        "skopeo copy --insecure-policy --dest-tls-verify=false --dest-creds token:{} docker-archive:{busybox} docker://{}:5000/doorbell:1",
        token.trim(), cluster.node_address(1)
    ));
    cluster.run(
        2,
        &format!(
            "python3 -c '{BUILD_IMAGE}' {busybox} && kube-config load lamp.tar && mkdir -p /var/srv/photos"
        ),
    );
    let term = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["node2"]}]});
    let objects = json!({"apiVersion": "v1", "kind": "List", "items": [pod,
        {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "photos"}, "spec": {"accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "1Gi"}, "local": {"path": "/var/srv/photos"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}},
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "photos"}, "spec": {"storageClassName": "",
            "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}]});
    apply_manifest(cluster, &objects.to_string());
    deploy(
        cluster,
        "doorbell",
        "node1.local:5000/doorbell:1",
        json!({"persistentVolumeClaim": {"claimName": "photos"}}),
    );
    deploy(cluster, "lamp", "lamp:1", json!({"emptyDir": {}}));
    let check_layers = "test -e /etc/lamp -a ! -e /etc/group -a ! -e /bin/wc";
    wait_for_command(cluster, "lamp", check_layers);
    wait_for_command(
        cluster,
        "doorbell",
        "test -e /etc/group -a -e /bin/wc && echo cat >/data/photo && chown 7 /data",
    );
    cluster.run(
        1,
        "kubectl wait --for condition=Ready pod/clock && kubectl annotate pv photos bramble.io/backup=on",
    );
    let key = cluster.run(1, &enable);
    assert_contains(
        &cluster.expect_failure(2, "kube-config volume restore --yes photos"),
        &["without files"],
    );
    cluster.run(1, "kubectl scale deployment doorbell --replicas 0");
    cluster.run(2, "mv /var/srv/photos /var/srv/aside");
    cluster.wait_for_success(2, "kube-config volume restore --yes photos");
    cluster.run(2, "diff -r /var/srv/photos /var/srv/aside");

    cluster.run_node_actions(2, "--kill --wipe");
    start_new_card(cluster, "attic", &key);
    let output = cluster.run(1, RESTORE);
    assert_contains(
        &output,
        &["node2, with the label room=shed", "clock2.json", "max_pods", "The pod default/clock,"],
    );
    assert!(
        !output.contains("image ") && !output.contains("registry") && !output.contains("motd"),
        "{output}"
    );
    wait_for_command(cluster, "lamp", check_layers);
    wait_for_command(cluster, "doorbell", "grep cat /data/photo && test $(stat -c %u /data) = 7");
    cluster.wait_for_success(1, "kubectl get pod clock-attic");
    cluster.run_node_actions(1, "--restart-agent");
    cluster.wait_for_stdout(1, "kubectl get nodes -l room=hall -o jsonpath={..capacity.pods}", "51");
    assert_eq!(cluster.run(1, "kubectl get configmap motd -o jsonpath={.data.text}"), "edited");
    cluster.run(1, "sed -i s/file/changed/ /var/lib/bramble/manifests/motd.yaml");
    cluster.wait_for_stdout(1, "kubectl get configmap motd -o jsonpath={.data.text}", "changed");
    cluster.run(1, &format!("rm /etc/bramble/static-pods/clock1.json && {RESTORE} && test ! -e /etc/bramble/static-pods/clock1.json"));

    cluster.run_node_actions(2, "--start");
    cluster.wait_for_agent_without_role(2);
    cluster.run(
        2,
        &format!(
            "kube-config enable-worker {} && kube-config auto-backup restore - <<'END'\n{key}\nEND",
            cluster.node_address(1)
        ),
    );
    cluster.run(2, "grep 'max_pods = 52' /etc/bramble/config.toml");
    cluster.wait_for_success(1, "kubectl get pod clock-node2");
    assert_eq!(cluster.run(1, "kubectl get nodes -l room=shed -o name"), "node/node2\n");
}
