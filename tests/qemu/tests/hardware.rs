//! Uses the hardware of a card: devices in pods, kernel modules, `check --hardware`, and the report of a failed boot.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use anyhow::Result;
use qemu::guest_checks::{MINUTE, enable_master, load_hello_image, wait_for_network, with_output_on_error};
use qemu::{Guest, GuestNetwork, MachineType, X86_BOARD};
use serde_json::json;

const REPORT_FILE: &str = "bramble-problem.txt";

/// One boot serves all checks, because it takes most of the time.
#[test]
#[ignore = "slow: hack/test --release"]
fn x86_pod_uses_a_serial_adapter_and_the_hardware_check_passes() -> Result<()> {
    let mut guest = Guest::new("x86-hardware", X86_BOARD, MachineType::Virt, GuestNetwork::UserMode)?;
    let serial_line = guest.add_usb_serial_adapter()?;
    guest.add_qemu_arguments(&["-audiodev", "none,id=sound", "-device", "usb-audio,audiodev=sound"]);
    guest.card.write_boot_file(REPORT_FILE, b"Bramble could not boot: an earlier reason\r\n")?;
    guest.power_on()?;
    guest.wait_for_shell()?;
    let line = TcpStream::connect(serial_line)?;
    wait_for_network(&mut guest)?;
    check_missing_address_is_reported(&mut guest)?;
    enable_master(&mut guest)?;
    check_pod_uses_serial_adapter(&mut guest, &line)?;
    check_adapter_is_a_resource(&mut guest)?;
    check_hardware_report(&mut guest)?;
    check_drivers_load(&mut guest)?;
    guest.run_successfully("touch /mnt/a /media/a /opt/a", MINUTE)?;
    // An editor that has started runs until the timeout. On the console, it would read the next command.
    guest.run_successfully("TERM=linux timeout 3 $EDITOR </dev/ptmx >/dev/null; [ $? = 124 ]", MINUTE)?;
    check_failing_agent_is_reported(&mut guest)
}

/// The pod answers a line from the adapter, and saves it in a volume below `/mnt`.
fn check_pod_uses_serial_adapter(guest: &mut Guest, mut line: &TcpStream) -> Result<()> {
    let adapter = guest.wait_for_output("ls -d /dev/serial/by-id/*", "-if00-port0", 2 * MINUTE)?;
    guest.run_successfully("stty -F /dev/ttyUSB0 raw -echo", MINUTE)?;
    load_hello_image(guest)?;
    let script =
        "exec 3<>/dev/ttyUSB0; echo ready >&3; read -r text <&3; echo $text >/data/text; echo got $text >&3";
    let container = json!({"name": "c", "image": "example.org/hello:1", "imagePullPolicy": "Never",
        "command": ["/bin/bash", "-c", script],
        "volumeMounts": [{"name": "stick", "mountPath": "/dev/ttyUSB0"}, {"name": "data", "mountPath": "/data"}]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "zigbee"},
        "spec": {"restartPolicy": "Never", "containers": [container], "volumes": [
            {"name": "stick", "hostPath": {"path": adapter.trim(), "type": "CharDevice"}},
            {"name": "data", "hostPath": {"path": "/mnt/zigbee", "type": "DirectoryOrCreate"}}]}});
    guest.write_file("/root/pod.json", &pod.to_string())?;
    guest.run_successfully("kubectl create -f /root/pod.json", MINUTE)?;
    line.set_read_timeout(Some(3 * MINUTE))?;
    let mut answers = BufReader::new(line).lines();
    let first_answer = answers.next().transpose().map_err(anyhow::Error::from);
    let first_answer = with_output_on_error(first_answer, guest, "kubectl describe pod zigbee")?;
    assert_eq!(first_answer.as_deref(), Some("ready"));
    line.write_all(b"hello\n")?;
    assert_eq!(answers.next().transpose()?.as_deref(), Some("got hello"));
    assert_eq!(guest.run_successfully("cat /mnt/zigbee/text", MINUTE)?.trim(), "hello");
    Ok(())
}

/// The pod is not root, and also requests the default profile of AppArmor, which the machines of other tests may lack.
fn check_adapter_is_a_resource(guest: &mut Guest) -> Result<()> {
    let script = ": <>/dev/bramble/serial && echo \"<$(</proc/self/attr/current) $(</proc/sys/vm/overcommit_memory) $(ulimit -n)>\"";
    let container = json!({"name": "c", "image": "example.org/hello:1", "imagePullPolicy": "Never",
        "command": ["/bin/bash", "-c", script], "resources": {"limits": {"bramble.io/serial": 1}},
        "securityContext": {"runAsUser": 1000, "appArmorProfile": {"type": "RuntimeDefault"}}});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "serial"},
        "spec": {"restartPolicy": "Never", "containers": [container]}});
    guest.write_file("/root/pod.json", &pod.to_string())?;
    guest.run_successfully("kubectl create -f /root/pod.json", MINUTE)?;
    let result =
        guest.wait_for_output("kubectl logs serial", "<bramble-default (enforce) 1 1048576>", 3 * MINUTE);
    with_output_on_error(result, guest, "kubectl describe pod serial").map(drop)
}

