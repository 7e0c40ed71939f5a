//! Two guests whose cards have the same cluster secret.

use std::time::Duration;

use anyhow::Result;
use qemu::guest_checks::{MINUTE, with_output_on_error};
use qemu::{Guest, GuestNetwork, LinkConditions, MachineType, VirtualSwitch};

fn create_node(switch: &VirtualSwitch, node_number: u8, role: &str) -> Result<Guest> {
    let name = format!("node{node_number}");
    let guest = Guest::new(
        &format!("cluster-{name}"),
        "rpi-3",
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

/// A node needs only the master's address to join. The cluster has to detect and survive a lost connection,
/// and to work over a bad one.
#[test]
#[ignore = "slow: hack/test --full"]
fn two_cards_with_one_secret_form_a_cluster() -> Result<()> {
    let switch = VirtualSwitch::new()?;
    let mut master = create_node(&switch, 1, "master")?;
    let mut worker = create_node(&switch, 2, "worker 10.9.0.1")?;
    master.power_on()?;
    worker.power_on()?;
    println!("a shell after {:?}", master.wait_for_shell()?);
    worker.wait_for_shell()?;
    master.wait_for_output(&command_to_find_ready_node("node1"), "node1", 6 * MINUTE)?;
    let result = master.wait_for_output(&command_to_find_ready_node("node2"), "node2", 6 * MINUTE);
    with_output_on_error(result, &mut worker, "cat /boot/bramble-errors.txt; kube-config info; ip -br addr")?;
    check_addresses_and_names(&mut worker)?;
    check_lost_connection(&switch, &mut master, &mut worker)?;
    check_kubectl_on_worker(&mut master, &mut worker)?;
    check_bad_connection(&switch, &mut master, &mut worker)
}

/// Checks the configured addresses, and that mDNS resolves names without a DNS server.
fn check_addresses_and_names(worker: &mut Guest) -> Result<()> {
    worker.run_successfully("ping -c 3 fd09::1", MINUTE)?;
    for (name, address) in [("node1.local", "10.9.0.1"), ("bramble.local", "10.9.0.")] {
        worker.wait_for_output(&format!("getent ahostsv4 {name}"), address, MINUTE)?;
    }
    Ok(())
}

fn check_lost_connection(switch: &VirtualSwitch, master: &mut Guest, worker: &mut Guest) -> Result<()> {
    switch.set_disconnected(true);
    let find_not_ready_node = "kubectl get node node2 --no-headers | grep -w NotReady";
    master.wait_for_output(find_not_ready_node, "node2", Duration::from_secs(90))?;
    switch.set_disconnected(false);
    master.wait_for_output(&command_to_find_ready_node("node2"), "node2", 3 * MINUTE)?;
    worker.wait_for_output("kube-config info", "leader: node1", 3 * MINUTE)?;
    Ok(())
}

/// Without a kubeconfig, kubectl prints what is missing. With the master's kubeconfig, it works on every
/// node.
fn check_kubectl_on_worker(master: &mut Guest, worker: &mut Guest) -> Result<()> {
    let output = worker.run_command("kubectl get nodes", MINUTE)?;
    assert!(output.code != 0 && output.text.contains("no kubeconfig"), "{}", output.text);
    let kubeconfig = master.run_successfully("cat /var/lib/bramble/kubeconfig", MINUTE)?;
    worker.run_successfully("mkdir -p /root/.kube", MINUTE)?;
    worker.write_file("/root/.kube/config", &kubeconfig)?;
    worker.wait_for_count("kubectl get nodes --no-headers | grep -cw Ready", 2, MINUTE)?;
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
            2 * MINUTE,
        )?;
        master.wait_for_output(&format!("kubectl get configmap kept-{number}"), "kept", MINUTE)?;
    }
    let states = master.run_successfully("kubectl get nodes --no-headers", MINUTE)?;
    assert_eq!(states.matches(" Ready ").count(), 2, "{states}");
    assert!(
        switch.lost_frames() > initial_lost_frames + 10,
        "the connection has to be bad, but only {} frames were lost",
        switch.lost_frames() - initial_lost_frames
    );
    switch.set_conditions(LinkConditions::default());
    Ok(())
}
