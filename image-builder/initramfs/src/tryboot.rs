//! Reboots with the firmware's flag `tryboot`, which makes it read `tryboot.txt` instead of `config.txt` once.

use std::convert::Infallible;
use std::fs::OpenOptions;
use std::io::{self, Write};

use anyhow::{Context, Result};

use crate::kernel_log;

/// The module `bramble-rpi-power` passes the number in this file to the firmware.
const REBOOT_FLAGS_FILE: &str = "/sys/bus/platform/devices/raspberrypi-hwmon/reboot_flags";
const TRYBOOT_FLAG: &[u8] = b"1";

/// Sets the flag and reboots. Only returns an error. A firmware may ignore the flag without an error.
#[allow(unsafe_code)]
pub fn reboot_with_tryboot() -> Result<Infallible> {
    rustix::fs::sync();
    match OpenOptions::new().write(true).open(REBOOT_FLAGS_FILE) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        file => {
            file.and_then(|mut file| file.write_all(TRYBOOT_FLAG)).context(REBOOT_FLAGS_FILE)?;
            kernel_log::log_notice("set the firmware's flag tryboot");
        }
    }
    // Raspberry Pi's own kernel sets the flag because of this argument. Other kernels ignore the argument.
    let argument = c"0 tryboot";
    // SAFETY: The kernel only reads `argument`, which ends with a zero byte.
    unsafe {
        libc::syscall(
            libc::SYS_reboot,
            libc::LINUX_REBOOT_MAGIC1,
            libc::LINUX_REBOOT_MAGIC2,
            libc::LINUX_REBOOT_CMD_RESTART2,
            argument.as_ptr(),
        );
    }
    Err(io::Error::last_os_error()).context("rebooting")
}
