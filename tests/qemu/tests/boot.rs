//! Boots card images, and uses them as a cluster with one node.

use std::time::Duration;

use anyhow::Result;
use qemu::guest_checks::{
    MINUTE, boot_times, check_pod_with_loaded_image, check_system_is_healthy, enable_master,
    print_measurement, used_memory, wait_for_network,
};
use qemu::{Guest, GuestNetwork, MachineType, X86_BOARD};
use serde_json::json;

/// The script that Raspberry Pi Imager writes to a card.
const IMAGER_FIRST_RUN_SCRIPT: &[u8] = b"#!/bin/bash\n\nset +e\n\n\
    if [ -f /usr/lib/raspberrypi-sys-mods/imager_custom ]; then\n   \
    /usr/lib/raspberrypi-sys-mods/imager_custom set_hostname node1\nelse\n   echo node1 >/etc/hostname\nfi\n   \
    /usr/lib/raspberrypi-sys-mods/imager_custom set_timezone 'Europe/Helsinki'\nexit 0\n";

/// Settings for the first boot, a master, a pod, and a reboot that stops pods first. `hack/test --card` runs this test, too.
#[test]
#[ignore = "slow: hack/test --release"]
fn smoke_virt_master_is_ready_after_reboot() -> Result<()> {
    let mut guest = Guest::new("smoke-virt", "rpi-3", MachineType::Virt, GuestNetwork::UserMode)?;
    guest.card.write_boot_file("bramble.toml", b"role = \"master\"\n[labels]\nshelf = \"top\"\n")?;
    guest.card.write_boot_file("firstrun.sh", IMAGER_FIRST_RUN_SCRIPT)?;
    guest.power_on()?;
    let boot_duration = guest.wait_for_shell()?;
    println!("a shell after {boot_duration:?}");
    // kubectl would take one of the two emulated processors from the agent, whose start is measured below.
    guest.run_successfully(
        "while test -e /var/lib/bramble-first-boot/setup.json; do sleep 2; done",
        8 * MINUTE,
    )?;
    check_system_is_healthy(&mut guest)?;
    let size = guest.run_successfully("df -BM --output=size /data | tail -1", MINUTE)?;
    let megabytes: u64 = size.trim().trim_end_matches('M').parse()?;
    assert!(megabytes > 1000, "the data partition has to use the whole card, but has {size}");
    guest.wait_for_output("kubectl get nodes --show-labels", "shelf=top", 4 * MINUTE)?;
    guest.wait_for_output("kubectl get nodes", " Ready ", 4 * MINUTE)?;
    let (shell_start, ready) = boot_times(&mut guest)?;
    print_measurement("virt: kernel start to login, s", shell_start);
    print_measurement("virt: kernel start to Node Ready, s", ready);
    let output = guest.run_successfully("uname -n; readlink /etc/localtime; ls /boot", MINUTE)?;
    assert!(output.starts_with("node1") && output.contains("Europe/Helsinki"), "{output}");
    assert!(!output.contains("firstrun.sh"), "{output}");
    check_pod_with_loaded_image(&mut guest)?;
    check_agent_keeps_its_resources(&mut guest)?;
    check_shell_of_card(&mut guest)?;
    start_pods_that_log_their_stop(&mut guest)?;
    // A restart of the agent alone must not add a line to the log.
    guest.run_successfully("systemctl restart bramble", 2 * MINUTE)?;
    guest.wait_for_output("kubectl exec regular -- /bin/bash -c 'echo $((6 * 7))'", "42", 4 * MINUTE)?;
    guest.reboot()?;
    check_system_is_healthy(&mut guest)?;
    guest.wait_for_output("kubectl get nodes", " Ready ", 4 * MINUTE)?;
    check_pods_were_stopped_and_run_again(&mut guest)
}

