//! Uses the files of a release from the first boot to an upgrade. `tests/qemu/build-releases` makes them.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use qemu::guest_checks::{
    MINUTE, check_system_is_healthy, load_hello_image, wait_for_available_update, with_output_on_error,
};
use qemu::{FileServer, Guest, GuestNetwork, HOST_ADDRESS, MachineType, SdCard, VirtualSwitch};
use serde_json::{Value, json};

const COUNT_READY_NODES: &str = "kubectl get nodes --no-headers | grep -cw Ready";
const LIST_KEYS: &str = r#"echo "<$(cd /etc/bramble/update-keys && echo *)>""#;
const SEARCH_STATUS_PAGE: &str =
    r"(exec 3<>/dev/tcp/127.0.0.1/8080 && printf 'GET / HTTP/1.0\r\n\r\n' >&3 && grep -A1 banner <&3)";
const DESCRIBE_NODE: &str = "cat /boot/bramble-errors.txt /root/upgrade.log; kube-config info; \
    journalctl -b -u bramble -u bramble-setup --no-pager | tail -n 40";

fn releases_directory() -> PathBuf {
    qemu::output_directory().join("release-test")
}

/// Serves the releases on the host's loopback address, until it is dropped.
struct ReleaseServer(Child);

impl ReleaseServer {
    /// Returns the server and its port.
    fn start() -> Result<(Self, u16)> {
        let mut python = Command::new("python3");
        python.args(["-u", "-m", "http.server", "0", "--bind", "127.0.0.1", "--directory"]);
        let mut server = Self(python.arg(releases_directory()).stdout(Stdio::piped()).spawn()?);
        let mut line = String::new();
        BufReader::new(server.0.stdout.as_mut().context("python has no output")?).read_line(&mut line)?;
        let port = line.split_whitespace().skip_while(|word| *word != "port").nth(1);
        Ok((server, port.with_context(|| format!("the web server names no port: {line}"))?.parse()?))
    }
}

impl Drop for ReleaseServer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn decompress_image(source: &Path, target: &Path) -> Result<()> {
    let status = Command::new("zstd").args(["-q", "-d"]).arg(source).arg("-o").arg(target).status()?;
    ensure!(status.success(), "{} cannot be decompressed", source.display());
    Ok(())
}

/// Writes a card as Raspberry Pi Imager does: finds the image for a device in the list, and checks its hash.
fn write_card(device: &str, scratch: &Path) -> Result<SdCard> {
    let release = releases_directory().join("1.0.0");
    let list = File::open(release.join("bramble.rpi-imager-manifest"));
    let list: Value = serde_json::from_reader(list.context("run tests/qemu/build-releases")?)?;
    let mut entries = list["os_list"].as_array().into_iter().flatten();
    let entry =
        entries.find(|entry| entry["devices"] == json!([device])).context("the list lacks the device")?;
    let name =
        entry["url"].as_str().and_then(|url| url.rsplit('/').next()).context("the entry has no url")?;
    let image = scratch.join(device);
    decompress_image(&release.join(name), &image)?;
    let checksum = String::from_utf8(Command::new("sha256sum").arg(&image).output()?.stdout)?;
    assert_eq!(checksum.split(' ').next(), entry["extract_sha256"].as_str());
    SdCard::from_image(image)
}

fn start_node(
    switch: &VirtualSwitch,
    number: u8,
    board: &str,
    card: SdCard,
    settings: &str,
) -> Result<Guest> {
    let settings = format!(
        "hostname = \"node{number}\"\ncluster_secret = \"all cards of this batch know it\"\n{settings}\n\
         [network]\naddress = \"10.9.0.{number}/24\"\n"
    );
    card.write_boot_file("bramble.toml", settings.as_bytes())?;
    let network = GuestNetwork::Switch(switch.socket_path(), number);
    let mut guest =
        Guest::with_card(&format!("release-node{number}"), board, MachineType::Virt, network, card)?;
    guest.add_usb_disk(1 << 30)?;
    guest.power_on()?;
    Ok(guest)
}

