//! Runs `kube-config upgrade` on booted images, with the update bundle of the newest image.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::sync::mpsc;

use anyhow::{Context, Result};
use boot_slots::{BootState, Slot, SpareSlot};
use qemu::guest_checks::{
    MINUTE, check_system_is_healthy, create_pod_with_volume, load_hello_image, wait_for_available_update,
    wait_for_network, wait_for_pod_starts, wait_for_problem, wait_for_scheduled_backup, with_output_on_error,
};
use qemu::{FileServer, Guest, GuestNetwork, HOST_ADDRESS, MachineType, SdCard, VirtualSwitch, X86_BOARD};
use serde_json::json;

const COUNT_READY_NODES: &str = "kubectl get nodes --no-headers | grep -cw Ready";
const COUNT_OLDER_NODES: &str = "kubectl get nodes -o wide | grep -w Ready | grep -c 'Bramble 0.0.1-rc1 '";
const MASTER_ROLE: &str = "role = \"master\"";
const WORKER_ROLE: &str = "role = \"worker 10.9.0.1\"";

fn running_slot(guest: &mut Guest) -> Result<String> {
    guest
        .run_successfully("grep -o 'bramble.slot=.' /proc/cmdline", MINUTE)
        .map(|text| text.trim().to_owned())
}

#[test]
#[ignore = "slow: hack/test --release"]
fn upgrade_is_kept_when_the_agent_is_healthy() -> Result<()> {
    let mut guest = Guest::new("upgrade", "rpi-3", MachineType::Virt, GuestNetwork::UserMode)?;
    let server = FileServer::start(guest.card.update_bundle()?)?;
    guest.power_on()?;
    guest.wait_for_shell()?;
    wait_for_network(&mut guest)?;
    guest.run_successfully("echo kept > /data/kept", MINUTE)?;
    let output = guest.run_command("kube-config upgrade --fall-back", MINUTE)?;
    assert!(output.code != 0 && output.text.contains("nothing to fall back to"), "{}", output.text);

    // If the download breaks off, the running system must not change.
    server.truncate_responses(20 << 20);
    let command = format!("kube-config upgrade {} --no-reboot", server.url("10.0.2.2"));
    let output = guest.run_command(&command, 15 * MINUTE)?;
    // The first part of the bundle was already written when the download broke off.
    assert!(output.code != 0 && output.text.contains("B/s"), "{}", output.text);
    let status = guest.run_successfully("kube-config upgrade --status", MINUTE)?;
    assert!(status.contains("slot a (running): good"), "{status}");
    assert!(status.contains("slot b: holds no complete system"), "{status}");
    server.truncate_responses(u64::MAX);

    println!("{}", guest.run_successfully(&command, 15 * MINUTE)?);
    guest.reboot()?;
    assert_eq!(running_slot(&mut guest)?, "bramble.slot=b");
    guest.wait_for_output("kube-config upgrade --status", "slot b (running): good", 15 * MINUTE)?;
    check_system_is_healthy(&mut guest)?;
    assert_eq!(guest.run_successfully("cat /data/kept", MINUTE)?.trim(), "kept");
    assert_eq!(
        guest.card.boot_state()?.map(|state| (state.good, state.spare)),
        Some((Slot::B, SpareSlot::Complete))
    );
    guest
        .run_successfully("findmnt -no OPTIONS /boot | grep -w ro", MINUTE)
        .context("the boot partition is not read-only after the upgrade")?;
    // Falls back to the older system.
    guest.run_successfully("kube-config upgrade --fall-back --no-reboot", MINUTE)?;
    guest.reboot()?;
    assert_eq!(running_slot(&mut guest)?, "bramble.slot=a");
    guest.wait_for_output("kube-config upgrade --status", "slot a (running): good", 15 * MINUTE)?;
    Ok(())
}

/// Creates a card whose `bramble.toml` has these top-level `settings`, too.
fn create_node(switch: &VirtualSwitch, number: u8, settings: &str) -> Result<Guest> {
    let name = format!("node{number}");
    let network = GuestNetwork::Switch(switch.socket_path(), number);
    let guest = Guest::new(&format!("upgrade-{name}"), X86_BOARD, MachineType::Virt, network)?;
    let settings = format!(
        "hostname = \"{name}\"\n{settings}\ncluster_secret = \"all cards of this batch know it\"\n\
         [network]\naddress = \"10.9.0.{number}/24\"\n"
    );
    guest.card.write_boot_file("bramble.toml", settings.as_bytes())?;
    Ok(guest)
}

