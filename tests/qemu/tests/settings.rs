//! Checks the settings of `bramble.toml` and of cloud-init's files, and a user's layer.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::mpsc::{Receiver, channel};

use anyhow::{Context, Result, ensure};
use qemu::guest_checks::{
    MINUTE, check_system_is_healthy, enable_master, wait_for_network, with_output_on_error,
};
use qemu::{FileServer, GREETING, Guest, GuestNetwork, MachineType, SdCard, X86_BOARD};

/// Configuration of a Wi-Fi access point. The node can only connect with the right SSID, password and
/// country.
const ACCESS_POINT_CONFIG: &str = "country=FI\\nnetwork={\\n ssid=\\\"Bramble test\\\"\\n mode=2\\n frequency=2412\\n proto=RSN\\n pairwise=CCMP\\n key_mgmt=WPA-PSK\\n psk=\\\"correct horse\\\"\\n}\\n";

fn bramble_toml(ssh_public_key: &str, registry_port: u16) -> String {
    format!(
        r#"hostname = "node7"
role = "master"
[ssh]
keys = ["{ssh_public_key}"]
[wifi]
country = "FI"
ssid = "Bramble test"
password = "correct horse"
[labels]
shelf = "top"
[registries."docker.io"]
mirrors = ["10.0.2.2:{registry_port}"]
[registries."10.0.2.2:{registry_port}"]
insecure = true
"#
    )
}

/// Creates an SSH key for this test. Returns the path of the private key, and the public key.
fn create_ssh_key(directory: &Path) -> Result<(PathBuf, String)> {
    let path = directory.join("key");
    let output =
        Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(&path).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let public_key = fs::read_to_string(path.with_extension("pub"))?;
    Ok((path, public_key.trim().to_owned()))
}

/// Starts a registry that has no images. Returns its port, and a channel with the first line of each request.
fn start_empty_registry() -> Result<(u16, Receiver<String>)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let port = listener.local_addr()?.port();
    let (sender, requests) = channel();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let Ok(copy) = stream.try_clone() else { continue };
            let mut lines = BufReader::new(copy).lines().map_while(|line| line.ok());
            let request_line = lines.next().unwrap_or_default();
            lines.take_while(|line| !line.is_empty()).for_each(drop);
            let _ =
                stream.write_all(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
            if sender.send(request_line).is_err() {
                return;
            }
        }
    });
    Ok((port, requests))
}

fn run_ssh(guest: &Guest, options: &[&str], command: &str) -> Result<Output> {
    let mut ssh = Command::new("ssh");
    ssh.args(["-p", &guest.host_ssh_port().to_string(), "-o", "ConnectTimeout=60", "-o", "BatchMode=yes"]);
    ssh.args(["-o", "StrictHostKeyChecking=no", "-o", "UserKnownHostsFile=/dev/null", "-F", "/dev/null"]);
    Ok(ssh.args(options).args(["root@127.0.0.1", command]).output()?)
}

#[test]
#[ignore = "slow: hack/test --release"]
fn settings_and_layer_take_effect() -> Result<()> {
    let (directory, image) = qemu::bake_with_layer("layer")?;
    let (key, public_key) = create_ssh_key(directory.path())?;
    let (port, registry_requests) = start_empty_registry()?;
    let mut guest = Guest::with_card(
        "settings",
        "rpi-3",
        MachineType::Virt,
        GuestNetwork::UserMode,
        SdCard::from_image(image)?,
    )?;
    guest.card.write_boot_file("bramble.toml", bramble_toml(&public_key, port).as_bytes())?;
    guest.power_on()?;
    println!("a shell after {:?}", guest.wait_for_shell()?);
    check_system_is_healthy(&mut guest)?;
    check_hostname_and_timezone(&mut guest)?;
    wait_for_network(&mut guest)?;
    check_ssh_logins(&guest, &key)?;
    check_wifi(&mut guest)?;
    check_swap_watchdog_and_journal(&mut guest)?;
    check_agent_settings(&mut guest, &registry_requests)?;
    check_clock_never_goes_back(&mut guest)?;
    check_system_is_healthy(&mut guest)
}