fn check_hardware_report(guest: &mut Guest) -> Result<()> {
    let report = guest.run_successfully("kube-config check --hardware", 6 * MINUTE)?;
    println!("{report}");
    for start in [
        "USB device    0403:6001",
        "unknown  bootloader ",
        "unknown  power ",
        "unknown  sensors ",
        "ok       link ",
        "ok       random ",
        "ok       pod ",
        "ok       service ",
    ] {
        assert!(report.lines().any(|line| line.starts_with(start)), "no line begins with {start:?}");
    }
    let leftovers = guest.run_successfully("kubectl get namespaces; kube-config image ls", MINUTE)?;
    assert!(!leftovers.contains("bramble-check"), "{leftovers}");
    Ok(())
}

/// The kernel has to find each module by its device, or by the name of its file system.
fn check_drivers_load(guest: &mut Guest) -> Result<()> {
    for command in [
        "ls /dev/snd/pcmC0D0p",
        "truncate -s 8M /root/disk && mkfs.ext4 -q /root/disk && mount -o loop /root/disk /media && umount /media",
        "ip link add link eth0 name vlan7 type vlan id 7 && ip link delete vlan7",
        "modprobe --all fs-xfs fs-btrfs fs-exfat fs-cifs fs-nfsd iscsi_tcp dm-crypt",
        "modprobe --all cdc-acm cp210x ch341 uvcvideo btusb r8152 uas ahci",
    ] {
        guest.run_successfully(command, 3 * MINUTE)?;
    }
    Ok(())
}

/// Starts the report again, as at a boot but without its delay, and returns it when it has the expected text.
fn wait_for_boot_report(guest: &mut Guest, expected: &str) -> Result<String> {
    let restart =
        "systemctl set-environment BOOT_REPORT_GRACE_SECONDS=0 && systemctl restart bramble-boot-report";
    guest.run_successfully(restart, MINUTE)?;
    let result =
        guest.wait_for_output(&format!("[ ! -w /boot ] && cat /boot/{REPORT_FILE}"), expected, 3 * MINUTE);
    with_output_on_error(result, guest, "journalctl -u bramble-boot-report | tail")?;
    let report = String::from_utf8(guest.card.read_boot_file(REPORT_FILE)?)?;
    println!("{report}");
    assert!(report.len() <= 16 * 1024);
    Ok(report)
}

fn check_missing_address_is_reported(guest: &mut Guest) -> Result<()> {
    guest.wait_for_output("cat /var/log/bramble/last-boot-problem.txt", "an earlier reason", MINUTE)?;
    let disconnect = "systemctl stop systemd-networkd.socket systemd-networkd && ip address flush dev eth0";
    guest.run_successfully(disconnect, MINUTE)?;
    // After a slow boot, the file can already say that no cable is connected.
    let report = wait_for_boot_report(guest, "no DHCP server answers")?;
    assert!(
        report
            .starts_with("Bramble has no address: the network is connected, but no DHCP server answers.\r\n")
    );
    guest.run_successfully("systemctl start systemd-networkd", MINUTE)?;
    wait_for_network(guest)
}

fn check_failing_agent_is_reported(guest: &mut Guest) -> Result<()> {
    // The node has had its address again for a while.
    guest.wait_for_output("systemctl show -P ActiveState bramble-boot-report", "inactive", 3 * MINUTE)?;
    assert!(!guest.card.has_boot_file(REPORT_FILE));
    let break_agent = "echo 'no_such_key = 1' >/etc/bramble/config.toml && ! systemctl restart bramble";
    guest.run_successfully(break_agent, 2 * MINUTE)?;
    let report = wait_for_boot_report(guest, "agent does not start")?;
    assert!(report.contains("no_such_key"));
    Ok(())
}

/// QEMU's firmware always answers that there is no alarm. Without an answer, reading the file would fail.
#[test]
#[ignore = "slow: hack/test --release"]
fn power_module_of_a_pi_asks_the_firmware() -> Result<()> {
    for board in ["rpi-2", "rpi-3"] {
        let mut guest =
            Guest::new(&format!("power-{board}"), board, MachineType::RaspberryPi, GuestNetwork::UserMode)?;
        guest.power_on()?;
        guest.wait_for_shell()?;
        guest.wait_for_output("cat /sys/class/hwmon/*/name", "rpi_volt", 4 * MINUTE)?;
        assert_eq!(guest.run_successfully("cat /sys/class/hwmon/*/get_throttled", MINUTE)?.trim(), "0");
    }
    Ok(())
}