/// A pod on the second node that appends a line to a file of the node whenever it starts.
const DEPLOYMENT_ON_NODE2: &str = r#"{"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "notes"},
"spec": {"replicas": 1, "selector": {"matchLabels": {"app": "notes"}}, "template": {"metadata": {"labels": {"app": "notes"}},
"spec": {"nodeSelector": {"kubernetes.io/hostname": "node2"}, "terminationGracePeriodSeconds": 1,
"containers": [{"name": "notes", "image": "example.org/hello:1", "imagePullPolicy": "Never",
"command": ["/bin/bash", "-c", "echo started >> /kept/notes; coproc read; wait"],
"volumeMounts": [{"name": "kept", "mountPath": "/kept"}]}],
"volumes": [{"name": "kept", "hostPath": {"path": "/data/notes", "type": "DirectoryOrCreate"}}]}}}}"#;

fn wait_for_deployment(guest: &mut Guest) -> Result<()> {
    let command = "kubectl get deployment notes -o jsonpath='{.status.availableReplicas}'";
    let result = guest.wait_for_count(command, 1, 5 * MINUTE);
    with_output_on_error(result, guest, "kubectl get nodes,pods,events -o wide")
}

/// Writes to the API every two seconds, and records when each write was acknowledged, in seconds since boot.
/// All writes use one `kubectl proxy`: an emulated kubectl needs ten seconds to start, and a new one for each
/// write would take the processor from the agent.
const RECORD_API_WRITES: &str = r#"
kubectl proxy --port=8001 &
write() (
  body="{\"data\": {\"written\": \"$1\"}}"
  exec 3<>/dev/tcp/127.0.0.1/8001 || exit
  printf "%s\r\n" "PATCH /api/v1/namespaces/default/configmaps/before HTTP/1.0" "Host: localhost" \
    "Content-Type: application/merge-patch+json" "Content-Length: ${#body}" "" >&3
  printf %s "$body" >&3
  read -r -t 10 _ status _ <&3 && [ "$status" = 200 ]
)
while sleep 2; do
  write $SECONDS && read -r uptime _ </proc/uptime && echo "${uptime%.*}" >>/data/writes
done
"#;

/// Returns the median and the longest time between two acknowledged writes, in seconds.
fn write_gaps(times: &str) -> Result<(u64, u64)> {
    let times = times.lines().map(str::parse).collect::<Result<Vec<u64>, _>>()?;
    let mut gaps: Vec<u64> = times.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).collect();
    gaps.sort_unstable();
    let longest = *gaps.last().context("no write was acknowledged")?;
    Ok((gaps[gaps.len() / 2], longest))
}