#[test]
#[ignore = "slow: hack/test --release"]
fn x86_cloud_init_files_and_kernel_arguments_survive_an_update() -> Result<()> {
    let mut guest = Guest::new("x86-settings", X86_BOARD, MachineType::Virt, GuestNetwork::UserMode)?;
    let server = FileServer::start(guest.card.update_bundle()?)?;
    let (key, public_key) = create_ssh_key(guest.card.directory())?;
    let user_data = format!(
        "#cloud-config\nhostname: node7\ntimezone: Europe/Helsinki\nkeyboard: {{layout: fi}}\n\
         user: {{name: pi, sudo: null, ssh_authorized_keys: ['{public_key}']}}\nrpi: {{interfaces: {{spi: true}}}}\n"
    );
    let network_config = "version: 2\nethernets: {eth0: {addresses: [10.0.2.15/24], gateway4: 10.0.2.2}}\n";
    guest.card.write_boot_file("user-data", user_data.as_bytes())?;
    guest.card.write_boot_file("network-config", network_config.as_bytes())?;
    guest.card.write_boot_file("bramble.toml", b"[hardware]\nkernel_arguments = ['consoleblank=77']\n")?;
    guest.set_initial_time("2000-01-01T00:00:00");
    guest.power_on()?;
    guest.wait_for_console_text("Rebooting to apply the hardware settings", 5 * MINUTE)?;
    guest.wait_for_reboot(3 * MINUTE)?;
    check_system_is_healthy(&mut guest)?;
    wait_for_network(&mut guest)?;
    check_ssh_logins(&guest, &key)?;
    assert!(!guest.card.has_boot_file("user-data") && !guest.card.has_boot_file("network-config"));
    assert!(!guest.card.has_boot_file("bramble-errors.txt"));
    // The first boot writes the hostname before it can reach a time server.
    guest.run_successfully("date; test /etc/hostname -nt /usr/lib/os-release", MINUTE)?;
    guest.run_successfully("networkctl status eth0 | grep 10-bramble.network", MINUTE)?;
    check_kernel_argument(&mut guest, 77)?;

    guest.run_successfully("kube-config hardware spi=false kernel_arguments=consoleblank=88", MINUTE)?;
    let upgrade = format!("kube-config upgrade {} --no-reboot", server.url("10.0.2.2"));
    guest.run_successfully(&upgrade, 10 * MINUTE)?;
    guest.reboot()?;
    check_system_is_healthy(&mut guest)?;
    let check_slot = "grep bramble.slot=b /proc/cmdline && findmnt -no OPTIONS /boot | grep -w ro";
    guest.run_successfully(check_slot, MINUTE)?;
    check_kernel_argument(&mut guest, 88)?;
    assert!(!guest.card.has_boot_file("bramble-hardware.txt"), "there is no problem or trial to report");
    assert_eq!(guest.run_successfully("uname -n; date -d 2026-01-01 +%Z", MINUTE)?.trim(), "node7\nEET");
    check_edited_card_of_a_member(&mut guest, &key)?;
    check_console_password(&mut guest)
}

/// The console asks for the password from Imager, SSH does not accept passwords, and an editor's backup loses its secret.
fn check_console_password(guest: &mut Guest) -> Result<()> {
    guest.shut_down()?;
    // The hash is from `openssl passwd -5 -salt bramble 'correct horse'`.
    let user_data =
        "#cloud-config\nuser: {name: pi, passwd: $5$bramble$i.7XMd49.ptPPPbNfOO1rIv67HfY5AudHZpHes64g59}\n";
    guest.card.write_boot_file("user-data", user_data.as_bytes())?;
    guest.card.write_boot_file("bramble.toml.bak", b"cluster_secret = 'correct-horse-battery-staple'\n")?;
    guest.power_on()?;
    guest.log_in("wrong horse", "Login incorrect")?;
    guest.log_in("correct horse", ":~# ")?;
    guest.wait_for_shell()?;
    check_system_is_healthy(guest)?;
    guest
        .run_successfully("test -s /boot/bramble.toml.bak && ! grep staple /boot/bramble.toml.bak", MINUTE)?;
    wait_for_network(guest)?;
    let login = run_ssh(guest, &["-o", "PubkeyAuthentication=no"], "true")?;
    assert!(String::from_utf8_lossy(&login.stderr).contains("Permission denied (publickey)"), "{login:?}");
    Ok(())
}