/// Creates a pod on a node that appends a line to a file in its volume whenever it starts.
fn create_pod(master: &mut Guest, node: &str) -> Result<()> {
    let script = "echo started >>/data/starts; trap exit TERM; read -t 100000 <> <(:)";
    let container = json!({"name": "c", "image": "example.org/hello:1", "imagePullPolicy": "Never",
        "command": ["/bin/bash", "-c", script], "volumeMounts": [{"name": "v", "mountPath": "/data"}]});
    // An emulated reboot can take longer than the five minutes after which a node's pods are deleted by default.
    let tolerations = json!([{"operator": "Exists", "effect": "NoExecute"}]);
    let objects = json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": node},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}},
        {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": node}, "spec": {"containers": [container],
            "nodeSelector": {"kubernetes.io/hostname": node}, "terminationGracePeriodSeconds": 2,
            "tolerations": tolerations,
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": node}}]}},
    ]});
    master.write_file("/root/objects.json", &objects.to_string())?;
    master.run_successfully("kubectl create --validate=false -f /root/objects.json", 3 * MINUTE).map(drop)
}

/// Waits until the node's pod has started more often than before with the same volume. Returns the new count.
fn wait_for_next_start(guest: &mut Guest, previous_count: usize) -> Result<usize> {
    let command = format!(
        "n=$(cat /var/lib/bramble/volumes/*/starts | wc -l); [ $n -gt {previous_count} ] && echo starts=$n"
    );
    let output = guest.wait_for_output(&command, "starts=", 8 * MINUTE)?;
    let count = output.split_whitespace().find_map(|word| word.strip_prefix("starts="));
    Ok(count.with_context(|| output.clone())?.parse()?)
}

/// Checks the files of the first release, and loads the image of the pods.
fn prepare_node(guest: &mut Guest) -> Result<()> {
    let keys = guest.run_successfully(LIST_KEYS, MINUTE)?;
    ensure!(keys.contains("<first.pem second.pem>"), "{keys}");
    guest.run_successfully("test -s /usr/share/doc/raspi-firmware/copyright && test -b /dev/sda", MINUTE)?;
    load_hello_image(guest)
}

/// Moves the data while the pod runs. Returns how often the pod has started.
fn move_data(guest: &mut Guest) -> Result<usize> {
    let count = wait_for_next_start(guest, 0)?;
    println!("{}", guest.run_successfully("kube-config data-disk /dev/sda --yes", 8 * MINUTE)?);
    wait_for_next_start(guest, count)
}

/// Starts the upgrade without an address, and waits until it has reached the worker.
fn start_upgrade(master: &mut Guest) -> Result<()> {
    master.wait_for_count(COUNT_READY_NODES, 2, 5 * MINUTE)?;
    wait_for_available_update(master, "1.1.0")?;
    master.wait_for_output(SEARCH_STATUS_PAGE, "A newer Bramble is available", 5 * MINUTE)?;
    master.run_successfully(
        "(kube-config upgrade --cluster --yes </dev/null >/root/upgrade.log 2>&1 &)",
        MINUTE,
    )?;
    master.wait_for_output("cat /root/upgrade.log", "node2: upgrading", 5 * MINUTE).map(drop)
}

fn check_upgraded_node(guest: &mut Guest, start_count: usize) -> Result<()> {
    guest.wait_for_output("kube-config upgrade --status", "slot b (running): good", 15 * MINUTE)?;
    guest.run_successfully("grep -x 'VERSION_ID=.1.1.0.' /etc/os-release", MINUTE)?;
    // The reserve key has signed this release, and the first key is no longer trusted.
    let keys = guest.run_successfully(LIST_KEYS, MINUTE)?;
    ensure!(keys.contains("<second.pem third.pem>"), "{keys}");
    guest.run_successfully("findmnt /dev/sda /var/lib/bramble", MINUTE)?;
    wait_for_next_start(guest, start_count).map(drop)
}

/// Runs a step, and adds the state of the node to its error.
fn run_step<T>(name: &str, guest: &mut Guest, step: impl FnOnce(&mut Guest) -> Result<T>) -> Result<T> {
    println!("{name}");
    let result = step(guest).with_context(|| name.to_owned());
    with_output_on_error(result, guest, DESCRIBE_NODE)
}

