//! Runs the commands that `docs/get-started/install.md` lists for new Raspberry Pis: writes two cards, boots them, forms
//! a cluster and uses it.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use qemu::guest_checks::{MINUTE, wait_for_network, with_output_on_error};
use qemu::{Guest, GuestNetwork, HOST_ADDRESS, ImageRegistry, MachineType, SdCard, VirtualSwitch};

fn repository_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Reads the commands in the sections about cards: a list of lines for each `sh` block.
fn documented_command_blocks() -> Result<Vec<Vec<String>>> {
    let page = std::fs::read_to_string(repository_root().join("docs/get-started/install.md"))?;
    let section = page
        .split("\n## Three Raspberry Pis from scratch\n")
        .nth(1)
        .context("docs/get-started/install.md lacks the section about Raspberry Pis")?;
    let section = section.split("\n## Install script\n").next().unwrap_or_default();
    let blocks = section.split("\n```sh\n").skip(1).filter_map(|rest| rest.split("\n```").next());
    Ok(blocks.map(|block| block.lines().map(str::to_owned).collect()).collect())
}

/// Writes cards with the documented commands, but to files. The registry replaces Docker Hub.
fn write_cards(lines: &[String], directory: &Path, registry: &ImageRegistry) -> Result<Vec<SdCard>> {
    let address = registry.address(HOST_ADDRESS);
    let settings = format!(
        "\n[registries.\"docker.io\"]\nmirrors = [\"{address}\"]\n[registries.\"{address}\"]\ninsecure = true\n"
    );
    let mut cards = Vec::new();
    for line in lines.iter().filter_map(|line| line.strip_prefix("sudo ")) {
        if !line.starts_with("target/debug/image-builder flash ") {
            continue;
        }
        let card = directory.join(format!("card{}", cards.len()));
        // If there are several images, the test uses the newest.
        let line =
            line.replace("out/bramble-rpi-3-*.img.zst", "$(ls -t out/bramble-rpi-3-*.img.zst | head -1)");
        let secret = directory.join("batch.secret");
        let line = line.replace("batch.secret", &secret.display().to_string());
        // The path of the card is an argument after that of the image.
        let line = line.replace(" --secret-file", &format!(" {} --secret-file", card.display()));
        let output = Command::new("sh").current_dir(repository_root()).args(["-c", &line]).output()?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        ensure!(output.status.success(), "{line}: {stdout}{}", String::from_utf8_lossy(&output.stderr));
        ensure!(stdout.contains("is written and verified"), "{stdout}");
        let card = SdCard::from_image(card)?;
        let text = String::from_utf8(card.read_boot_file("bramble.toml")?)? + &settings;
        card.write_boot_file("bramble.toml", text.as_bytes())?;
        cards.push(card);
    }
    Ok(cards)
}

