//! Two guests whose cards have the same cluster secret.

use std::time::Duration;

use anyhow::Result;
use qemu::guest_checks::{
    MINUTE, check_system_is_healthy, load_hello_image, wait_for_problem, with_output_on_error,
};
use qemu::{Guest, GuestNetwork, LinkConditions, MachineType, VirtualSwitch, X86_BOARD};
use serde_json::{Value, json};

/// This deadline only ends a test that hangs.
const WAIT_TIMEOUT: Duration = Duration::from_secs(900);
const MEMORY_LIMIT: u64 = 48 << 20;

fn create_node(switch: &VirtualSwitch, node_number: u8, role: &str) -> Result<Guest> {
    let name = format!("node{node_number}");
    let guest = Guest::new(
        &format!("cluster-{name}"),
        X86_BOARD,
        MachineType::Virt,
        GuestNetwork::Switch(switch.socket_path(), node_number),
    )?;
    let settings = format!(
        "hostname = \"{name}\"\nrole = \"{role}\"\ncluster_secret = \"all cards of this batch know it\"\n\
         [network]\naddress = [\"10.9.0.{node_number}/24\", \"fd09::{node_number}/64\"]\n"
    );
    guest.card.write_boot_file("bramble.toml", settings.as_bytes())?;
    Ok(guest)
}

fn command_to_find_ready_node(name: &str) -> String {
    format!("kubectl get node {name} --no-headers | grep -w Ready")
}

/// The test of continuous integration for what only a card has: its boot, systemd and cgroup v2. Under emulation each
/// start of kubectl takes seconds, so the test polls the volume's file instead of the API.
#[test]
#[ignore = "slow: hack/test --ci"]
fn x86_smoke_cluster_keeps_a_limited_pod_and_its_volume_across_a_reboot() -> Result<()> {
    let switch = VirtualSwitch::new()?;
    let mut master = create_node(&switch, 1, "master")?;
    let mut worker = create_node(&switch, 2, "worker 10.9.0.1")?;
    let result = check_pod_across_reboot(&mut master, &mut worker);
    let journal = "journalctl -b -u bramble --no-pager | tail -n 30";
    let result = with_output_on_error(result, &mut worker, journal);
    with_output_on_error(result, &mut master, &format!("{journal}; kubectl describe pvc,pods | tail -n 50"))
}

fn check_pod_across_reboot(master: &mut Guest, worker: &mut Guest) -> Result<()> {
    boot_cards([master, worker])?;
    // The next steps need the agent of a worker that has joined, the master's API, and the pod's service account.
    master.wait_for_success("kubectl get node/node2 serviceaccount/default", WAIT_TIMEOUT)?;
    load_hello_image(worker)?;
    master.write_file("/root/objects.json", &pod_and_claim().to_string())?;
    master.run_successfully("kubectl create --validate=false -f /root/objects.json", WAIT_TIMEOUT)?;
    check_needs_of_home_applications(master)?;
    let first_line = wait_for_line_of_this_boot(worker)?;
    check_encryption([master, worker])?;

    worker.start_shutdown()?;
    master.start_shutdown()?;
    worker.wait_until_off()?;
    master.wait_until_off()?;
    boot_cards([master, worker])?;
    let second_line = wait_for_line_of_this_boot(worker)?;
    assert_ne!(first_line, second_line);
    // The log comes through the master's API from the worker's kubelet, so the cluster has formed again.
    let log = master.wait_for_output("kubectl logs writer", &second_line, WAIT_TIMEOUT)?;
    assert!(log.contains(&first_line), "the volume has lost {first_line:?}: {log}");
    check_encryption([master, worker])
}

/// Each card reaches the kubelet of the other at the gateway of its pods, and does so through WireGuard.
fn check_encryption(cards: [&mut Guest; 2]) -> Result<()> {
    for (card, other_gateway) in cards.into_iter().zip(["10.1.1.1", "10.1.0.1"]) {
        card.wait_for_output(&format!("ip route get {other_gateway}"), "dev bramble.wg", WAIT_TIMEOUT)?;
        card.wait_for_success(
            &format!("timeout 5 bash -c ': </dev/tcp/{other_gateway}/10250'"),
            WAIT_TIMEOUT,
        )?;
    }
    Ok(())
}