/// The first upgrade fails on one node, which must stop it before it changes another node. The second one
/// drains and upgrades the nodes one after the other, while a majority keeps running. No data may be lost.
#[test]
#[ignore = "slow: hack/test --release"]
fn x86_cluster_is_upgraded_node_by_node() -> Result<()> {
    let switch = VirtualSwitch::with_host()?;
    let mut master = create_node(&switch, 1, MASTER_ROLE)?;
    let mut workers = [create_node(&switch, 2, WORKER_ROLE)?, create_node(&switch, 3, WORKER_ROLE)?];
    let server = FileServer::start(master.card.update_bundle()?)?;
    master.power_on()?;
    master.wait_for_shell()?;
    for worker in &mut workers {
        worker.power_on()?;
        worker.wait_for_shell()?;
    }
    master.wait_for_count(COUNT_READY_NODES, 3, 10 * MINUTE)?;
    master.wait_for_count("kube-config info | sed -n 's/^voters: //p' | wc -w", 3, 5 * MINUTE)?;
    load_hello_image(&mut workers[0])?;
    master.run_successfully(&format!("cat > /root/notes.json <<'E'\n{DEPLOYMENT_ON_NODE2}\nE"), MINUTE)?;
    master.run_successfully("kubectl apply -f /root/notes.json", MINUTE)?;
    master.run_successfully("kubectl create configmap before --from-literal=a=b", MINUTE)?;
    wait_for_deployment(&mut master)?;

    let command = format!("kube-config upgrade {} --cluster --yes", server.url(HOST_ADDRESS));
    server.truncate_responses(20 << 20);
    let output = master.run_command(&command, 15 * MINUTE)?;
    assert!(output.code != 0 && output.text.contains("node2: "), "{}", output.text);
    let has_drained_others =
        ["node1: draining", "node3: draining"].iter().any(|text| output.text.contains(text));
    assert!(output.text.contains("not touched") && !has_drained_others, "{}", output.text);
    let output = master.run_command("kubectl get nodes --no-headers | grep SchedulingDisabled", MINUTE)?;
    assert_ne!(output.code, 0, "a node stays cordoned: {}", output.text);
    wait_for_deployment(&mut master)?;
    server.truncate_responses(u64::MAX);

    master.write_file("/root/record-writes", RECORD_API_WRITES)?;
    master.run_successfully("(bash /root/record-writes > /dev/null 2>&1 &)", MINUTE)?;
    master.wait_for_output("test -s /data/writes && echo written", "written", 2 * MINUTE)?;
    master.run_successfully(&format!("({command} > /root/upgrade.log 2>&1 &)"), MINUTE)?;
    for worker in &mut workers {
        worker.wait_for_reboot(20 * MINUTE)?;
        assert_eq!(running_slot(worker)?, "bramble.slot=b");
    }
    master.wait_for_reboot(30 * MINUTE)?;
    assert_eq!(running_slot(&mut master)?, "bramble.slot=b");
    // If the command is repeated, it continues, and at the end reports that all nodes are done. Before that,
    // the last node is still on trial.
    master.wait_for_output(&command, "All 3 nodes are done", 20 * MINUTE)?;
    let log = master.run_successfully("cat /root/upgrade.log", MINUTE)?;
    let position = |text: &str| log.find(text).with_context(|| format!("{text}: {log}"));
    let order =
        ["node2", "node3", "node1"].map(|node| [format!("{node}: draining"), format!("{node}: upgrading")]);
    let order = order.iter().flatten().map(|text| position(text)).collect::<Result<Vec<_>>>()?;
    assert!(order.is_sorted(), "{log}");
    // Without a majority, the gap would be as long as a reboot, which takes minutes.
    let (median, longest) = write_gaps(&master.run_successfully("cat /data/writes", MINUTE)?)?;
    println!("from write to write: {median} s, at most {longest} s");
    assert!(longest < median + 30, "no write succeeded for {longest} s");

    for guest in workers.iter_mut().chain([&mut master]) {
        let status = guest.run_successfully("kube-config upgrade --status", MINUTE)?;
        assert!(status.contains("slot b (running): good"), "{status}");
    }
    master.wait_for_count(COUNT_READY_NODES, 3, 5 * MINUTE)?;
    let output = master.run_command("kubectl get nodes --no-headers | grep SchedulingDisabled", MINUTE)?;
    assert_ne!(output.code, 0, "a node stays cordoned: {}", output.text);
    wait_for_deployment(&mut master)?;
    master.run_successfully("kubectl get configmap before", MINUTE)?;
    // The pod started once at first and once after each drain, and its file has every line.
    let notes = workers[0].run_successfully("grep -c started /data/notes/notes", MINUTE)?;
    assert!(notes.trim().parse::<u32>()? >= 3, "{notes}");
    Ok(())
}

/// Prints the notices of the status page about updates, and then `end`.
const READ_NOTICES: &str = concat!(
    r"(exec 3<>/dev/tcp/127.0.0.1/8080 && printf 'GET / HTTP/1.0\r\n\r\n' >&3 && cat <&3)",
    r" | sed -n '/Bramble .*is available\|check for updates/s/<[^>]*>//gp; s|.*</html>.*|end|p'",
);

/// Makes a guest report an older version until its next boot, so that no second image is needed. A final release would not
/// be offered the development build.
fn simulate_older_version(guest: &mut Guest, version: &str) -> Result<()> {
    let command = format!(
        "sed 's/{version}/0.0.1-rc1/' /usr/lib/os-release >/run/os-release \
         && mount --bind /run/os-release /usr/lib/os-release && systemctl restart bramble"
    );
    guest.run_successfully(&command, 3 * MINUTE).map(drop)
}