/// Starts a regular and a critical pod without a controller. When they stop, they use a volume in memory, cluster DNS
/// and the node's network. The regular one is slower, so it ends first only if the critical one waits for it.
fn start_pods_that_log_their_stop(guest: &mut Guest) -> Result<()> {
    let gateway = guest.run_successfully("ip -4 route show default | cut -d' ' -f3", MINUTE)?;
    // The host forwards this port back to the guest.
    let outside_port = format!("/dev/tcp/{}/{}", gateway.trim(), guest.host_api_port());
    for (name, priority_class, seconds) in [("regular", "", 2), ("critical", "system-node-critical", 0)] {
        let script = format!(
            "stop() {{ echo {name} TERM; read -t {seconds} -u 3; \
             test -s /var/run/secrets/kubernetes.io/serviceaccount/token && : <>/dev/tcp/kubernetes.default/443 && \
             : <>{outside_port} && echo {name} closed; exit; }}; \
             exec >>/log/stops 3<> <(:); trap stop TERM; echo started; while :; do read -t 1 -u 3; done"
        );
        let pre_stop = format!("echo {name} preStop >>/log/stops");
        let container = json!({"name": "c", "image": "example.org/hello:1", "imagePullPolicy": "Never",
            "command": ["/bin/bash", "-c", script], "volumeMounts": [{"name": "log", "mountPath": "/log"}],
            "lifecycle": {"preStop": {"exec": {"command": ["/bin/bash", "-c", pre_stop]}}}});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
            "spec": {"priorityClassName": priority_class, "containers": [container],
                "volumes": [{"name": "log", "hostPath": {"path": "/var/lib/pod-log"}}]}});
        guest.run_successfully(&format!("echo '{pod}' >>/root/pods.json"), MINUTE)?;
    }
    guest.run_successfully("kubectl create -f /root/pods.json", MINUTE)?;
    guest
        .wait_for_output("echo starts=$(grep -c started /var/lib/pod-log/stops)", "starts=2", 4 * MINUTE)
        .map(drop)
}

fn check_pods_were_stopped_and_run_again(guest: &mut Guest) -> Result<()> {
    guest.wait_for_output("echo starts=$(grep -c started /var/lib/pod-log/stops)", "starts=4", 4 * MINUTE)?;
    let log = guest.run_successfully("cat /var/lib/pod-log/stops", MINUTE)?;
    assert_eq!(
        log.lines().map(str::trim).collect::<Vec<_>>().join(", "),
        "started, started, regular preStop, regular TERM, regular closed, \
         critical preStop, critical TERM, critical closed, started, started"
    );
    Ok(())
}

/// Card images use cgroup v2. Pods must not be able to take all memory or processes, and the OOM killer has to
/// spare the agent.
fn check_agent_keeps_its_resources(guest: &mut Guest) -> Result<()> {
    let script = "cd /sys/fs/cgroup/bramble/kubepods && cat memory.max pids.max && \
                  cat /proc/$(systemctl show --property MainPID --value bramble)/oom_score_adj";
    let output = guest.run_successfully(script, MINUTE)?;
    let values: Vec<i64> = output.split_whitespace().map(str::parse).collect::<Result<_, _>>()?;
    assert!(matches!(values[..], [memory, pids, -999] if memory > 0 && pids > 0), "{output}");
    Ok(())
}

/// A card has neither man-db nor bash-completion, but its own manual pages and commands.
fn check_shell_of_card(guest: &mut Guest) -> Result<()> {
    let output = guest.run_successfully("man kube-config | cat; complete -p kube-config", MINUTE)?;
    assert!(
        output.contains("kube-config enable-worker MASTER") && output.contains("_kube_config"),
        "{output}"
    );
    guest.run_successfully("kube-config check", MINUTE)?;
    let output = guest.run_successfully("kube-config support-bundle /root/bundle.tar.gz", 2 * MINUTE)?;
    assert!(output.contains("/root/bundle.tar.gz: ") && !output.contains("missing: cluster/"), "{output}");
    Ok(())
}

