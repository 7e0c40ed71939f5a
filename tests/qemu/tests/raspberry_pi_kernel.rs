//! Boots an image of the Pi 4 with the layer `raspberry-pi-kernel` in QEMU's `raspi4b`. `BRAMBLE_IMAGE` names the image.
//! It needs Raspberry Pi's archive, so only the workflow `raspberry-pi-kernel.yml` runs this test.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use qemu::guest_checks::{
    MINUTE, check_pod_with_loaded_image, check_system_is_healthy, enable_master, wait_for_network,
};
use qemu::{Guest, GuestNetwork, MachineType, SdCard};

const DEVICE_TREE: &str = "slot-a/bcm2711-rpi-4-b.dtb";
const CMDLINE: &str = "slot-a/cmdline.txt";

/// Arguments of `fdtput` that give Raspberry Pi's tree the nodes that `Guest` expects in mainline's.
const TREE_CHANGES: [&str; 6] = [
    // This kernel numbers the PL011 by its alias, and the console has to be ttyAMA0.
    "-ts /aliases serial0 /soc/serial@7e201000",
    "-ts /aliases serial1 /soc/serial@7e215040",
    // The controller of the USB-C port gets the driver dwc2, as with the overlay of this name.
    "-ts /soc/usb@7e980000 compatible brcm,bcm2835-usb",
    "-ts /soc/usb@7e980000 status okay",
    // `Guest` removes the Wi-Fi chip from this node. Here it is disabled, and `mmcnr@7e300000` finds the card.
    "-p -ts /soc/mmc@7e300000/wifi@1 status disabled",
    "-tu /soc/mmc@7e300000 mmc-pwrseq 0",
];

/// Commands, and a text that the output of each has to contain.
const KERNEL_CHECKS: [(&str, &str); 6] = [
    ("uname -r", "rpi-v8"),
    ("grep -m1 KernelPageSize /proc/self/smaps", " 4 kB"),
    ("cat /sys/fs/cgroup/cgroup.controllers", "memory"),
    ("cat /proc/pressure/memory", "some avg10="),
    ("cat /sys/module/apparmor/parameters/enabled", "Y"),
    ("cat /proc/swaps", "zram0"),
];

#[test]
#[ignore = "needs Raspberry Pi's archive: .github/workflows/raspberry-pi-kernel.yml"]
fn kernel_of_raspberry_pi_runs_a_pod() -> Result<()> {
    let image =
        std::env::var_os("BRAMBLE_IMAGE").context("set BRAMBLE_IMAGE to an image of rpi-4 with the layer")?;
    let card = SdCard::from_image(image.into())?;
    prepare_boot_files(&card)?;
    let mut guest = Guest::with_card(
        "raspberry-pi-kernel",
        "rpi-4",
        MachineType::RaspberryPi,
        GuestNetwork::UserMode,
        card,
    )?;
    guest.power_on()?;
    println!("a shell after {:?}", guest.wait_for_shell()?);
    for (command, expected_text) in KERNEL_CHECKS {
        guest.wait_for_output(command, expected_text, 5 * MINUTE)?;
    }
    wait_for_network(&mut guest)?;
    check_system_is_healthy(&mut guest)?;
    enable_master(&mut guest)?;
    check_pod_with_loaded_image(&mut guest)
}

/// Adapts the device tree to QEMU, and puts the tree's kernel arguments in front of the card's, as the firmware does.
/// One of them is `cgroup_disable=memory`.
fn prepare_boot_files(card: &SdCard) -> Result<()> {
    let tree = card.directory().join("raspberry-pi.dtb");
    card.extract_boot_file(DEVICE_TREE, &tree)?;
    for change in TREE_CHANGES {
        run_on_tree("fdtput", &tree, change)?;
    }
    card.write_boot_file(DEVICE_TREE, &fs::read(&tree)?)?;
    let tree_arguments = run_on_tree("fdtget", &tree, "/chosen bootargs")?;
    let card_arguments = String::from_utf8(card.read_boot_file(CMDLINE)?)?;
    card.write_boot_file(CMDLINE, format!("{} {card_arguments}", tree_arguments.trim()).as_bytes())
}

fn run_on_tree(program: &str, tree: &Path, arguments: &str) -> Result<String> {
    let output = Command::new(program).arg(tree).args(arguments.split(' ')).output();
    let output = output.with_context(|| format!("cannot run {program}; hack/setup --qemu installs it"))?;
    ensure!(output.status.success(), "{program} {arguments}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}
