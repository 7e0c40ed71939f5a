//! Boots the board `qemu-x86_64`, which has the development build of the agent.

use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::path::Path;

use anyhow::Result;
use boot_slots::Slot;
use qemu::guest_checks::{MINUTE, check_system_is_healthy, load_hello_image, with_output_on_error};
use qemu::{Guest, GuestNetwork, MachineType, SdCard, X86_BOARD};
use serde_json::{Value, json};

const PROBLEM_FILE: &str = "bramble-problem.txt";

#[test]
#[ignore = "slow: hack/test --release"]
fn x86_master_uses_usb_devices_and_network_storage() -> Result<()> {
    let mut guest = Guest::new("x86", X86_BOARD, MachineType::Virt, GuestNetwork::UserMode)?;
    guest.card.write_boot_file("bramble.toml", b"role = \"master\"\n")?;
    guest.add_usb_disk(64 << 20)?;
    let serial_line = guest.add_usb_serial_adapter()?;
    guest.power_on()?;
    println!("a shell after {:?}", guest.wait_for_shell()?);
    check_system_is_healthy(&mut guest)?;
    guest.wait_for_count("blockdev --getsize64 /dev/sda", 64 << 20, MINUTE)?;
    let stream = TcpStream::connect(serial_line)?;
    stream.set_read_timeout(Some(MINUTE))?;
    guest.run_successfully("lsusb | grep 'ID 0403:6001 QEMU'", MINUTE)?;
    guest.run_successfully("test -c /dev/ttyUSB0 && echo ping >/dev/ttyUSB0", MINUTE)?;
    assert_eq!(BufReader::new(stream).lines().next().transpose()?.as_deref(), Some("ping"));
    check_backup_programs(&mut guest)?;
    check_smb(&mut guest)?;
    check_iscsi(&mut guest)?;
    guest.wait_for_output("kubectl get nodes", " Ready ", 8 * MINUTE)?;
    check_nfs_volume(&mut guest)
}

/// Runs the commands one by one, and adds the kernel's messages to an error.
fn run_commands(guest: &mut Guest, commands: &[&str]) -> Result<()> {
    let result =
        commands.iter().try_for_each(|command| guest.run_successfully(command, 2 * MINUTE).map(drop));
    with_output_on_error(result, guest, "dmesg | tail")
}

fn check_backup_programs(guest: &mut Guest) -> Result<()> {
    run_commands(
        guest,
        &[
            "restic version && ssh -G nas >/dev/null && ssh-keygen -q -t ed25519 -N '' -f /run/key",
            "mkfs.vfat -I /dev/sda && mount /dev/sda /media && umount /media",
            "mkfs.ext4 -q -F /dev/sda && mount /dev/sda /media && umount /media",
        ],
    )
}

fn start_smb_server(guest: &mut Guest) -> Result<()> {
    run_commands(
        guest,
        &[
            "mkdir -p /srv/smb /run/smb /etc/ksmbd && echo shared >/srv/smb/file",
            r"printf '[share]\npath = /srv/smb\nread only = no\n' >/etc/ksmbd/ksmbd.conf",
            "rm -f /etc/ksmbd/ksmbdpwd.db && ksmbd.adduser --add --password secret root",
            "modprobe ksmbd && ksmbd.mountd",
        ],
    )
}

/// Mounts a share of the guest's own server, with a password and encryption.
fn check_smb(guest: &mut Guest) -> Result<()> {
    start_smb_server(guest)?;
    let read =
        "mount -t cifs -o username=root,password=secret,seal //127.0.0.1/share /run/smb && cat /run/smb/file";
    let result = guest.wait_for_output(read, "shared", MINUTE).map(drop);
    with_output_on_error(result, guest, "dmesg | tail")
}

/// Writes to a disk that the guest's own target exports.
fn check_iscsi(guest: &mut Guest) -> Result<()> {
    run_commands(
        guest,
        &[
            "modprobe -a iscsi_target_mod target_core_file iscsi_tcp",
            "name=iqn.2026-01.org.example:disk; target=/sys/kernel/config/target",
            "store=$target/core/fileio_0/disk; group=$target/iscsi/$name/tpgt_1",
            "mkdir -p $store && echo fd_dev_name=/srv/lun,fd_dev_size=8388608 >$store/control && echo 1 >$store/enable",
            "mkdir -p $group/lun/lun_0 $group/np/127.0.0.1:3260 && ln -s $store $group/lun/lun_0/disk",
            "echo 1 >$group/attrib/generate_node_acls && echo 0 >$group/attrib/authentication",
            "echo 0 >$group/attrib/demo_mode_write_protect && echo 1 >$group/enable",
            "iscsistart -i iqn.2026-01.org.example:node -t $name -g 1 -a 127.0.0.1",
        ],
    )?;
    let write =
        "echo stored | dd of=$(ls /dev/disk/by-path/*-iscsi-*) conv=fsync,nocreat && head -n 1 /srv/lun";
    guest.wait_for_output(write, "stored", MINUTE).map(drop)
}