/// Pi-hole needs port 53, and Docker, VPN clients and fail2ban need the modules.
fn check_needs_of_home_applications(master: &mut Guest) -> Result<()> {
    for (name, address) in [("kubernetes.default.svc", "10."), ("node2.local", "10.9.0.2")] {
        master.wait_for_output(&format!("getent ahostsv4 {name}"), address, WAIT_TIMEOUT)?;
    }
    master.run_successfully("(: </dev/tcp/127.0.0.53/53 && : </dev/tcp/127.0.0.98/53)", MINUTE)?;
    let sockets = master.run_successfully("ss -Hantu", MINUTE)?;
    let addresses: Vec<&str> = sockets.lines().filter_map(|line| line.split_whitespace().nth(4)).collect();
    assert!(!addresses.is_empty() && !addresses.iter().any(|address| address.ends_with(":53")), "{sockets}");
    // The kernel requests modules by these names and aliases.
    let modules = "ip{,6}table_{raw,mangle,nat,filter} nft_compat nft-expr-{2,10}-fib ip_set_hash:{ip,net} nf_log_syslog \
                   ip{,6}t_{REJECT,MASQUERADE,MARK,CONNMARK,TCPMSS,addrtype,comment,conntrack,multiport,rpfilter,set}";
    master.run_successfully(&format!("modprobe --all --dry-run {modules}"), MINUTE).map(drop)
}

/// A kernel with `emergency_ro` can still read the volume, which then moves. Linux 6.12 shuts the file system down, and the
/// volume continues from its copy.
#[test]
#[ignore = "slow: hack/test --release"]
fn x86_failed_card_gives_up_its_pod_and_its_volume() -> Result<()> {
    let switch = VirtualSwitch::new()?;
    // Other numbers than in the test above give the guests their own files.
    let mut master = create_node(&switch, 3, "master")?;
    let mut worker = create_node(&switch, 4, "worker 10.9.0.3")?;
    let result = check_failed_card(&mut master, &mut worker);
    let result = with_output_on_error(
        result,
        &mut worker,
        "grep ext4 /proc/mounts; journalctl -b --no-pager | tail -n 40",
    );
    with_output_on_error(result, &mut master, "kube-config info; kubectl describe pods | tail -n 30")
}

fn check_failed_card(master: &mut Guest, worker: &mut Guest) -> Result<()> {
    const READ_NODE_SPEC: &str = "kubectl get node node4 -o jsonpath={.spec}; echo";
    boot_cards([master, worker])?;
    master.wait_for_success(
        "kubectl get node/node4 serviceaccount/default && kubectl cordon node3",
        WAIT_TIMEOUT,
    )?;
    load_hello_image(master)?;
    load_hello_image(worker)?;
    let mut objects = pod_and_claim();
    objects["items"][0]["metadata"]["annotations"] =
        json!({"bramble.io/copy-interval": "10s", "bramble.io/recover-after": "10s"});
    let (spec, labels) = (&objects["items"][1]["spec"], json!({"app": "writer"}));
    objects["items"][1] = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "writer"}, "spec": {
        "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels},
            "spec": {"containers": spec["containers"], "volumes": spec["volumes"]}}}});
    master.write_file("/root/objects.json", &objects.to_string())?;
    master.run_successfully("kubectl create --validate=false -f /root/objects.json", WAIT_TIMEOUT)?;
    let first_line = wait_for_line_of_this_boot(worker)?;
    master.run_successfully("kubectl uncordon node3", WAIT_TIMEOUT)?;
    master.wait_for_success("ls /var/lib/bramble/volumes/.copies/*/info", WAIT_TIMEOUT)?;

    let fail_card =
        "sync && mount -o remount,errors=remount-ro /var && echo worn >/sys/fs/ext4/vda4/trigger_fs_error";
    worker.run_successfully(&format!("{fail_card} && ! touch /var/probe"), MINUTE)?;
    master.wait_for_json(READ_NODE_SPEC, 3 * MINUTE, |spec| spec["taints"][0]["effect"] == "NoSchedule")?;
    wait_for_problem(master, "read-only-disk", "/dev/vda4")?;
    wait_for_line_of_this_boot(master)?;
    master.wait_for_output("kubectl logs writer-0", &first_line, 3 * MINUTE)?;

    worker.reboot()?;
    master.wait_for_json(READ_NODE_SPEC, WAIT_TIMEOUT, |spec| spec["taints"][0].is_null())?;
    worker.wait_for_count("cat /sys/fs/ext4/vda4/errors_count", 0, MINUTE)
}

/// Only a card has a systemd that really stops the machine.
#[test]
#[ignore = "slow: hack/test --release"]
fn x86_cluster_reboots_and_switches_off_on_command() -> Result<()> {
    let switch = VirtualSwitch::new()?;
    let mut master = create_node(&switch, 5, "master")?;
    let mut worker = create_node(&switch, 6, "worker 10.9.0.5")?;
    let result = check_planned_stops(&mut master, &mut worker);
    let journal = "cat /root/command.log; journalctl -b -u bramble --no-pager | tail -n 30";
    let result = with_output_on_error(result, &mut worker, journal);
    with_output_on_error(result, &mut master, &format!("{journal}; kube-config info"))
}

