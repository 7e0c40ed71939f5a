//! The image of the Pi 5. QEMU has no such machine, so its kernel and root boot in `virt`, and its overlays
//! are applied with fdtoverlay instead of the bootloader.

use std::os::unix::fs::FileExt;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use qemu::guest_checks::{
    MINUTE, check_pod_with_loaded_image, check_system_is_healthy, enable_master, wait_for_network,
};
use qemu::{Guest, GuestNetwork, MachineType, SdCard};

const BOARD: &str = "rpi-5";
const C1_TREE: &str = "bcm2712-rpi-5-b.dtb";
const D0_TREE: &str = "bcm2712-d-rpi-5-b.dtb";

#[test]
#[ignore = "slow: hack/test --release"]
fn pi5_system_runs_a_pod_from_nvme_and_boots_from_usb() -> Result<()> {
    let disk = SdCard::for_board(BOARD)?;
    let mut guest = guest_without_card("pi5-nvme")?;
    let drive = format!("if=none,id=nvme,format=raw,file={}", disk.card_path().display());
    guest.add_qemu_arguments(&["-drive", &drive, "-device", "nvme,serial=1,drive=nvme"]);
    boot_from(&mut guest, "/dev/nvme0n1p2")?;
    // Only udev loads these drivers on a Pi 5. The others are in the initramfs.
    let drivers = "macb broadcom bcm2711_thermal gpio_keys gpio-fan leds-gpio brcmfmac bramble-rpi-power";
    guest.run_successfully(&format!("modprobe -a {drivers}"), 2 * MINUTE)?;
    // The driver uses the chip's file if the board has none of its own.
    for ending in ["bin", "clm_blob", "raspberrypi,5-model-b.txt"] {
        guest.run_successfully(
            &format!("test -s /usr/lib/firmware/brcm/brcmfmac43455-sdio.{ending}"),
            MINUTE,
        )?;
    }
    for module in ["sdhci_brcmstb", "pinctrl_brcmstb_bcm2712", "irq_bcm2712_mip", "rp1_pci", "dwc3"] {
        guest.run_successfully(&format!("grep -q '^{module} ' /proc/modules"), MINUTE)?;
    }
    check_placeholder_address_is_replaced(&mut guest)?;
    wait_for_network(&mut guest)?;
    check_system_is_healthy(&mut guest)?;
    enable_master(&mut guest)?;
    check_pod_with_loaded_image(&mut guest)?;
    guest.shut_down()?;

    let mut guest = guest_without_card("pi5-usb")?;
    guest.connect_usb_disk(&disk.card_path());
    boot_from(&mut guest, "/dev/sda2")
}

/// Creates an interface with the MAC address in the settings file of the Wi-Fi chip, as the driver does if the
/// bootloader supplies no address.
fn check_placeholder_address_is_replaced(guest: &mut Guest) -> Result<()> {
    let settings = "/usr/lib/firmware/brcm/brcmfmac43455-sdio.raspberrypi,5-model-b.txt";
    let command = format!("ip link add wlan9 address $(sed -n s/^macaddr=//p {settings}) type dummy");
    guest.run_successfully(&command, MINUTE)?;
    guest.wait_for_output("ip link show wlan9", "link/ether 02:", 3 * MINUTE)?;
    guest.run_successfully("ip link delete wlan9", MINUTE).map(drop)
}

/// Creates a guest whose card has no partition table, so that it only supplies the kernel and the initramfs.
fn guest_without_card(name: &str) -> Result<Guest> {
    let guest = Guest::new(name, BOARD, MachineType::Virt, GuestNetwork::UserMode)?;
    guest.card.open_file()?.write_all_at(&[0; 512], 0)?;
    Ok(guest)
}

fn boot_from(guest: &mut Guest, root_device: &str) -> Result<()> {
    guest.power_on()?;
    println!("a shell after {:?}", guest.wait_for_shell()?);
    let output = guest.run_successfully("uname -r; findmnt -no SOURCE /", MINUTE)?;
    println!("{output}");
    ensure!(output.contains(root_device), "the root is not on {root_device}: {output}");
    Ok(())
}

#[test]
#[ignore = "slow: hack/test --release"]
fn pi5_boot_files_suit_both_steppings_and_old_bootloaders() -> Result<()> {
    let card = SdCard::for_board(BOARD)?;
    let config = String::from_utf8(card.read_boot_file("config.txt")?)?;
    for line in ["os_prefix=slot-a/", "os_check=0", "dtoverlay=bcm2712-thermal"] {
        ensure!(config.lines().any(|config_line| config_line == line), "config.txt lacks {line}:\n{config}");
    }
    let kernel_name = config.lines().find_map(|line| line.strip_prefix("kernel=")).context("no kernel=")?;
    let kernel = card.read_boot_file(&format!("slot-a/{kernel_name}"))?;
    ensure!(kernel.len() < 32 << 20, "bootloaders before 2025-06-09 cannot read this kernel from NVMe");
    let cmdline = String::from_utf8(card.read_boot_file("slot-a/cmdline.txt")?)?;
    ensure!(cmdline.contains(" cma=64M@0-1G "), "bootloaders before 2025-02-11 need cma=: {cmdline}");
    ensure!(!card.read_boot_file("slot-a/overlays/README")?.is_empty());
    let d0_source = decompile(&card, D0_TREE, &[])?;
    ensure!(decompile(&card, C1_TREE, &[])? != d0_source, "both steppings have the same tree");
    assert_eq!(decompile(&card, C1_TREE, &["bcm2712d0"])?, d0_source);
    for text in ["wifi0 = ", "local-mac-address = ", "led-act {"] {
        ensure!(d0_source.iter().any(|line| line.contains(text)), "the trees lack {text:?}");
    }
    for overlays in [&["bcm2712-thermal"][..], &["bcm2712d0", "bcm2712-thermal"]] {
        let source = decompile(&card, C1_TREE, overlays)?.concat();
        for text in ["brcm,bcm2711-thermal", "thermal-sensors", "gpio-fan", "cooling-device"] {
            ensure!(source.contains(text), "the tree with {overlays:?} lacks {text}");
        }
    }
    Ok(())
}

/// Returns the sorted source of a tree of slot A with these overlays, without the names of the board and of
/// GPIO lines.
fn decompile(card: &SdCard, tree: &str, overlays: &[&str]) -> Result<Vec<String>> {
    let run = |command: &mut Command| {
        let output = command.current_dir(card.directory()).output().context("run hack/setup --image")?;
        ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    };
    card.extract_boot_file(&format!("slot-a/{tree}"), &card.directory().join("tree.dtb"))?;
    for name in overlays {
        card.extract_boot_file(&format!("slot-a/overlays/{name}.dtbo"), &card.directory().join("x.dtbo"))?;
        run(Command::new("fdtoverlay").args(["-i", "tree.dtb", "-o", "tree.dtb", "x.dtbo"]))?;
    }
    let source = run(Command::new("dtc").args(["-q", "-s", "-I", "dtb", "-O", "dts", "tree.dtb"]))?;
    let is_name = |line: &str| {
        line.starts_with("\tmodel =")
            || line.starts_with("\tcompatible =")
            || line.contains("gpio-line-names")
    };
    Ok(source.lines().filter(|line| !is_name(line)).map(str::to_owned).collect())
}