fn index_with_bundle(version: &str, url: &str) -> String {
    let bundle = json!({"version": version, "board": X86_BOARD, "url": url});
    json!({"format": "bramble-update-index/1", "bundles": [bundle]}).to_string()
}

/// The index and the bundle are files of the master, from which the worker has to fetch its update.
#[test]
#[ignore = "slow: hack/test --release"]
fn x86_cluster_is_upgraded_from_an_index_on_the_master() -> Result<()> {
    let switch = VirtualSwitch::with_host()?;
    let settings = format!("{MASTER_ROLE}\nupdate_index = \"/root/update-index.json\"");
    let mut master = create_node(&switch, 1, &settings)?;
    let mut worker = create_node(&switch, 2, WORKER_ROLE)?;
    let bundle = master.card.update_bundle()?;
    let drive = format!("if=none,id=bundle,format=raw,readonly=on,file={}", bundle.display());
    master.add_qemu_arguments(&["-drive", &drive, "-device", "virtio-blk-pci,drive=bundle"]);
    master.power_on()?;
    worker.power_on()?;
    master.wait_for_shell()?;
    worker.wait_for_shell()?;
    master.wait_for_count(COUNT_READY_NODES, 2, 10 * MINUTE)?;
    master.wait_for_output(READ_NOTICES, "The check for updates fails on node1.", 3 * MINUTE)?;
    let output = master.run_command("kube-config upgrade --check", MINUTE)?;
    assert!(output.code != 0 && output.text.contains("/root/update-index.json"), "{}", output.text);

    let version = master.run_successfully("(. /etc/os-release && echo $IMAGE_VERSION)", MINUTE)?;
    let version = version.trim();
    master.run_successfully("cat /dev/vdb >/root/new.update", 3 * MINUTE)?;
    master.write_file("/root/update-index.json", &index_with_bundle(version, "new.update"))?;
    assert!(master.run_successfully("kube-config upgrade --check", MINUTE)?.contains("up to date"));
    simulate_older_version(&mut worker, version)?;
    simulate_older_version(&mut master, version)?;
    wait_for_available_update(&mut master, version)?;
    master.wait_for_output(READ_NOTICES, "A newer Bramble is available for node1.", 3 * MINUTE)?;

    let web_index = master.card.directory().join("update-index.json");
    let bundle_url = FileServer::start(bundle)?.url(HOST_ADDRESS);
    fs::write(&web_index, index_with_bundle(version, &bundle_url))?;
    let command =
        format!("kube-config upgrade --check --index {}", FileServer::start(web_index)?.url(HOST_ADDRESS));
    let output = master.run_successfully(&command, MINUTE)?;
    assert!(output.contains(&format!("Version {version} is available: {bundle_url}")), "{output}");

    master.wait_for_count(COUNT_OLDER_NODES, 2, 3 * MINUTE)?;
    master.run_successfully(
        "(kube-config upgrade --cluster --yes </dev/null >/root/first.log 2>&1 &)",
        MINUTE,
    )?;
    let log = master.wait_for_output("cat /root/first.log", "node2: upgrading", 5 * MINUTE)?;
    assert!(log.contains("The cluster's state was copied first"), "{log}");
    // The agent serves the bundle, so the worker's download outlives the command.
    master.run_successfully("kill -INT $(pgrep -fx 'kube-config upgrade --cluster --yes')", MINUTE)?;
    master.wait_for_output("cat /root/first.log", "stops before the next node", MINUTE)?;
    master.run_successfully(
        "(kube-config upgrade --cluster --yes </dev/null >/root/upgrade.log 2>&1 &)",
        MINUTE,
    )?;
    master.wait_for_output("cat /root/upgrade.log", "node2: upgrading", 3 * MINUTE)?;
    // A closed SSH connection sends this signal.
    master.run_successfully("kill -HUP $(pgrep -fx 'kube-config upgrade --cluster --yes')", MINUTE)?;
    master.wait_for_output("kube-config upgrade --status", "cluster upgrade: running; node2", MINUTE)?;
    with_output_on_error(worker.wait_for_reboot(10 * MINUTE), &mut master, "cat /root/upgrade.log")?;
    master.wait_for_reboot(20 * MINUTE)?;
    for guest in [&mut worker, &mut master] {
        wait_until_slot_b_is_good(guest)?;
    }
    let log = master.run_successfully("cat /root/upgrade.log", MINUTE)?;
    assert!(log.contains("1 of 2 nodes are done") && log.contains("node1: the update is installed"), "{log}");
    master.wait_for_output("bash -lic true", "cluster upgrade: All 2 nodes are done", 5 * MINUTE)?;
    let output =
        master.wait_for_output("kube-config upgrade --cluster", "All 2 nodes are done", 5 * MINUTE)?;
    assert!(output.contains("is up to date") && !output.contains("draining"), "{output}");
    master.wait_for_count(COUNT_READY_NODES, 2, 3 * MINUTE)?;
    master.wait_for_output(&format!("echo \"<$({READ_NOTICES})>\""), "<end>", 3 * MINUTE).map(drop)
}