fn check_planned_stops(master: &mut Guest, worker: &mut Guest) -> Result<()> {
    const VOLUME: &str = "/var/lib/bramble/volumes/pvc-*";
    const READ_UID: &str = "kubectl get pod writer -o jsonpath={.metadata.uid}; echo";
    const COUNT_MARKS: &str =
        "kubectl get nodes -o json | grep -c -e '\"bramble.io/planned-stop' -e unschedulable";
    boot_cards([master, worker])?;
    master.wait_for_success("kubectl get node/node6 serviceaccount/default", WAIT_TIMEOUT)?;
    load_hello_image(worker)?;
    let mut objects = pod_and_claim();
    let spec = &mut objects["items"][1]["spec"];
    spec["nodeSelector"]["kubernetes.io/hostname"] = json!("node6");
    spec["tolerations"] = json!([]);
    spec["terminationGracePeriodSeconds"] = json!(120);
    spec["containers"][0]["command"][2] = json!(
        "exec 3<> <(:); trap 'while [ -e /data/hold ]; do read -t 1 -u 3; done; echo last-write >>/data/stops; exit' TERM; \
         echo >>/data/starts; while :; do read -t 1 -u 3; done"
    );
    master.write_file("/root/objects.json", &objects.to_string())?;
    master.run_successfully("kubectl create --validate=false -f /root/objects.json", WAIT_TIMEOUT)?;
    let wait_for_start = |master: &mut Guest, worker: &mut Guest, count| {
        worker.wait_for_count(&format!("cat {VOLUME}/starts | wc -l"), count, WAIT_TIMEOUT)?;
        master.wait_for_count(COUNT_MARKS, 0, WAIT_TIMEOUT)?;
        master.run_successfully(READ_UID, WAIT_TIMEOUT)
    };
    let uid = wait_for_start(master, worker, 1)?;

    // The pod starts again after Ctrl+C.
    worker.run_successfully(&format!("(cd {VOLUME} && touch hold)"), MINUTE)?;
    master.run_successfully("{ kube-config shutdown --yes >/root/command.log 2>&1 & }", MINUTE)?;
    master.wait_for_count(COUNT_MARKS, 2, WAIT_TIMEOUT)?;
    master
        .run_successfully("kill -INT $! && ! wait $! && grep interrupted /root/command.log", WAIT_TIMEOUT)?;
    worker.run_successfully(&format!("rm {VOLUME}/hold"), MINUTE)?;
    assert_eq!(wait_for_start(master, worker, 2)?, uid);

    // The command outlives its terminal.
    master.run_successfully("{ kube-config reboot --all >/root/command.log 2>&1 & }", MINUTE)?;
    master.wait_for_success("grep 'node6: rebooting' /root/command.log && kill -HUP $!", WAIT_TIMEOUT)?;
    worker.wait_for_reboot(WAIT_TIMEOUT)?;
    master.wait_for_reboot(WAIT_TIMEOUT)?;
    assert_eq!(wait_for_start(master, worker, 3)?, uid);

    worker.run_successfully("kube-config shutdown --yes", WAIT_TIMEOUT)?;
    worker.wait_until_off()?;
    master.wait_for_reboot(WAIT_TIMEOUT)?;
    // The worker is late. Its copy has the write of each stop, and its absence is no problem.
    master.wait_for_count("kube-config volume export data - | grep -ac last-write", 3, WAIT_TIMEOUT)?;
    master.wait_for_output("kubectl get node node6", "NotReady", WAIT_TIMEOUT)?;
    let info = master.wait_for_json("kube-config info --json", WAIT_TIMEOUT, |info| {
        info["clusterProblems"]["isComplete"] == true
    })?;
    let problems = info["clusterProblems"]["problems"].to_string();
    assert!(!problems.contains("node6") && !problems.contains("writer"), "{problems}");
    worker.power_on()?;
    worker.wait_for_shell()?;
    assert_eq!(wait_for_start(master, worker, 4)?, uid);
    Ok(())
}

fn boot_cards(mut guests: [&mut Guest; 2]) -> Result<()> {
    guests.iter_mut().try_for_each(|guest| guest.power_on())?;
    for guest in guests {
        guest.wait_for_shell()?;
        check_system_is_healthy(guest)?;
    }
    Ok(())
}

/// A pod on the worker. At each start, it appends the boot's ID and its memory limit to a file in its volume, and
/// prints the file.
fn pod_and_claim() -> Value {
    let script = "echo $(</proc/sys/kernel/random/boot_id) $(</sys/fs/cgroup/memory.max) >>/data/starts; \
                  echo \"$(</data/starts)\"; trap exit TERM; exec 3<> <(:); while :; do read -t 1 -u 3; done";
    let container = json!({"name": "c", "image": "example.org/hello:1", "imagePullPolicy": "Never",
        "command": ["/bin/bash", "-c", script], "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        "resources": {"limits": {"memory": MEMORY_LIMIT.to_string()}}});
    json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "4Mi"}}}},
        {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "writer"}, "spec": {
            "containers": [container], "nodeSelector": {"kubernetes.io/hostname": "node2"},
            // A slow reboot must not get the pod evicted.
            "tolerations": [{"operator": "Exists", "effect": "NoExecute"}],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]}},
    ]})
}