/// The owner replaces the key and the address in `bramble.toml`. The node keeps its name and its cluster.
fn check_edited_card_of_a_member(guest: &mut Guest, old_key: &Path) -> Result<()> {
    enable_master(guest)?;
    guest.run_successfully("kubectl create configmap before-the-edit", MINUTE)?;
    guest.shut_down()?;
    let directory = tempfile::tempdir()?;
    let (key, public_key) = create_ssh_key(directory.path())?;
    let text = format!(
        "hostname = 'node8'\n{}\n[ssh]\nkeys = ['{public_key}']\n\
         [network]\naddress = ['10.0.2.16/24', '10.0.2.15/24']\ngateway = '10.0.2.2'\n",
        String::from_utf8(guest.card.read_boot_file("bramble.toml")?)?
    );
    guest.card.write_boot_file("bramble.toml", text.as_bytes())?;
    guest.power_on()?;
    guest.wait_for_shell()?;
    check_system_is_healthy(guest)?;
    check_ssh_logins(guest, &key)?;
    let old_login =
        run_ssh(guest, &["-i", &old_key.display().to_string(), "-o", "IdentitiesOnly=yes"], "true")?;
    assert!(String::from_utf8_lossy(&old_login.stderr).contains("Permission denied"), "{old_login:?}");
    guest.wait_for_output("kubectl get node node7 -o wide", "10.0.2.16", 4 * MINUTE)?;
    guest.wait_for_success("kubectl get configmap before-the-edit", MINUTE)?;
    let errors = String::from_utf8(guest.card.read_boot_file("bramble-errors.txt")?)?;
    assert!(errors.contains("this node is in a cluster: hostname\r\n"), "{errors}");
    Ok(())
}

/// The kernel must use this value of `consoleblank`, and the trial of the settings must be over.
fn check_kernel_argument(guest: &mut Guest, seconds: u32) -> Result<()> {
    let value = guest.run_successfully("cat /sys/module/kernel/parameters/consoleblank", MINUTE)?;
    assert_eq!(value.trim(), seconds.to_string());
    let status = guest.run_successfully("kube-config hardware", MINUTE)?;
    println!("{status}");
    assert!(status.trim().ends_with(&format!("consoleblank={seconds}: active")), "{status}");
    Ok(())
}

fn check_hostname_and_timezone(guest: &mut Guest) -> Result<()> {
    let output = guest.run_successfully("uname -n; date -d 2026-01-01 +%Z; command -v iw", MINUTE)?;
    assert_eq!(output.lines().collect::<Vec<_>>(), ["node7", "EET", "/usr/sbin/iw"]);
    let own_name =
        guest.run_successfully("resolvectl query --protocol=mdns node7.local || resolvectl", MINUTE)?;
    println!("{own_name}");
    Ok(())
}

/// Only the configured key gives access.
fn check_ssh_logins(guest: &Guest, key: &Path) -> Result<()> {
    let key = key.display().to_string();
    let login_with_key = run_ssh(guest, &["-i", &key, "-o", "IdentitiesOnly=yes"], "uname -n; id -u")?;
    let output = String::from_utf8_lossy(&login_with_key.stdout);
    assert_eq!(output.trim(), "node7\n0", "{}", String::from_utf8_lossy(&login_with_key.stderr));
    let other_methods = "PreferredAuthentications=password,keyboard-interactive,hostbased,none";
    let login_without_key = run_ssh(guest, &["-o", other_methods, "-o", "PubkeyAuthentication=no"], "true")?;
    let output = String::from_utf8_lossy(&login_without_key.stderr);
    assert!(
        !login_without_key.status.success() && output.contains("Permission denied (publickey)"),
        "{output}"
    );
    Ok(())
}

