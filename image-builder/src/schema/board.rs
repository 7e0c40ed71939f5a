//! The board config: one file in `board-configs/` for each kind of board, like a "machine" of Yocto.

use serde::Deserialize;
use toml::Spanned;

/// A Debian architecture.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Arch {
    /// 64-bit x86: the board for tests in QEMU, and the Debian package of the agent.
    Amd64,
    /// 64-bit ARM: Pi 3, 4, 5 and Zero 2.
    Arm64,
    /// 32-bit ARM with hardware floating point: Pi 2.
    Armhf,
}

impl Arch {
    /// Returns Debian's name, such as `arm64`.
    pub fn debian_name(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
            Self::Armhf => "armhf",
        }
    }
}

impl std::fmt::Display for Arch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.debian_name())
    }
}

/// The content of `board-configs/NAME.toml`.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BoardConfig {
    /// Name of the boards in texts, such as "Raspberry Pi 3 Model B, B+ and A+".
    pub description: String,
    /// Debian's architecture, which selects the packages.
    pub arch: Arch,
    /// Rust's target triple, for which the agent and `/init` are compiled.
    pub target: String,
    /// Debian suite, whose lock has the packages: `image-builder/suites/SUITE.toml`.
    pub suite: String,
    /// Partition layout: `image-builder/layouts/LAYOUT.toml`.
    pub layout: String,
    /// Kernel package, usually the meta package such as `linux-image-arm64`. The lock has the version that it
    /// depends on.
    pub kernel: Spanned<String>,
    /// Modules that recipes name, but this kernel does not have. They are skipped. All other unknown modules
    /// are an error.
    #[serde(default)]
    pub missing_modules: Vec<String>,
    /// File names under which the firmware looks for a kernel if `config.txt` has no `kernel=`, such as
    /// `kernel8.img`. The firmware ignores `os_prefix=` unless it finds a kernel and a device tree with the
    /// names that it expects, and these are not documented. The image has a compressed copy of the kernel
    /// under each of these names, and `config.txt` names the first.
    #[serde(default)]
    pub kernel_aliases: Vec<String>,
    /// Features that recipes can require with `when.features`, such as `wifi`, `bluetooth` and `usb-net`.
    #[serde(default)]
    pub features: Vec<String>,
    /// Device trees of the kernel package that are copied to the slot's directory on the boot partition.
    #[serde(default)]
    pub dtbs: Vec<DeviceTree>,
    /// If set, a build fails unless the image has the drivers of `dtbs` and of the overlays.
    pub driver_check: Option<DriverCheck>,
    /// Boot firmware of the Pi. A Pi 5 has all of it on the board, and virtual machines have none.
    pub firmware: Option<BoardFirmware>,
    /// Values of the kernel's `console=`, in this order. The last one is `/dev/console`.
    pub consoles: Vec<String>,
    /// More parameters of the kernel's command line. The builder adds `console=` and `bramble.slot=`.
    #[serde(default)]
    pub cmdline: Vec<Spanned<String>>,
    /// Lines of config.txt. The builder adds `os_prefix=`, `kernel=` and `initramfs`.
    #[serde(default)]
    pub config_txt: Vec<Spanned<String>>,
    /// Raspberry Pi Imager's names of the boards that this image is for.
    #[serde(default)]
    pub imager_devices: Vec<String>,
    /// True for a board that only tests use. Its images are compressed quickly instead of well, and releases
    /// leave them out.
    #[serde(default)]
    pub test_only: bool,
    /// How QEMU emulates this board, if it can.
    pub qemu: Option<QemuConfig>,
}

/// A device tree of the kernel package.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeviceTree {
    /// File name in the kernel package without its directory, such as `bcm2837-rpi-3-b.dtb`.
    pub file: Spanned<String>,
    /// Other names that the firmware can look for, such as those of Raspberry Pi's kernel. The image has a
    /// copy for each.
    #[serde(default)]
    pub aliases: Vec<String>,
    /// Names in the tree's `/aliases` by which the firmware finds the nodes that it completes, such as
    /// `ethernet0` for the MAC address. The firmware silently skips a missing alias, so a build fails instead.
    #[serde(default)]
    pub required_node_aliases: Vec<Spanned<String>>,
    /// Labels of disabled nodes that the firmware can enable, such as `xhci`. A build fails if the tree lacks a
    /// label, and `driver_check` treats these nodes as enabled.
    #[serde(default)]
    pub enabled_by_firmware: Vec<Spanned<String>>,
}

/// Requires a driver for each enabled node of the device trees. Drivers of SD, USB and PCIe controllers, and
/// of all devices that these depend on, have to be built in or in the initramfs.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DriverCheck {
    /// Nodes that need no driver for their `compatible`, or whose function the image does not support. Each
    /// entry is the first string of a node's `compatible`.
    #[serde(default)]
    pub without_driver: Vec<String>,
}

/// The boot firmware and its Debian package.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BoardFirmware {
    /// Debian package with the firmware.
    pub package: Spanned<String>,
    /// Names of files in any directory of the package. They are copied to the top directory of the boot
    /// partition.
    pub files: Vec<Spanned<String>>,
}

/// Options of QEMU for this board. The tests in `tests/qemu` use them.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QemuConfig {
    /// Value of `-M`.
    pub machine: String,
    /// Value of `-dtb`: one of `dtbs`.
    pub dtb: String,
    /// Index of the `-serial` option with the console.
    #[serde(default)]
    pub serial: u8,
}
