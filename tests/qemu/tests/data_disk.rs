//! Moves the data of a card to an emulated USB disk and back.

use anyhow::Result;
use qemu::guest_checks::{MINUTE, load_hello_image, with_output_on_error};
use qemu::{Guest, GuestNetwork, MachineType, X86_BOARD};
use serde_json::json;

const DESCRIBE_NODE: &str = "cat /boot/bramble-errors.txt; kube-config data-disk; kubectl describe pods | tail -n 20; \
    journalctl -b -u bramble -u bramble-setup --no-pager | tail -n 40";
const COUNT_STARTS: &str = "cat /var/lib/bramble/volumes/*/starts | wc -l";
const COUNT_CONTAINERS: &str = "pgrep -cf 'read -t 100[0]'; true";
const READ_STATUS_PAGE: &str =
    r"(exec 3<>/dev/tcp/127.0.0.1/8080 && printf 'GET / HTTP/1.0\r\n\r\n' >&3 && cat <&3)";

#[test]
#[ignore = "slow: hack/test --release"]
fn x86_data_moves_to_a_usb_disk_and_back() -> Result<()> {
    let mut guest = Guest::new("data-disk", X86_BOARD, MachineType::Virt, GuestNetwork::UserMode)?;
    guest.card.write_boot_file("bramble.toml", b"role = \"master\"\n[data_disk]\ndevice = \"/dev/sda\"\n")?;
    let disk = guest.add_usb_disk(512 << 20)?;
    guest.power_on()?;
    guest.wait_for_shell()?;
    let result = check_first_boot(&mut guest).and_then(|()| check_moves(&mut guest));
    with_output_on_error(result, &mut guest, DESCRIBE_NODE)?;

    guest.shut_down()?;
    guest.disconnect_usb_disks();
    guest.power_on()?;
    guest.wait_for_shell()?;
    let result = check_node_waits(&mut guest);
    with_output_on_error(result, &mut guest, DESCRIBE_NODE)?;

    guest.power_off();
    guest.connect_usb_disk(&disk);
    guest.power_on()?;
    guest.wait_for_shell()?;
    let result = wait_for_start(&mut guest, 4).and_then(|()| check_disconnection(&mut guest));
    with_output_on_error(result, &mut guest, DESCRIBE_NODE)?;

    let result = check_settings_can_be_corrected(&mut guest);
    with_output_on_error(result, &mut guest, DESCRIBE_NODE)
}

/// Only the disk tells that the node has left its cluster, and therefore reads a changed `bramble.toml`.
fn check_settings_can_be_corrected(guest: &mut Guest) -> Result<()> {
    guest.run_successfully("kube-config disable-node --yes", 3 * MINUTE)?;
    guest.shut_down()?;
    guest.card.write_boot_file("bramble.toml", b"hostname = \"corrected\"\n")?;
    guest.power_on()?;
    guest.wait_for_shell()?;
    guest.wait_for_output("cat /etc/hostname", "corrected", MINUTE)?;
    guest
        .wait_for_output("kube-config info && kube-config data-disk", "is on the data disk", 2 * MINUTE)
        .map(drop)
}

/// Waits until the pod has started this many times with the same volume, and has its token.
fn wait_for_start(guest: &mut Guest, count: usize) -> Result<()> {
    guest.wait_for_count(COUNT_STARTS, count, 3 * MINUTE)?;
    guest.wait_for_output("kubectl logs writer", "has token", 2 * MINUTE)?;
    guest.run_successfully("sync", MINUTE).map(drop)
}

fn check_first_boot(guest: &mut Guest) -> Result<()> {
    guest.wait_for_output("kubectl get nodes", " Ready ", 4 * MINUTE)?;
    guest.wait_for_output("kube-config data-disk", "is on the data disk /dev/sda", MINUTE)?;
    start_writer(guest)
}

fn start_writer(guest: &mut Guest) -> Result<()> {
    load_hello_image(guest)?;
    let script = "[ -s /var/run/secrets/kubernetes.io/serviceaccount/token ] && echo has token; \
        echo started >>/data/starts; trap exit TERM; read -t 1000 <> <(:)";
    let container = json!({"name": "c", "image": "example.org/hello:1", "imagePullPolicy": "Never",
        "command": ["/bin/bash", "-c", script], "volumeMounts": [{"name": "v", "mountPath": "/data"}]});
    let objects = json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}},
        {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "writer"}, "spec": {"containers": [container],
            "terminationGracePeriodSeconds": 2, "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]}},
    ]});
    guest.write_file("/root/objects.json", &objects.to_string())?;
    guest.run_successfully("kubectl create --validate=false -f /root/objects.json", 2 * MINUTE)?;
    wait_for_start(guest, 1)
}

fn check_moves(guest: &mut Guest) -> Result<()> {
    println!("{}", guest.run_successfully("kube-config data-disk --undo --yes", 3 * MINUTE)?);
    wait_for_start(guest, 2)?;
    guest.run_successfully("! findmnt /dev/sda", MINUTE)?;
    // The second slot of the card is not mounted.
    for (device, reason) in [("/dev/vda3", "this system runs from"), ("/dev/sda", "outdated copy")] {
        let output = guest.run_command(&format!("kube-config data-disk {device} --yes"), MINUTE)?;
        assert!(output.code == 1 && output.text.contains(reason), "{}", output.text);
    }
    println!("{}", guest.run_successfully("kube-config data-disk /dev/sda --yes --erase", 3 * MINUTE)?);
    wait_for_start(guest, 3)?;
    guest.run_successfully("findmnt /dev/sda /var/lib/bramble", MINUTE).map(drop)
}

fn check_node_waits(guest: &mut Guest) -> Result<()> {
    for command in [
        "kube-config info",
        "kube-config check",
        "kubectl get nodes",
        "kubectl config set-context --current --namespace=other",
        READ_STATUS_PAGE,
    ] {
        guest.wait_for_output(&format!("{command}; true"), "is missing: connect it", 4 * MINUTE)?;
    }
    guest.wait_for_count(COUNT_CONTAINERS, 0, MINUTE)
}

/// Removes the disk from the running kernel, and lets the kernel find it again.
fn check_disconnection(guest: &mut Guest) -> Result<()> {
    guest.wait_for_count(COUNT_CONTAINERS, 1, MINUTE)?;
    guest.run_successfully("echo 1 >/sys/block/sda/device/delete", MINUTE)?;
    check_node_waits(guest)?;
    guest.run_successfully("echo '- - -' | tee /sys/class/scsi_host/host*/scan", MINUTE)?;
    wait_for_start(guest, 5)
}