/// Starts a webhook on the host. Returns its URL for the guests, and the requests.
fn start_webhook() -> Result<(String, mpsc::Receiver<String>)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("http://{HOST_ADDRESS}:{}/hook", listener.local_addr()?.port());
    let (sender, requests) = mpsc::channel();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            // The body is one JSON object without further braces.
            let bytes = std::io::BufReader::new(&stream).bytes().map_while(Result::ok);
            let _ = sender.send(bytes.map(char::from).take_while(|letter| *letter != '}').collect());
            let _ = stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n");
        }
    });
    Ok((url, requests))
}

fn wait_until_window_reaches(master: &mut Guest, node: &str) -> Result<()> {
    // Two backups and the first check precede the update. The pause leaves the processor to them.
    let result =
        master.wait_for_json("sleep 10; kube-config upgrade --window --json", 30 * MINUTE, |record| {
            record["running"]["currentNode"] == node
        });
    with_output_on_error(result, master, "kube-config info").map(drop)
}

fn wait_until_slot_b_is_good(guest: &mut Guest) -> Result<()> {
    let is_good = |status: &serde_json::Value| {
        status["slots"][1]["running"] == true && status["slots"][1]["state"] == "good"
    };
    guest.wait_for_json("kube-config upgrade --status --json", 10 * MINUTE, is_good).map(drop)
}

/// The only voter directs the update, and has to finish it after its own reboot. A nightly backup to the worker's disk is
/// running when the window opens.
#[test]
#[ignore = "slow: hack/test --release"]
fn x86_cluster_is_upgraded_in_its_window() -> Result<()> {
    const SHOW_WINDOW: &str = "kube-config upgrade --window";
    let switch = VirtualSwitch::with_host()?;
    let mut master = create_node(&switch, 1, &format!("{MASTER_ROLE}\ntimezone = \"Asia/Tokyo\""))?;
    let mut worker = create_node(&switch, 2, WORKER_ROLE)?;
    worker.add_usb_disk(128 << 20)?;
    master.power_on()?;
    worker.power_on()?;
    master.wait_for_shell()?;
    worker.wait_for_shell()?;
    master.wait_for_count(COUNT_READY_NODES, 2, 10 * MINUTE)?;
    let version = master.run_successfully("(. /etc/os-release && echo $IMAGE_VERSION)", MINUTE)?;
    let version = version.trim();
    simulate_older_version(&mut worker, version)?;
    simulate_older_version(&mut master, version)?;
    master.wait_for_count(COUNT_OLDER_NODES, 2, 3 * MINUTE)?;
    worker
        .run_successfully("mkfs.exfat -q /dev/sda && kube-config auto-backup enable /dev/sda", 15 * MINUTE)?;
    let (webhook, notifications) = start_webhook()?;
    master.run_successfully(&format!("kube-config notify --format json {webhook}"), MINUTE)?;

    let index = master.card.directory().join("update-index.json");
    let bundle_url = FileServer::start(master.card.update_bundle()?)?.url(HOST_ADDRESS);
    fs::write(&index, index_with_bundle(version, &bundle_url))?;
    let index_url = FileServer::start(index)?.url(HOST_ADDRESS);
    let open_window = format!("{SHOW_WINDOW} \"$(date '+%a %H:%M')\" --index {index_url}");
    let output = master.run_successfully(&open_window, MINUTE)?;
    assert!(output.contains("Asia/Tokyo") && output.contains("open now"), "{output}");
    wait_for_problem(&mut master, "UpdateHeldBack", "read a notice")?;
    master.run_successfully(
        &format!("$({SHOW_WINDOW} | grep -o 'kube-config upgrade --agree [0-9.]*[0-9]')"),
        MINUTE,
    )?;
    wait_for_problem(&mut master, "UpdateHeldBack", "No time server")?;

    master.run_successfully("kube-config auto-backup enable --at $(date -d 70sec +%R)", MINUTE)?;
    master.wait_for_json("kube-config auto-backup --json", 5 * MINUTE, |status| {
        status["backups"]["isRunning"] == true
    })?;
    // The guests reach no time server. systemd-timesyncd would create this file.
    master.run_successfully("install -D /dev/null /run/systemd/timesync/synchronized", MINUTE)?;
    master.run_successfully(&open_window, MINUTE)?;
    wait_until_window_reaches(&mut master, "node2")?;
    with_output_on_error(worker.wait_for_reboot(10 * MINUTE), &mut master, SHOW_WINDOW)?;
    wait_until_window_reaches(&mut master, "node1")?;
    master.wait_for_reboot(10 * MINUTE)?;
    let message = format!("Version {version} was installed on node1, node2. A backup was made first");
    master.wait_for_json(&format!("{SHOW_WINDOW} --json"), 15 * MINUTE, |record| {
        record["lastResult"]["outcome"] == "installed"
    })?;
    let output = master.run_successfully(SHOW_WINDOW, MINUTE)?;
    assert!(output.contains(&message), "{output}");
    for guest in [&mut worker, &mut master] {
        wait_until_slot_b_is_good(guest)?;
    }
    while !notifications.recv_timeout(3 * MINUTE).context("the result was not sent")?.contains(&message) {}
    wait_for_scheduled_backup(&mut master)?;
    master.wait_for_output("kube-config upgrade --window off", "window: off", MINUTE)?;
    check_requested_fall_back(&mut master, &mut worker)
}