fn start_nfs_server(guest: &mut Guest) -> Result<()> {
    run_commands(
        guest,
        &[
            "mkdir -p /srv/nfs /var/lib/nfs && touch /var/lib/nfs/etab && mount -t nfsd nfsd /proc/fs/nfsd",
            "exportfs -i -o rw,fsid=0,no_root_squash,no_subtree_check 127.0.0.1:/srv/nfs",
            "rpc.mountd --no-nfs-version 3 && rpc.nfsd --no-nfs-version 3 --grace-time 10",
        ],
    )
}

/// Runs a pod that writes to a volume on the guest's own server.
fn check_nfs_volume(guest: &mut Guest) -> Result<()> {
    start_nfs_server(guest)?;
    load_hello_image(guest)?;
    let container = json!({"name": "c", "image": "example.org/hello:1", "imagePullPolicy": "Never",
        "command": ["/bin/bash", "-c", "echo from the pod >/nfs/file"],
        "volumeMounts": [{"name": "nfs", "mountPath": "/nfs"}]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "nfs"},
        "spec": {"restartPolicy": "Never", "containers": [container],
            "volumes": [{"name": "nfs", "nfs": {"server": "127.0.0.1", "path": "/"}}]}});
    guest.run_successfully(&format!("echo '{pod}' | kubectl create -f -"), 2 * MINUTE)?;
    let result = guest.wait_for_output("cat /srv/nfs/file", "from the pod", 3 * MINUTE).map(drop);
    with_output_on_error(result, guest, "kubectl describe pod nfs")
}

#[test]
#[ignore = "slow: hack/test --release"]
fn x86_csi_driver_mounts_shares_again_after_a_power_cut() -> Result<()> {
    let (_directory, image) = qemu::bake_x86_with_storage_layer()?;
    let card = SdCard::from_image(image)?;
    let guest = &mut Guest::with_card("x86-csi", X86_BOARD, MachineType::Virt, GuestNetwork::UserMode, card)?;
    guest.card.write_boot_file("bramble.toml", b"role = \"master\"\n")?;
    let share = "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap";
    guest.add_qemu_arguments(&["-virtfs", share]);
    let initiator_name = boot_with_file_servers(guest)?;
    guest.wait_for_output("kubectl get nodes", " Ready ", 8 * MINUTE)?;
    load_hello_image(guest)?;
    guest.write_file("/root/csi.json", &csi_objects()?.to_string())?;
    guest.run_successfully("kubectl create -f /root/csi.json", 2 * MINUTE)?;
    wait_for_pod_starts(guest, 1)?;
    guest.run_successfully("sync /srv/{nfs,smb}/log", MINUTE)?;

    guest.power_off();
    assert_eq!(boot_with_file_servers(guest)?, initiator_name);
    wait_for_pod_starts(guest, 2)?;
    guest.run_successfully("kubectl delete pod user", 3 * MINUTE)?;
    guest.run_successfully(
        "! grep '/var/lib/kubelet/.*csi' /proc/mounts && ! ls -d /var/lib/kubelet/pods/*/volumes/*csi",
        MINUTE,
    )?;
    wait_for_pod_starts(guest, 2)
}

/// Returns the name of the guest's iSCSI initiator.
fn boot_with_file_servers(guest: &mut Guest) -> Result<String> {
    guest.power_on()?;
    guest.wait_for_shell()?;
    check_system_is_healthy(guest)?;
    start_nfs_server(guest)?;
    start_smb_server(guest)?;
    run_commands(
        guest,
        &[
            "mkdir /run/host && mount -t 9p -o ro,trans=virtio,cache=loose,msize=512000 host /run/host",
            "systemctl is-active iscsid && iscsiadm -m iface && cryptsetup --version && dmsetup version",
        ],
    )?;
    guest.run_successfully("grep ^InitiatorName=iqn /etc/iscsi/initiatorname.iscsi", MINUTE)
}

fn wait_for_pod_starts(guest: &mut Guest, count: usize) -> Result<()> {
    let result = ["nfs", "smb"].iter().try_for_each(|share| {
        guest.wait_for_count(&format!("grep -c started /srv/{share}/log"), count, 8 * MINUTE)
    });
    with_output_on_error(result, guest, "kubectl describe pods; kubectl logs driver")
}