#[test]
#[ignore = "slow: hack/test --release"]
fn released_cards_form_a_cluster_move_their_data_and_upgrade() -> Result<()> {
    let scratch = tempfile::tempdir_in(releases_directory()).context("run tests/qemu/build-releases")?;
    let (_server, port) = ReleaseServer::start()?;
    let switch = VirtualSwitch::with_host()?;
    let settings =
        format!("role = \"master\"\nupdate_index = \"http://{HOST_ADDRESS}:{port}/1.1.0/update-index.json\"");
    let mut master = start_node(&switch, 1, "rpi-3", write_card("pi3-64bit", scratch.path())?, &settings)?;
    let card = write_card("pi2-32bit", scratch.path())?;
    let mut worker = start_node(&switch, 2, "rpi-2", card, "role = \"worker 10.9.0.1\"")?;
    master.wait_for_shell()?;
    worker.wait_for_shell()?;
    let result = master.wait_for_count(COUNT_READY_NODES, 2, 10 * MINUTE);
    let result = with_output_on_error(result, &mut master, DESCRIBE_NODE);
    with_output_on_error(result, &mut worker, DESCRIBE_NODE)?;

    run_step("preparing the master", &mut master, prepare_node)?;
    run_step("preparing the worker", &mut worker, prepare_node)?;
    create_pod(&mut master, "node1")?;
    create_pod(&mut master, "node2")?;
    let worker_starts = run_step("moving the data of the worker", &mut worker, move_data)?;
    let master_starts = run_step("moving the data of the master", &mut master, move_data)?;

    run_step("starting the upgrade", &mut master, start_upgrade)?;
    run_step("upgrading the worker", &mut master, |_| worker.wait_for_reboot(15 * MINUTE))?;
    run_step("upgrading the master", &mut master, |guest| guest.wait_for_reboot(20 * MINUTE))?;
    // The worker cannot start its pod while the only voter boots.
    run_step("waiting for both nodes", &mut master, |guest| {
        guest.wait_for_count(COUNT_READY_NODES, 2, 15 * MINUTE)
    })?;
    let result =
        run_step("checking the worker", &mut worker, |guest| check_upgraded_node(guest, worker_starts));
    with_output_on_error(result, &mut master, "kubectl describe pods; kubectl get events")?;
    run_step("checking the master", &mut master, |guest| check_upgraded_node(guest, master_starts))
}

/// Checks that a card of a release becomes a node, knows its index, and boots the release's own update.
fn check_released_card(guest: &mut Guest, bundle: &Path) -> Result<()> {
    guest.wait_for_count(COUNT_READY_NODES, 1, 10 * MINUTE)?;
    check_system_is_healthy(guest)?;
    guest.run_successfully("grep '^http.*json$' /usr/share/bramble/update-index", MINUTE)?;
    let server = FileServer::start(bundle.to_owned())?;
    guest.run_successfully(
        &format!("kube-config upgrade {} --no-reboot", server.url("10.0.2.2")),
        15 * MINUTE,
    )?;
    guest.reboot()?;
    guest.wait_for_output("kube-config upgrade --status", "slot b (running): good", 15 * MINUTE)?;
    guest.wait_for_count(COUNT_READY_NODES, 1, 10 * MINUTE)
}

/// `BRAMBLE_RELEASE` is the directory of a signed release. `hack/release --step boot` runs this test.
#[test]
#[ignore = "needs a release: docs/internals/development/release.md"]
fn selected_release_boots_and_installs_its_updates() -> Result<()> {
    let release = PathBuf::from(std::env::var_os("BRAMBLE_RELEASE").context("BRAMBLE_RELEASE is not set")?);
    let index: Value = serde_json::from_reader(File::open(release.join("update-index.json"))?)?;
    let entries = index["bundles"].as_array().filter(|entries| !entries.is_empty());
    for entry in entries.context("the index lists no bundle")? {
        let board = entry["board"].as_str().context("an entry has no board")?;
        let bundle = release.join(entry["url"].as_str().context("an entry has no url")?);
        let scratch = tempfile::tempdir_in(qemu::output_directory())?;
        let image = scratch.path().join("card.img");
        decompress_image(&bundle.with_extension("img.zst"), &image)?;
        let card = SdCard::from_image(image)?;
        // The test must not depend on the publisher's server.
        card.write_boot_file("bramble.toml", b"role = \"master\"\nupdate_check = false\n")?;
        let mut guest = Guest::with_card(
            &format!("release-{board}"),
            board,
            MachineType::Virt,
            GuestNetwork::UserMode,
            card,
        )?;
        guest.power_on()?;
        guest.wait_for_shell()?;
        run_step(board, &mut guest, |guest| check_released_card(guest, &bundle))?;
    }
    Ok(())
}