/// Sends the request of a leader that has found a broken application. The leader would wait for a quarter of an hour first.
fn check_requested_fall_back(master: &mut Guest, worker: &mut Guest) -> Result<()> {
    let show = |name| {
        format!(r"kubectl get node node2 -o 'jsonpath={{.metadata.annotations.bramble\.io/{name}}}'; echo")
    };
    let upgrade = master.wait_for_json(&show("upgrade"), MINUTE, |_| true)?;
    let request = serde_json::json!({"id": upgrade["id"], "reason": "The shop is down."});
    master.run_successfully(
        &format!("kubectl annotate node node2 'bramble.io/upgrade-fall-back={request}'"),
        MINUTE,
    )?;
    worker.wait_for_reboot(5 * MINUTE)?;
    worker.wait_for_json("kube-config upgrade --status --json", 10 * MINUTE, |status| {
        status["slots"][0]["running"] == true && status["slots"][0]["state"] == "good"
    })?;
    let status =
        master.wait_for_json(&show("upgrade-result"), MINUTE, |status| status["rolled_back"] == true)?;
    assert!(status["progress"]["failed"].to_string().contains("rolled back. The shop is down."), "{status}");
    Ok(())
}

/// The health check of the trial fails at once, because a drop-in leads it to a socket without an agent.
const FAIL_HEALTH_CHECK: &str = "mkdir -p /etc/systemd/system/bramble-commit.service.d && \
    printf '[Service]\\nExecStartPre=kube-config --socket /run/none healthy\\n' \
    >/etc/systemd/system/bramble-commit.service.d/fail.conf";

#[test]
#[ignore = "slow: hack/test --release"]
fn x86_rollback_keeps_the_reason_and_the_log() -> Result<()> {
    let mut guest = Guest::new("upgrade-rollback-log", X86_BOARD, MachineType::Virt, GuestNetwork::UserMode)?;
    guest.card.copy_slot_a_to_b()?;
    guest.card.set_boot_state(&BootState::new(Slot::B).commit(Slot::A).context("slot A is already good")?)?;
    guest.power_on()?;
    guest.wait_for_shell()?;
    guest.run_successfully(FAIL_HEALTH_CHECK, MINUTE)?;
    guest.run_successfully("kube-config upgrade --fall-back --no-reboot && sync", MINUTE)?;
    guest.power_off();
    // One failed boot is enough for this test.
    let state = guest.card.boot_state()?.context("the card has no boot state")?;
    let spare = SpareSlot::Trial { tries_left: 1 };
    guest.card.set_boot_state(&BootState { generation: state.generation + 1, spare, ..state })?;
    // In the first boot, slot A starts the trial with `tryboot`. The second boot is the trial.
    for _ in 0..2 {
        guest.power_on()?;
        guest.wait_until_off()?;
    }
    guest.power_on()?;
    guest.wait_for_shell()?;
    let login = guest.run_successfully("bash -lic true", MINUTE)?;
    assert!(login.contains("rollback: version ") && login.contains("the agent is not healthy"), "{login}");
    guest.run_successfully("grep -q bramble.slot=b /var/log/bramble/failed-update.log", MINUTE).map(drop)
}

