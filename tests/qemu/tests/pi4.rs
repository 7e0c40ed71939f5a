//! Boots the image of the Pi 4 in QEMU's `raspi4b`. That machine has no PCIe, Ethernet, regulators, sensors or
//! screen, so these tests cover the kernel, the card, USB 2 and the system's start.

use anyhow::Result;
use qemu::guest_checks::{MINUTE, check_system_is_healthy, wait_for_network};
use qemu::{Guest, GuestNetwork, MachineType};

/// The value of `BOOT_ORDER` for a USB disk.
const USB_BOOT_MODE: u32 = 4;

#[test]
#[ignore = "slow: hack/test --release"]
fn pi4_boots_and_starts_the_agent() -> Result<()> {
    let mut guest = Guest::new("pi4", "rpi-4", MachineType::RaspberryPi, GuestNetwork::UserMode)?;
    guest.power_on()?;
    println!("a shell after {:?}", guest.wait_for_shell()?);
    let output = guest.run_successfully("cat /proc/device-tree/model; findmnt -no SOURCE /", MINUTE)?;
    assert!(output.contains("Raspberry Pi 4 Model B") && output.contains("/dev/mmcblk"), "{output}");
    let size = guest.run_successfully("df -BM --output=size /data | tail -1", MINUTE)?;
    let megabytes: u64 = size.trim().trim_end_matches('M').parse()?;
    assert!(megabytes > 1000, "the data partition has to use the whole card, but has {size}");
    wait_for_network(&mut guest)?;
    check_system_is_healthy(&mut guest)?;
    guest.run_successfully("systemctl is-active bramble && kube-config info", 2 * MINUTE).map(drop)
}

#[test]
#[ignore = "slow: hack/test --release"]
fn pi4_that_booted_from_usb_ignores_an_sd_card_of_the_same_image() -> Result<()> {
    let mut guest = Guest::new("pi4-usb", "rpi-4", MachineType::RaspberryPi, GuestNetwork::UserMode)?;
    let usb_disk = guest.card.copy_card()?;
    guest.connect_usb_disk(&usb_disk.card_path());
    guest.set_boot_mode(USB_BOOT_MODE);
    guest.power_on()?;
    guest.wait_for_console_text("grew the data file system", 10 * MINUTE)?;
    guest.power_off();
    let (on_usb_disk, on_card) = (usb_disk.partition_range(4)?, guest.card.partition_range(4)?);
    assert!(on_usb_disk.end > on_card.end, "only the USB disk may grow: {on_usb_disk:?}, {on_card:?}");
    Ok(())
}
