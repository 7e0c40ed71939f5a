//! Limits the size of a volume with the project quotas of a card and of a data disk.

use anyhow::Result;
use qemu::guest_checks::{MINUTE, load_hello_image, with_output_on_error};
use qemu::{Guest, GuestNetwork, MachineType, X86_BOARD};
use serde_json::json;

const DESCRIBE_NODE: &str =
    "kubectl describe pvc,pods | tail -n 30; journalctl -b -u bramble --no-pager | tail -n 30";

#[test]
#[ignore = "slow: hack/test --release"]
fn x86_sizes_of_volumes_are_enforced() -> Result<()> {
    let mut guest = Guest::new("volume-sizes", X86_BOARD, MachineType::Virt, GuestNetwork::UserMode)?;
    guest.card.write_boot_file("bramble.toml", b"role = \"master\"\n")?;
    guest.add_usb_disk(512 << 20)?;
    guest.power_on()?;
    guest.wait_for_shell()?;
    let result = check_limits(&mut guest);
    with_output_on_error(result, &mut guest, DESCRIBE_NODE)
}

/// Has the pod append mebibytes to a file until that fails.
fn expect_limit(guest: &mut Guest, mebibytes: u64) -> Result<()> {
    let fill = "kubectl exec writer -- /bin/bash -c 'for i in {1..32}; do printf %1048576s >>/data/file || exit; done' 2>&1; true";
    guest.wait_for_output(fill, "Disk quota exceeded", 4 * MINUTE)?;
    let size = "echo $((($(stat -c %s /var/lib/bramble/volumes/pvc-*/file) + 524288) >> 20))";
    guest.wait_for_count(size, mebibytes.try_into()?, MINUTE)
}

fn check_limits(guest: &mut Guest) -> Result<()> {
    guest.wait_for_output("kubectl get nodes", " Ready ", 4 * MINUTE)?;
    load_hello_image(guest)?;
    let container = json!({"name": "c", "image": "example.org/hello:1", "imagePullPolicy": "Never",
        "command": ["/bin/bash", "-c", "trap exit TERM; read -t 10000 <> <(:)"], "volumeMounts": [{"name": "v", "mountPath": "/data"}]});
    let objects = json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "limited"},
            "provisioner": "rancher.io/local-path", "allowVolumeExpansion": true, "parameters": {"enforceSize": "true"}},
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"}, "spec": {
            "storageClassName": "limited", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "4Mi"}}}},
        {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "writer"}, "spec": {"containers": [container],
            "terminationGracePeriodSeconds": 2, "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]}},
    ]});
    guest.write_file("/root/objects.json", &objects.to_string())?;
    guest.run_successfully("kubectl create --validate=false -f /root/objects.json", 2 * MINUTE)?;
    expect_limit(guest, 4)?;

    let patch = json!({"spec": {"resources": {"requests": {"storage": "8Mi"}}}});
    guest.run_successfully(&format!("kubectl patch pvc data -p '{patch}'"), MINUTE)?;
    let metrics = "kubectl get --raw /api/v1/nodes/$(</proc/sys/kernel/hostname)/proxy/metrics | grep ^kubelet_volume_stats_capacity";
    guest.wait_for_output(metrics, " 8388608", 2 * MINUTE)?;
    expect_limit(guest, 8)?;

    let undelete = "kubectl delete pod/writer pvc/data && kube-config volume undelete --yes default/data && \
        kubectl apply --validate=false -f /root/objects.json";
    guest.run_successfully(undelete, 4 * MINUTE)?;
    expect_limit(guest, 8)?;

    guest.run_successfully("sync", MINUTE)?;
    guest.power_off();
    guest.power_on()?;
    guest.wait_for_shell()?;
    expect_limit(guest, 8)?;

    guest.run_successfully("kube-config data-disk /dev/sda --yes", 4 * MINUTE)?;
    expect_limit(guest, 8)?;
    guest.wait_for_output("kube-config volume ls", " 8.0 MiB ", MINUTE).map(drop)
}