/// Waits until the pod has started since the worker booted, checks its limit, and returns its line.
fn wait_for_line_of_this_boot(worker: &mut Guest) -> Result<String> {
    let boot_id = worker.run_successfully("cat /proc/sys/kernel/random/boot_id", WAIT_TIMEOUT)?;
    let boot_id = boot_id.trim();
    let find_line = format!("grep -hm1 {boot_id} /var/lib/bramble/volumes/pvc-*/starts");
    let line = worker.wait_for_success(&find_line, WAIT_TIMEOUT)?.trim().to_owned();
    assert_eq!(line, format!("{boot_id} {MEMORY_LIMIT}"));
    Ok(line)
}

/// A node needs only the master's address to join. The cluster has to detect and survive a lost connection,
/// and to work over a bad one.
#[test]
#[ignore = "slow: hack/test --release"]
fn x86_cluster_survives_a_lost_and_a_bad_connection() -> Result<()> {
    let switch = VirtualSwitch::new()?;
    let mut master = create_node(&switch, 1, "master")?;
    let mut worker = create_node(&switch, 2, "worker 10.9.0.1")?;
    master.power_on()?;
    worker.power_on()?;
    println!("a shell after {:?}", master.wait_for_shell()?);
    worker.wait_for_shell()?;
    master.wait_for_output(&command_to_find_ready_node("node1"), "node1", WAIT_TIMEOUT)?;
    let result = master.wait_for_output(&command_to_find_ready_node("node2"), "node2", WAIT_TIMEOUT);
    with_output_on_error(result, &mut worker, "cat /boot/bramble-errors.txt; kube-config info; ip -br addr")?;
    check_addresses_and_names(&mut worker)?;
    check_lost_connection(&switch, &mut master, &mut worker)?;
    worker.wait_for_count("kubectl get nodes --no-headers | grep -cw Ready", 2, WAIT_TIMEOUT)?;
    check_bad_connection(&switch, &mut master, &mut worker)
}

/// Checks the configured addresses, and that mDNS resolves names without a DNS server.
fn check_addresses_and_names(worker: &mut Guest) -> Result<()> {
    worker.run_successfully("ping -c 3 fd09::1", WAIT_TIMEOUT)?;
    for (name, address) in [("node1.local", "10.9.0.1"), ("bramble.local", "10.9.0.")] {
        worker.wait_for_output(&format!("getent ahostsv4 {name}"), address, WAIT_TIMEOUT)?;
    }
    Ok(())
}

fn check_lost_connection(switch: &VirtualSwitch, master: &mut Guest, worker: &mut Guest) -> Result<()> {
    switch.set_disconnected(true);
    let find_not_ready_node = "kubectl get node node2 --no-headers | grep -w NotReady";
    master.wait_for_output(find_not_ready_node, "node2", Duration::from_secs(90))?;
    switch.set_disconnected(false);
    master.wait_for_output(&command_to_find_ready_node("node2"), "node2", WAIT_TIMEOUT)?;
    worker.wait_for_output("kube-config info", "leader: node1", WAIT_TIMEOUT)?;
    Ok(())
}

/// A connection like bad Wi-Fi: every tenth frame is lost, and each frame takes 20 ms.
fn check_bad_connection(switch: &VirtualSwitch, master: &mut Guest, worker: &mut Guest) -> Result<()> {
    let initial_lost_frames = switch.lost_frames();
    switch.set_conditions(LinkConditions {
        loss_percent: 10,
        delay: Duration::from_millis(20),
        ..LinkConditions::default()
    });
    for number in 0..3 {
        worker.run_successfully(
            &format!("kubectl create configmap kept-{number} --from-literal=a=b"),
            WAIT_TIMEOUT,
        )?;
        master.wait_for_output(&format!("kubectl get configmap kept-{number}"), "kept", WAIT_TIMEOUT)?;
    }
    let states = master.run_successfully("kubectl get nodes --no-headers", WAIT_TIMEOUT)?;
    assert_eq!(states.matches(" Ready ").count(), 2, "{states}");
    assert!(
        switch.lost_frames() > initial_lost_frames + 10,
        "the connection has to be bad, but only {} frames were lost",
        switch.lost_frames() - initial_lost_frames
    );
    switch.set_conditions(LinkConditions::default());
    Ok(())
}
