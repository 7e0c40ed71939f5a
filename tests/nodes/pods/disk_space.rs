//! What a node with a small disk gives up when something needs room.

use k8s_openapi::api::core::v1::PersistentVolume;
use serde_json::json;
use tests::TestCluster;
use tests::image_archive::{create_image_archive, create_layer};
use tests::pods::{apply_manifest, assert_container_kept_running};

use super::volume_copies::pod_spec;
use crate::lan_server::{LanServer, lan_address};

/// Thousandths of the disk, just below what pulls, pushes and restores leave free.
const BELOW_RESERVE: u32 = 150;
const BELOW_HARD_THRESHOLD: u32 = 90;
/// Oldest first. The first volume is on another file system, and the others are named after what erases them.
const DELETED_VOLUMES: [&str; 7] = ["other-disk", "push", "load", "pull", "restore", "eviction", "newest"];

/// Starts a pod with a volume that has the file `NAME.data`.
fn start_pod_with_volume(cluster: &TestCluster, name: &str, class: &str, mebibytes: u32) {
    let mut spec = pod_spec(&json!(["sleep", "9999"]), 1);
    spec["volumes"][0]["persistentVolumeClaim"]["claimName"] = json!(name);
    let objects = json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name, "annotations": {"bramble.io/copy-interval": "off"}},
            "spec": {"storageClassName": class, "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "40Mi"}}}},
        {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}]});
    apply_manifest(cluster, &objects.to_string());
    cluster.wait_for_ready_pod(name);
    cluster.run(
        1,
        &format!("kubectl exec {name} -- dd if=/dev/urandom of=/data/{name}.data bs=1M count={mebibytes}"),
    );
}

fn fill_disk(cluster: &TestCluster, free_thousandths: u32) {
    let bytes = format!("$(($(stat -fc '(%a - %b * {free_thousandths} / 1000) * %S' /var)))");
    cluster.run(1, &format!("rm -f /var/filler && sync -f /var && fallocate -l {bytes} /var/filler"));
}

/// Each image takes the name of the previous image, which the node may then remove.
fn load_image(cluster: &TestCluster, mebibytes: usize) {
    let layer = create_layer(&[("file", 0o644, &vec![1; mebibytes << 20])]);
    let path = cluster.host_directory().join("image.tar");
    std::fs::write(&path, create_image_archive("filler:1", &layer, &json!({}))).expect("a file");
    let (name, path) = (cluster.cluster_name(), path.display());
    let script = "cat >/tmp/image.tar && kube-config load /tmp/image.tar";
    let output = cluster.run_on_host(&format!("hack/node --name {name} 1 sh -c '{script}' <{path}"));
    assert_eq!(output.code, 0, "{output:?}");
}

/// Returns the HTTP status.
fn push_blob(cluster: &TestCluster, mebibytes: u32) -> String {
    cluster.run(1, &format!(
        "truncate -s {mebibytes}M /tmp/blob && curl -s -o /dev/null -w '%{{http_code}}' --data-binary @/tmp/blob \
         -u token:$(kubectl -n kube-system create token registry-push) \
         http://127.0.0.1:5000/v2/app/blobs/uploads/?digest=sha256:$(sha256sum </tmp/blob | cut -c1-64)"
    ))
}

fn list_erased_volumes(cluster: &TestCluster) -> Vec<&'static str> {
    let files = cluster.try_run(1, "find /var/lib/bramble/volumes /var/ssd -name '*.data'").stdout;
    DELETED_VOLUMES.into_iter().filter(|name| !files.contains(&format!("/{name}.data"))).collect()
}

/// The volume has more files than the disk has free inodes, so a restore has to keep the unchanged files.
fn check_restore_with_few_inodes(cluster: &TestCluster) {
    let volume = cluster.run(1, "rm /var/filler && dirname /var/lib/bramble/volumes/pvc-*/saved.data");
    let volume = volume.trim();
    cluster.run(
        1,
        &format!("cd {volume} && for i in $(seq 3000); do echo $i >$i; done && kube-config auto-backup run"),
    );
    cluster.run(
        1,
        "mkdir /var/inodes && cd /var/inodes && seq $(($(stat -fc '%d - %c / 16' .) - 1500)) | xargs touch",
    );
    let output = cluster.run(
        1,
        &format!("echo changed >{volume}/7 && kube-config volume restore saved --at $(date +%F) --yes"),
    );
    assert!(output.contains("no room for the volume twice"), "{output}");
    cluster.run(1, &format!("grep -x 7 {volume}/7 && rm -r /var/inodes"));
}