/// `BRAMBLE_OLD_IMAGE` is an image of `rpi-3` from an earlier release. Its agent installs the update, and its
/// partitions stay. `BRAMBLE_UPDATE_KEY` can name a public key that the image lacks.
#[test]
#[ignore = "needs an earlier release: docs/internals/cards.md"]
fn old_card_takes_the_update_and_can_fall_back() -> Result<()> {
    let image = std::env::var_os("BRAMBLE_OLD_IMAGE").context("BRAMBLE_OLD_IMAGE is not set")?;
    let bundle = match std::env::var_os("BRAMBLE_UPDATE") {
        Some(path) => path.into(),
        None => SdCard::for_board("rpi-3")?.update_bundle()?,
    };
    let server = FileServer::start(bundle)?;
    let card = SdCard::from_image(image.into())?;
    card.write_boot_file("bramble.toml", MASTER_ROLE.as_bytes())?;
    let config_txt = String::from_utf8(card.read_boot_file("config.txt")?)?;
    let mut guest =
        Guest::with_card("upgrade-old-card", "rpi-3", MachineType::Virt, GuestNetwork::UserMode, card)?;
    guest.add_usb_disk(512 << 20)?;
    guest.power_on()?;
    guest.wait_for_shell()?;
    if let Some(key) = std::env::var_os("BRAMBLE_UPDATE_KEY") {
        guest.write_file("/etc/bramble/update-keys/added.pem", &fs::read_to_string(key)?)?;
    }
    guest.wait_for_count(COUNT_READY_NODES, 1, 10 * MINUTE)?;
    load_hello_image(&mut guest)?;
    create_pod_with_volume(&mut guest)?;
    wait_for_pod_starts(&mut guest, 1)?;
    let print_system = "grep PRETTY_NAME /etc/os-release";
    let old_system = guest.run_successfully(print_system, MINUTE)?;

    let command = format!("kube-config upgrade {} --no-reboot", server.url("10.0.2.2"));
    println!("{}", guest.run_successfully(&command, 15 * MINUTE)?);
    guest.reboot()?;
    guest.wait_for_output("kube-config upgrade --status", "slot b (running): good", 15 * MINUTE)?;
    let new_system = guest.run_successfully(print_system, MINUTE)?;
    println!("from {} to {}", old_system.trim(), new_system.trim());
    assert_ne!(old_system, new_system);
    wait_for_pod_starts(&mut guest, 2)?;
    check_system_is_healthy(&mut guest)?;
    guest.run_successfully("touch /mnt/file /media/file /opt/file", MINUTE)?;
    let new_config_txt = String::from_utf8(guest.card.read_boot_file("config.txt")?)?;
    assert!(new_config_txt.contains("os_prefix=slot-b/\nkernel=kernel8.img\n"), "{new_config_txt}");
    guest.run_successfully("kube-config data-disk /dev/sda --yes", 8 * MINUTE)?;
    wait_for_pod_starts(&mut guest, 3)?;

    // After a failed trial, too, the old /init and agent have to read what the new ones wrote. They know no data disk.
    guest.run_successfully("kube-config upgrade --fall-back --no-reboot", MINUTE)?;
    guest.reboot()?;
    guest.wait_for_output("kube-config upgrade --status", "slot a (running): good", 15 * MINUTE)?;
    let settings = |text: &str| -> Vec<String> {
        text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(str::to_owned).collect()
    };
    assert_eq!(
        settings(&String::from_utf8(guest.card.read_boot_file("config.txt")?)?),
        settings(&config_txt)
    );
    wait_for_pod_starts(&mut guest, 4)
}