/// `mac80211_hwsim` simulates two radios. The second one is the access point.
fn check_wifi(guest: &mut Guest) -> Result<()> {
    let mode =
        guest.run_successfully("stat -c %a /etc/bramble/wifi.conf && cat /etc/bramble/wifi.conf", MINUTE)?;
    assert!(mode.starts_with("600\ncountry=FI\n"), "{mode}");
    guest.run_successfully("modprobe mac80211_hwsim radios=2", MINUTE)?;
    let check_services = "systemctl is-active bramble-wifi@wlan0 bramble-wifi@wlan1";
    let result = guest.wait_for_output(check_services, "active\nactive", 3 * MINUTE);
    with_output_on_error(
        result,
        guest,
        "systemctl status 'bramble-wifi@*'; networkctl; udevadm info /sys/class/net/wlan0",
    )?;
    guest.run_successfully("systemctl stop bramble-wifi@wlan1", MINUTE)?;
    guest.run_successfully(&format!("printf \"{ACCESS_POINT_CONFIG}\" > /run/ap.conf"), MINUTE)?;
    guest.run_successfully("wpa_supplicant -B -D nl80211 -i wlan1 -c /run/ap.conf", MINUTE)?;
    let result = guest.wait_for_output("iw dev wlan0 link", "Connected to", 3 * MINUTE);
    let journal = "journalctl -b -u 'bramble-wifi@*' --no-pager | tail -30; iw dev; iw reg get";
    let connection = with_output_on_error(result, guest, journal)?;
    assert!(connection.contains("SSID: Bramble test"), "{connection}");
    guest.wait_for_output("networkctl --no-legend list wlan0", "configuring", MINUTE)?;
    guest.wait_for_output("iw reg get", "country FI", MINUTE)?;
    // Removes the radios, so that the rest of the test runs as on a node without Wi-Fi.
    guest.run_successfully("pkill -f ap.conf; rmmod mac80211_hwsim", MINUTE)?;
    guest.wait_for_output("systemctl is-active bramble-wifi@wlan0 || true", "inactive", MINUTE)?;
    Ok(())
}

fn check_swap_watchdog_and_journal(guest: &mut Guest) -> Result<()> {
    let swap = guest.run_successfully("swapon --show=NAME --noheadings", MINUTE)?;
    assert_eq!(swap.trim(), "/dev/zram0", "swap is in memory only");
    guest
        .run_successfully("ls -l /proc/1/fd | grep -w /dev/watchdog0", MINUTE)
        .context("systemd does not use the watchdog")?;
    guest.run_successfully("test -d /run/log/journal && ! test -e /var/log/journal", MINUTE)?;
    // Writes more than the journal in memory can hold, twice.
    let fill_journal = "head -c 6000000 /dev/urandom | base64 -w 2000 | systemd-cat && journalctl --sync && systemctl start bramble-journal-save";
    guest.run_successfully(&format!("{fill_journal} && {fill_journal}"), 4 * MINUTE)?;
    let sizes = guest.run_successfully("du -sbc /var/log/bramble /run/log/journal", MINUTE)?;
    let bytes: Vec<u64> =
        sizes.lines().filter_map(|line| line.split_whitespace().next()?.parse().ok()).collect();
    assert!(matches!(bytes[..], [1_000_000..=9_000_000, 1..=20_000_000, _]), "{sizes}");
    Ok(())
}

/// Checks the node's labels, the registry mirror, and the container image that the layer contains.
fn check_agent_settings(guest: &mut Guest, registry_requests: &Receiver<String>) -> Result<()> {
    guest.wait_for_output("kubectl get nodes --show-labels", "shelf=top", 6 * MINUTE)?;
    guest.wait_for_output("kubectl get nodes", " Ready ", 4 * MINUTE)?;
    let run_greeting =
        "kubectl run greeting --image=example.org/greeting:1 --image-pull-policy=Never --restart=Never";
    guest.run_successfully(run_greeting, MINUTE)?;
    guest.wait_for_output("kubectl logs greeting", GREETING, 3 * MINUTE)?;
    guest.run_successfully("kubectl run missing --image=nothing/there:1 --restart=Never", MINUTE)?;
    let request =
        registry_requests.recv_timeout(3 * MINUTE).context("the registry mirror has received no request")?;
    assert!(request.starts_with("GET /v2/") || request.starts_with("HEAD /v2/"), "{request}");
    guest.run_successfully("kubectl delete pod missing greeting --force --grace-period=0", 2 * MINUTE)?;
    Ok(())
}

/// The system time must not go back if the hardware clock starts with an old date.
fn check_clock_never_goes_back(guest: &mut Guest) -> Result<()> {
    let initial_time: u64 = guest.run_successfully("date +%s", MINUTE)?.trim().parse()?;
    guest.set_initial_time("2020-01-01T00:00:00");
    guest.reboot()?;
    let final_time: u64 = guest.run_successfully("date +%s", MINUTE)?.trim().parse()?;
    assert!(final_time >= initial_time, "the system time went back from {initial_time} to {final_time}");
    assert!(final_time < initial_time + 3600, "the system time jumped from {initial_time} to {final_time}");
    guest.wait_for_output("kubectl get nodes", " Ready ", 4 * MINUTE)?;
    Ok(())
}