/// Repeats the steps of a talk about Kubernetes on Raspberry Pis in 2016: `enable-master`, a pod from a
/// loaded image, and a reboot.
fn check_master_pod_and_reboot(name: &str, board: &str) -> Result<()> {
    let mut guest = Guest::new(name, board, MachineType::RaspberryPi, GuestNetwork::UserMode)?;
    if board == "rpi-2" {
        // QEMU runs no firmware that reads `gpu_mem=32`, and would give 64 MiB to the GPU.
        guest.add_qemu_arguments(&["-global", "bcm2835-fb.vcram-size=0x2000000"]);
    }
    guest.power_on()?;
    println!("a shell after {:?}", guest.wait_for_shell()?);
    check_system_is_healthy(&mut guest)?;
    let idle_memory = used_memory(&mut guest)?.total;
    print_measurement(&format!("{board}: idle memory of the whole system, MB"), idle_memory);
    assert!(idle_memory <= 100.0, "the idle system uses {idle_memory} MB");
    wait_for_network(&mut guest)?;
    enable_master(&mut guest)?;
    if board == "rpi-2" {
        let command = "kubectl get nodes -o jsonpath={..allocatable.memory} | numfmt --from=iec-i; echo";
        let mebibytes = guest.run_successfully(command, MINUTE)?.trim().parse::<u32>()? >> 20;
        print_measurement("rpi-2: allocatable memory, MiB", mebibytes.into());
        assert!(mebibytes >= 760, "pods can request only {mebibytes} MiB");
    }
    check_pod_with_loaded_image(&mut guest)?;
    let master_memory = used_memory(&mut guest)?;
    print_measurement(&format!("{board}: idle memory as a master, MB"), master_memory.total);
    let code = master_memory.locked;
    print_measurement(&format!("{board}: part of this memory that is the agent's code, MB"), code);
    assert!(code > 0.0, "the agent has not locked its code");
    // Code that is not locked counts as available memory. `hack/bench image` has the goal for the sum.
    let other_memory = master_memory.total - code;
    assert!(other_memory <= 112.0, "the master uses {other_memory} MB besides its code");
    guest.reboot()?;
    guest.wait_for_output("kubectl get nodes", " Ready ", 8 * MINUTE)?;
    guest.run_successfully("grep -q Bramble /var/log/bramble/system.log", MINUTE)?;
    guest.run_successfully("test -e /data/clock", MINUTE)?;
    check_system_is_healthy(&mut guest)
}

#[test]
#[ignore = "slow: hack/test --release"]
fn pi3_master_runs_pod_and_reboots() -> Result<()> {
    check_master_pod_and_reboot("pi3", "rpi-3")
}

#[test]
#[ignore = "slow: hack/test --release"]
fn pi2_master_runs_pod_and_reboots() -> Result<()> {
    check_master_pod_and_reboot("pi2", "rpi-2")
}

/// On a new system, only mDNS, DHCP clients and the agent accept packets from the network. SSH is off, and no
/// account has a password.
#[test]
#[ignore = "slow: hack/test --release"]
fn new_system_has_no_open_ports_or_passwords() -> Result<()> {
    let mut guest = Guest::new("quiet", "rpi-3", MachineType::Virt, GuestNetwork::UserMode)?;
    guest.power_on()?;
    guest.wait_for_shell()?;
    check_system_is_healthy(&mut guest)?;
    let listeners = guest.run_successfully("ss -Hltun", MINUTE)?;
    for line in listeners.lines() {
        let local = line.split_whitespace().nth(4).unwrap_or_default();
        // Expected ports: mDNS, the DHCP clients, the agent's port for requests of other nodes, and the node's page.
        let is_expected_port =
            [":5353", ":68", ":546", ":6443", ":8080"].iter().any(|port| local.ends_with(port));
        let is_loopback = local.starts_with("127.") || local.starts_with("[::1]");
        assert!(is_expected_port || is_loopback, "unexpected listener {line} in:\n{listeners}");
    }
    let shadow = guest.run_successfully("cut -d: -f2 /etc/shadow | sort -u", MINUTE)?;
    assert!(shadow.lines().all(|hash| hash.starts_with('*') || hash.starts_with('!')), "{shadow}");
    Ok(())
}