/// The driver of `tests/plugins` with the host's Python, and a pod that appends a line to both shares at each start.
fn csi_objects() -> Result<Value> {
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("../plugins").canonicalize()?;
    let directories = [
        ("/usr", "/run/host/usr"),
        ("/lib", "/run/host/usr/lib"),
        ("/lib64", "/run/host/usr/lib64"),
        ("/scripts", &format!("/run/host{}", scripts.display())),
        ("/nas", "/mnt"),
        ("/var/lib/kubelet", "/var/lib/kubelet"),
    ];
    let (mut mounts, mut volumes) = (Vec::new(), Vec::new());
    for (index, (path, host_path)) in directories.into_iter().enumerate() {
        let propagation = (path == host_path).then_some("Bidirectional");
        mounts.push(json!({"name": format!("v{index}"), "mountPath": path, "mountPropagation": propagation}));
        volumes
            .push(json!({"name": format!("v{index}"), "hostPath": {"path": host_path, "type": "Directory"}}));
    }
    let driver = json!({"hostPID": true, "volumes": volumes, "containers": [{"name": "c", "image": "example.org/hello:1",
        "command": ["/usr/bin/python3", "-B", "/scripts/csi_driver.py"], "env": [{"name": "NODE", "value": "guest"}],
        "securityContext": {"privileged": true}, "volumeMounts": mounts}]});
    let names = ["nfs", "smb"];
    let user = json!({"terminationGracePeriodSeconds": 1,
        "volumes": names.map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}})),
        "containers": [{"name": "c", "image": "example.org/hello:1", "stdin": true,
            "command": ["/bin/bash", "-ec", "echo started >>/nfs/log; echo started >>/smb/log; read"],
            "volumeMounts": names.map(|name| json!({"name": name, "mountPath": format!("/{name}")}))}]});
    let mut items = vec![
        json!({"apiVersion": "storage.k8s.io/v1", "kind": "CSIDriver", "metadata": {"name": "test.bramble.io"},
            "spec": {"attachRequired": false}}),
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "smb"},
            "stringData": {"username": "root", "password": "secret"}}),
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "driver"}, "spec": driver}),
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "user"}, "spec": user}),
    ];
    for (name, file_system, share, option, secret) in [
        ("nfs", "nfs", "127.0.0.1:/", "vers=4.2", Value::Null),
        ("smb", "cifs", "//127.0.0.1/share", "seal", json!({"name": "smb", "namespace": "default"})),
    ] {
        let source = json!({"driver": "test.bramble.io", "volumeHandle": name, "fsType": file_system,
            "volumeAttributes": {"share": share}, "nodeStageSecretRef": secret});
        items.push(json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": {
            "csi": source, "capacity": {"storage": "1Mi"}, "accessModes": ["ReadWriteMany"], "mountOptions": [option]}}));
        items.push(
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": {
            "volumeName": name, "storageClassName": "", "accessModes": ["ReadWriteMany"],
            "resources": {"requests": {"storage": "1Mi"}}}}),
        );
    }
    Ok(json!({"apiVersion": "v1", "kind": "List", "items": items}))
}

/// Boots until `/init` has failed, and returns its report.
fn read_report_of_failed_boot(guest: &mut Guest) -> Result<String> {
    guest.power_on()?;
    guest.wait_for_failed_boot()?;
    guest.power_off();
    Ok(String::from_utf8(guest.card.read_boot_file(PROBLEM_FILE)?)?)
}

#[test]
#[ignore = "slow: hack/test --release"]
fn x86_failed_boot_leaves_its_reason_on_the_boot_partition() -> Result<()> {
    let mut guest = Guest::new("x86-failure", X86_BOARD, MachineType::Virt, GuestNetwork::UserMode)?;
    // This fails at the last step of `/init`, when the boot partition is mounted read-only.
    let cmdline = String::from_utf8(guest.card.read_boot_file("slot-a/cmdline.txt")?)?;
    guest
        .card
        .write_boot_file("slot-a/cmdline.txt", format!("{} init=/missing\n", cmdline.trim()).as_bytes())?;
    let report = read_report_of_failed_boot(&mut guest)?;
    assert!(report.starts_with("Bramble could not boot: running /missing: "), "{report}");

    guest.card.damage_root(Slot::A)?;
    let report = read_report_of_failed_boot(&mut guest)?;
    assert!(
        report.starts_with("Bramble could not boot: mounting the root file system /dev/vda2"),
        "{report}"
    );
    assert!(report.contains("booting slot a of vda\r\n"), "{report}");
    // The times of the kernel's messages differ in each boot.
    assert_eq!(read_report_of_failed_boot(&mut guest)?, report, "the same reason is not written again");

    let wrong_disk = format!("{} bramble.card=sdz\n", cmdline.trim());
    guest.card.write_boot_file("slot-a/cmdline.txt", wrong_disk.as_bytes())?;
    let report = read_report_of_failed_boot(&mut guest)?;
    assert!(report.starts_with("Bramble could not boot: bramble.card= names sdz"), "{report}");
    Ok(())
}
