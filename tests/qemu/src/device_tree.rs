//! Changes a device tree with `fdtput`: adds what the firmware would add, and removes what QEMU lacks.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::bake::run_command;

/// Devices of a Pi 4 that `raspi4b` does not emulate well enough for their drivers.
const UNSUPPORTED_BY_RASPI4B: [&str; 8] = [
    // The kernel panics when it probes the interrupt controller of HDMI. The next six depend on it.
    "/soc/interrupt-controller@7ef00100",
    "/soc/clock@7ef00000",
    "/soc/hdmi@7ef00700",
    "/soc/hdmi@7ef05700",
    "/soc/i2c@7ef04500",
    "/soc/i2c@7ef09500",
    "/gpu",
    // The kernel hangs when it opens the mini UART.
    "/soc/serial@7e215040",
];

/// Reports the boot mode as the bootloader of a Pi 4 or 5 does.
pub(crate) fn set_boot_mode(tree: &Path, mode: u32) -> Result<()> {
    run_fdtput(tree, &["-p", "-tu", "/chosen/bootloader", "boot-mode", &mode.to_string()])
}

/// Changes the device tree of a Pi 4 B so that Linux boots in `raspi4b`, with the console on `ttyAMA0`.
pub(crate) fn adapt_to_raspi4b(tree: &Path) -> Result<()> {
    for node in UNSUPPORTED_BY_RASPI4B {
        run_fdtput(tree, &["-ts", node, "status", "disabled"])?;
    }
    // The console needs the UART of Bluetooth.
    run_fdtput(tree, &["-r", "/soc/serial@7e201000/bluetooth"])?;
    // QEMU connects the card to the controller of Wi-Fi, and lacks the GPIO expander that powers this chip.
    run_fdtput(tree, &["-r", "/soc/mmc@7e300000/wifi@1"])?;
    run_fdtput(tree, &["-d", "/soc/mmc@7e300000", "mmc-pwrseq"])?;
    // QEMU has no PCIe, so USB devices are connected to the controller of the USB-C port.
    run_fdtput(tree, &["-ts", "/soc/usb@7e980000", "dr_mode", "host"])
}

fn run_fdtput(tree: &Path, arguments: &[&str]) -> Result<()> {
    run_command(Command::new("fdtput").arg(tree).args(arguments))
        .context("cannot change the device tree; hack/setup --qemu installs fdtput")
}