#[test]
#[ignore = "slow: hack/test --release"]
fn x86_card_shows_its_mistakes_and_later_the_time_of_a_power_cut() -> Result<()> {
    const READ_PAGE: &str =
        r"(exec 3<>/dev/tcp/10.0.2.15/8080 && printf 'GET / HTTP/1.0\r\n\r\n' >&3 && cat <&3)";
    let mut guest = Guest::new("setup-page", X86_BOARD, MachineType::Virt, GuestNetwork::UserMode)?;
    for (settings, name, mistake) in [
        (
            "hostname = \"node1\"\nrole = \"hunter2\n",
            "bramble-",
            "Line 2 of bramble.toml: the line is not valid TOML",
        ),
        ("hostname = \"node1\"\nrole = \"worker hunter2\"\n", "node1", "Line 2 of bramble.toml: role: "),
    ] {
        guest.card.write_boot_file("bramble.toml", settings.as_bytes())?;
        guest.power_on()?;
        guest.wait_for_shell()?;
        let page = guest.wait_for_output(READ_PAGE, "<dd>10.0.2.15<", 3 * MINUTE)?;
        assert!(
            page.contains(&format!("<dd>{name}")) && page.contains(mistake) && !page.contains("hunter2"),
            "{page}"
        );
        // The screen has logged in before the agent ran.
        guest.wait_for_output("cat /dev/vcs1", "status page: http://10.0.2.15:8080/", 3 * MINUTE)?;
        guest.start_shutdown()?;
        guest.wait_until_off()?;
    }
    guest.card.write_boot_file("bramble.toml", b"hostname = \"node1\"\nrole = \"master\"\n")?;
    guest.power_on()?;
    guest.wait_for_shell()?;
    guest.wait_for_output(READ_PAGE, "Nodes ready", 5 * MINUTE)?;
    guest.wait_for_output("bash -lic true", "role: master", MINUTE)?;
    guest.run_successfully("sync", MINUTE)?;
    guest.power_off();
    guest.power_on()?;
    guest.wait_for_shell()?;
    guest.wait_for_output(READ_PAGE, "Started after a power cut", 5 * MINUTE)?;
    let info = guest.run_successfully("kube-config info --json", MINUTE)?;
    let listed =
        serde_json::from_str::<serde_json::Value>(&info)?["clusterProblems"]["history"][0]["time"].as_i64();
    let boot_time: i64 =
        guest.run_successfully("sed -n 's/^btime //p' /proc/stat", MINUTE)?.trim().parse()?;
    assert!(listed.is_some_and(|time| time.abs_diff(boot_time) <= 10), "{boot_time}: {info}");
    Ok(())
}

#[test]
#[ignore = "slow: hack/test --release"]
fn invalid_bramble_toml_is_reported_and_can_be_corrected() -> Result<()> {
    let mut guest = Guest::new("first-boot", "rpi-3", MachineType::Virt, GuestNetwork::UserMode)?;
    guest.card.write_boot_file("bramble.toml", b"hostname = \"node1\"\nrole = \"boss\"\n")?;
    guest.power_on()?;
    guest.wait_for_console_text("line 2: role: ", 5 * MINUTE)?;
    guest.wait_for_shell()?;
    check_system_is_healthy(&mut guest)?;
    guest.run_successfully("systemctl poweroff --no-block", MINUTE)?;
    guest.wait_until_off()?;
    let errors = String::from_utf8(guest.card.read_boot_file("bramble-errors.txt")?)?;
    assert!(errors.contains("line 2: role: "), "{errors}");
    let secret = "correct horse";
    let valid_settings =
        format!("hostname = \"node1\"\n[wifi]\ncountry = \"FI\"\nssid = \"x\"\npassword = \"{secret}\"\n");
    guest.card.write_boot_file("bramble.toml", valid_settings.as_bytes())?;
    guest.power_on()?;
    guest.wait_for_shell()?;
    assert_eq!(guest.run_successfully("uname -n", MINUTE)?.trim(), "node1");
    guest.power_off();
    assert!(!guest.card.has_boot_file("bramble-errors.txt"));
    let raw = std::fs::read(guest.card.card_path())?;
    let boot_partition = &raw[4 << 20..260 << 20];
    assert!(
        !boot_partition.windows(secret.len()).any(|bytes| bytes == secret.as_bytes()),
        "the Wi-Fi password is still on the boot partition"
    );
    Ok(())
}

/// A master that loses power while it runs has to start again without help.
#[test]
#[ignore = "slow: hack/test --release"]
fn x86_master_recovers_from_power_loss() -> Result<()> {
    let mut guest = Guest::new("plug", X86_BOARD, MachineType::Virt, GuestNetwork::UserMode)?;
    guest.card.write_boot_file("bramble.toml", b"role = \"master\"\n")?;
    guest.power_on()?;
    guest.wait_for_shell()?;
    guest.wait_for_output("kubectl get nodes", " Ready ", 4 * MINUTE)?;
    guest.run_successfully("kubectl create configmap kept --from-literal=a=b", MINUTE)?;
    guest.power_off();
    guest.power_on()?;
    guest.wait_for_shell()?;
    guest.wait_for_output("kubectl get configmap kept", "kept", Duration::from_secs(240))?;
    check_system_is_healthy(&mut guest)
}