#[test]
#[ignore = "slow: hack/test --release"]
fn documented_installation_works() -> Result<()> {
    let blocks = documented_command_blocks()?;
    // tests/install/fresh-container runs the first block.
    let [_, master, worker, usage, build, write] = &blocks[..] else {
        anyhow::bail!(
            "docs/get-started/install.md has different commands from those that this test expects: {blocks:?}"
        )
    };
    assert_eq!(
        build[..],
        ["sudo hack/setup --image", "hack/image rpi-3"],
        "hack/test has already run these commands"
    );
    let registry = ImageRegistry::with_web_server("library/nginx")?;
    let directory = tempfile::tempdir()?;
    let cards: [SdCard; 2] = write_cards(&write[..2], directory.path(), &registry)?
        .try_into()
        .ok()
        .context("docs/get-started/install.md does not write two cards")?;
    let [first_card, second_card] = cards;
    let switch = VirtualSwitch::with_host()?;
    let mut first_guest = Guest::with_card(
        "walk1",
        "rpi-3",
        MachineType::Virt,
        GuestNetwork::Switch(switch.socket_path(), 1),
        first_card,
    )?;
    let mut second_guest = Guest::with_card(
        "walk2",
        "rpi-3",
        MachineType::Virt,
        GuestNetwork::Switch(switch.socket_path(), 2),
        second_card,
    )?;
    first_guest.power_on()?;
    second_guest.power_on()?;
    for guest in [&mut first_guest, &mut second_guest] {
        guest.wait_for_shell()?;
        wait_for_network(guest)?;
    }
    assert_eq!((master.len(), worker.len()), (1, 1));
    let output = first_guest.run_successfully(&master[0], 4 * MINUTE)?;
    let join_command =
        output.lines().find_map(|line| line.strip_prefix("On the other nodes: ")).context(output.clone())?;
    let join_command_without_address =
        join_command.rsplit_once(' ').context("the command does not end with an address")?.0;
    assert_eq!(
        worker[0].rsplit_once(' ').map(|line| line.0),
        Some(join_command_without_address),
        "the documented command differs from the one that the first node prints"
    );
    second_guest.run_successfully(join_command, 4 * MINUTE)?;
    first_guest.wait_for_count("kubectl get nodes --no-headers | grep -cw Ready", 2, 6 * MINUTE)?;
    check_documented_usage(usage, &mut first_guest, &mut second_guest)
}

/// Creates the documented workload, and reaches it from both nodes, from a pod, and through the status page.
fn check_documented_usage(lines: &[String], first_guest: &mut Guest, second_guest: &mut Guest) -> Result<()> {
    for line in lines {
        println!("{line}\n{}", first_guest.run_successfully(line, 2 * MINUTE)?);
    }
    // Images are pulled with the lowest priority, so starting kubectl again and again would leave them no time.
    let result =
        first_guest.run_successfully("kubectl rollout status deployment/my-nginx --timeout=4m", 5 * MINUTE);
    let diagnostics = "kubectl get pods -o wide; kubectl get events; cat /boot/bramble-errors.txt";
    with_output_on_error(result, first_guest, diagnostics)?;
    first_guest.wait_for_count("kubectl get pods --no-headers | grep -cw Running", 3, MINUTE)?;
    let pods = first_guest.run_successfully("kubectl get pods -o wide", MINUTE)?;
    assert!(
        pods.contains(" node1 ") && pods.contains(" node2 "),
        "the pods have to run on both nodes: {}",
        first_guest.run_command(diagnostics, MINUTE)?.text
    );
    let address = first_guest
        .run_successfully("kubectl get service my-nginx -o jsonpath='{.spec.clusterIP}'", MINUTE)?;
    for guest in [&mut *first_guest, &mut *second_guest] {
        let fetch = format!(
            "exec 3<>/dev/tcp/{}/80; printf 'GET / HTTP/1.0\\r\\n\\r\\n' >&3; cat <&3",
            address.trim()
        );
        guest.wait_for_output(&format!("bash -c \"{fetch}\""), "Welcome to nginx", MINUTE)?;
    }
    let pod =
        "kubectl exec $(kubectl get pods -o name | head -1) -- /bin/busybox wget -q -O - http://my-nginx";
    first_guest.wait_for_output(pod, "Welcome to nginx", MINUTE)?;
    // Other computers in the network find the status page with mDNS, too.
    let mdns_query = "resolvectl query --protocol=mdns --legend=no bramble.local";
    let output = second_guest.wait_for_output(mdns_query, "bramble.local: ", MINUTE)?;
    let address = output.split_whitespace().nth(1).context(output.clone())?;
    let fetch_page =
        format!("exec 3<>/dev/tcp/{address}/8080; printf 'GET / HTTP/1.0\\r\\n\\r\\n' >&3; cat <&3");
    let page = second_guest.wait_for_output(&format!("bash -c \"{fetch_page}\""), "my-nginx", MINUTE)?;
    assert!(page.contains("node1") && page.contains("node2"), "{page}");
    Ok(())
}