#[test]
#[ignore = "slow: hack/test --release"]
fn room_is_made_from_unused_images_and_then_from_the_oldest_deleted_volumes() {
    let cluster = &TestCluster::start("disk-space", "--nodes 1 --disk 512M");
    let nas = format!("{}:8000", lan_address(cluster));
    let _server =
        LanServer::start(cluster, &format!("restic-rest-server --no-auth --path nas --listen {nas}"), &nas);
    cluster.run(
        1,
        "kube-config enable-addon registry && mkdir /var/ssd && mount -t tmpfs -o size=32M ssd /var/ssd",
    );
    let class = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "ssd"},
        "parameters": {"nodePath": "/var/ssd"}, "provisioner": "rancher.io/local-path"});
    apply_manifest(cluster, &class.to_string());
    for name in DELETED_VOLUMES {
        start_pod_with_volume(cluster, name, if name == "other-disk" { "ssd" } else { "local-path" }, 16);
        cluster.run(1, &format!("kubectl delete pod,pvc {name}"));
        cluster.api::<PersistentVolume>().wait_for_list("the volume is deleted", <[_]>::is_empty);
    }
    start_pod_with_volume(cluster, "saved", "local-path", 8);
    cluster.run(1, &format!("kube-config auto-backup enable rest:http://{nas}/ --at $(date -d -1hour +%R)"));
    load_image(cluster, 16);
    load_image(cluster, 0);
    let has_unused_image = || !cluster.run(1, "find /var/lib/bramble/layers -name file -size 16M").is_empty();

    assert!(has_unused_image());
    fill_disk(cluster, BELOW_RESERVE);
    assert_eq!(push_blob(cluster, 120), "413");
    assert_eq!(push_blob(cluster, 8), "201");
    assert!(!has_unused_image());
    assert_eq!(list_erased_volumes(cluster), [""; 0]);

    fill_disk(cluster, BELOW_RESERVE);
    assert_eq!(push_blob(cluster, 9), "201");
    assert_eq!(list_erased_volumes(cluster), ["push"]);

    fill_disk(cluster, BELOW_RESERVE);
    load_image(cluster, 4);
    assert_eq!(list_erased_volumes(cluster), ["push", "load"]);

    fill_disk(cluster, BELOW_RESERVE);
    cluster.run(1, "kubectl run web --image=hypriot/rpi-nano-httpd");
    let pod = cluster.wait_for_ready_pod("web");
    assert_eq!(list_erased_volumes(cluster), ["push", "load", "pull"]);

    fill_disk(cluster, BELOW_RESERVE);
    cluster.run(1, "kubectl delete pod saved && kube-config volume restore --yes saved --at $(date +%F)");
    assert_eq!(list_erased_volumes(cluster), ["push", "load", "pull", "restore"]);

    fill_disk(cluster, BELOW_HARD_THRESHOLD);
    cluster
        .wait_until("a volume is erased", |cluster| (list_erased_volumes(cluster).len() > 4).then_some(()));
    cluster.wait_for_fault(1, "pressure", "");
    assert_container_kept_running(cluster, 1, &pod);
    assert_eq!(list_erased_volumes(cluster), ["push", "load", "pull", "restore", "eviction"]);

    cluster.wait_until_ok("the owner is told of the erasure", |cluster| {
        let info =
            cluster.try_run(1, "kube-config info").stdout.split_whitespace().collect::<Vec<_>>().join(" ");
        info.contains("has erased its data of the deleted volume default/eviction").then_some(()).ok_or(info)
    });

    check_restore_with_few_inodes(cluster);
    assert_container_kept_running(cluster, 1, &pod);

    cluster.run(1, "fallocate -l 15872K /var/ssd/filler");
    cluster.wait_until("the other disk has room", |cluster| {
        list_erased_volumes(cluster).contains(&"other-disk").then_some(())
    });
}

#[test]
#[ignore = "slow: hack/test --release"]
fn a_move_a_copy_and_a_backup_file_make_room() {
    let cluster = &TestCluster::start("disk-space-volumes", "--nodes 2 --disk 512M");
    cluster.run(1, "kubectl cordon node2");
    for name in ["1-move", "2-copy", "3-file", "4-newest"] {
        start_pod_with_volume(cluster, name, "local-path", 16);
        cluster.run(1, &format!("kubectl delete pod,pvc {name}"));
        cluster.api::<PersistentVolume>().wait_for_list("the volume is deleted", <[_]>::is_empty);
    }
    cluster.run(1, "kubectl uncordon node2 && kubectl cordon node1");
    for name in ["moved", "copied", "plain"] {
        start_pod_with_volume(cluster, name, "local-path", 8);
    }
    cluster.run(1, "kubectl uncordon node1 && kubectl delete pod moved");
    let list_files =
        || cluster.run(1, "find /var/lib/bramble/volumes -name '*.data' -printf '%f\n' | sort | xargs");

    // A default copy yields its space before any deleted volume, and nothing is erased to get it back.
    let all_deleted_files = list_files();
    cluster.run(1, "kubectl annotate pvc plain bramble.io/copy-interval-");
    cluster.run(1, r#"kubectl patch clustersettings cluster --type merge -p '{"spec":{"volumes":{"copyInterval":"5s"}}}'"#);
    cluster.wait_for_success(1, "kube-config volume export plain - | tar -t | grep plain.data");
    // The unused image of the deleted pods is too small for this shortage.
    fill_disk(cluster, BELOW_RESERVE - 10);
    cluster.wait_for_success(1, "! ls /var/lib/bramble/volumes/.copies/pvc-*/info");
    cluster.wait_for_success(1, "kube-config volume ls | grep 'half of the spare space'");
    assert_eq!(list_files(), all_deleted_files);

    fill_disk(cluster, BELOW_RESERVE);
    cluster.run(1, "kube-config volume move moved node1");
    assert_eq!(list_files(), "2-copy.data 3-file.data 4-newest.data moved.data\n");

    fill_disk(cluster, BELOW_RESERVE);
    cluster.run(1, "kubectl annotate --overwrite pvc copied bramble.io/copy-interval=1h");
    cluster.wait_for_success(1, "kube-config volume export copied - | tar -t | grep copied.data");
    assert_eq!(list_files(), "3-file.data 4-newest.data moved.data\n");

    cluster.run(1, "kube-config backup --volumes /tmp/backup && rm -r /var/lib/bramble/volumes/pvc-*");
    fill_disk(cluster, BELOW_RESERVE);
    cluster.run(1, "kube-config restore --only-volumes /tmp/backup");
    assert_eq!(list_files(), "4-newest.data moved.data\n");
}
