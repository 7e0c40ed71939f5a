//! The hardware of a guest, and the QEMU command that emulates it.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::device_tree;
use crate::firmware::{self, BootFiles};
use crate::sd_card::SdCard;

/// On a busy host, a guest may be paused for longer than the watchdog timeout of a Raspberry Pi.
const LONG_WATCHDOG_TIMEOUT: &str = "systemd.watchdog_sec=120";

/// The machine that QEMU emulates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MachineType {
    /// QEMU's generic machine: `virt` for ARM, `q35` for x86. It is fast, but has none of a Raspberry Pi's
    /// hardware.
    Virt,
    /// QEMU's model of the Raspberry Pi that the board config names.
    RaspberryPi,
}

/// The network to which a guest is connected.
#[derive(Clone, Debug)]
pub enum GuestNetwork {
    /// QEMU's user-mode network: DHCP, access to the host's network, and host ports for the guest's API and
    /// SSH.
    UserMode,
    /// The socket of a `VirtualSwitch`, and the last byte of the guest's MAC address.
    Switch(PathBuf, u8),
    /// The guest has a network interface, but nothing answers on it.
    Isolated,
}

#[derive(Clone, Debug)]
pub(crate) enum UsbDevice {
    /// A disk with the content of this file.
    Disk(PathBuf),
    /// An FTDI FT232. QEMU listens at this address for the other end of its serial line.
    SerialAdapter(SocketAddr),
}

/// The hardware that a guest has at its next power-on.
#[derive(Debug)]
pub(crate) struct Machine {
    machine_type: MachineType,
    board: toml::Table,
    network: GuestNetwork,
    pub(crate) api_port: u16,
    pub(crate) ssh_port: u16,
    /// File to which writes to the card are recorded.
    pub(crate) write_log: Option<PathBuf>,
    pub(crate) initial_time: Option<&'static str>,
    pub(crate) boot_mode: Option<u32>,
    pub(crate) ignores_tryboot: bool,
    /// The firmware's flag for the next power-on.
    pub(crate) has_tryboot_flag: bool,
    pub(crate) usb_devices: Vec<UsbDevice>,
    pub(crate) extra_arguments: Vec<String>,
}

impl Machine {
    pub(crate) fn new(board: &str, machine_type: MachineType, network: GuestNetwork) -> Result<Self> {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../board-configs/{board}.toml"));
        Ok(Self {
            machine_type,
            board: fs::read_to_string(&path).with_context(|| path.display().to_string())?.parse()?,
            network,
            api_port: find_free_port()?,
            ssh_port: find_free_port()?,
            write_log: None,
            initial_time: None,
            boot_mode: None,
            ignores_tryboot: false,
            has_tryboot_flag: false,
            usb_devices: Vec::new(),
            extra_arguments: Vec::new(),
        })
    }

    /// Returns the command that boots the slot that the firmware would select. The console is on
    /// standard input and output.
    pub(crate) fn qemu_command(&self, card: &SdCard) -> Result<Command> {
        let is_raspberry_pi = self.machine_type == MachineType::RaspberryPi;
        ensure!(is_raspberry_pi || self.boot_mode.is_none(), "only a Raspberry Pi has a boot mode");
        let device_tree_name = is_raspberry_pi.then(|| self.qemu_setting("dtb")).transpose()?;
        let boot_files = firmware::load_boot_files(card, device_tree_name, self.has_tryboot_flag)?;
        let mut command = Command::new("nice");
        // `qemu-system-aarch64` can also emulate 32-bit machines.
        command.args([
            "-n",
            "5",
            if self.has_arch("amd64") { "qemu-system-x86_64" } else { "qemu-system-aarch64" },
        ]);
        let cmdline = match self.machine_type {
            MachineType::Virt => self.add_virt_options(&mut command, card, &boot_files),
            MachineType::RaspberryPi => self.add_raspberry_pi_options(&mut command, card, &boot_files)?,
        };
        self.add_usb_devices(&mut command);
        command.arg("-kernel").arg(&boot_files.kernel).args(["-append", &cmdline]);
        if let Some(initramfs) = &boot_files.initramfs {
            command.arg("-initrd").arg(initramfs);
        }
        command.args(["-serial", "stdio", "-display", "none", "-monitor", "none", "-no-reboot"]);
        if let Some(time) = self.initial_time {
            command.args(["-rtc", &format!("base={time}")]);
        }
        command.args(&self.extra_arguments);
        Ok(command)
    }

    fn has_arch(&self, arch: &str) -> bool {
        self.board.get("arch").and_then(|value| value.as_str()) == Some(arch)
    }

    /// Returns a text of the table `[qemu]` in the board config.
    fn qemu_setting(&self, key: &str) -> Result<&str> {
        let value = self.board.get("qemu").and_then(|qemu| qemu.get(key)?.as_str());
        value.with_context(|| format!("the board config has no qemu.{key}, use MachineType::Virt"))
    }

    /// QEMU's option for the network backend `n0`.
    fn netdev_option(&self, card: &SdCard) -> String {
        match &self.network {
            GuestNetwork::UserMode => format!(
                "user,id=n0,hostfwd=tcp:127.0.0.1:{}-:6443,hostfwd=tcp:127.0.0.1:{}-:22",
                self.api_port, self.ssh_port
            ),
            GuestNetwork::Switch(path, _) => {
                format!("stream,id=n0,server=off,addr.type=unix,addr.path={}", path.display())
            }
            // QEMU drops the frames, because the remote socket does not exist.
            GuestNetwork::Isolated => format!(
                "dgram,id=n0,local.type=unix,local.path={0}/net,remote.type=unix,remote.path={0}/missing",
                card.directory().display()
            ),
        }
    }

    fn mac_address(&self) -> String {
        let last = match self.network {
            GuestNetwork::UserMode | GuestNetwork::Isolated => 0x10,
            GuestNetwork::Switch(_, number) => number,
        };
        // QEMU's `usb-net` replaces the first byte with 40, so all guests use 40.
        format!("40:54:00:12:34:{last:02x}")
    }

    /// Returns the kernel's command line.
    fn add_virt_options(&self, command: &mut Command, card: &SdCard, boot_files: &BootFiles) -> String {
        // When a processor changes its page tables, all processors of the guest have to stop. With several
        // guests, most of them would first have to wait for a core of the host. On x86, they wait in spin locks.
        let has_one_processor = matches!(self.network, GuestNetwork::Switch(..)) || self.has_arch("amd64");
        let processors = if has_one_processor { "1" } else { "2" };
        command.args(["-smp", processors, "-m", "1024"]);
        let (bus, console) = if self.has_arch("amd64") {
            // This model has instructions for AES, and none of the newer features that are slow to emulate.
            command.args(["-M", "q35,sata=off", "-cpu", "Westmere", "-nodefaults"]);
            ("pci", "ttyS0")
        } else if self.has_arch("armhf") {
            command.args(["-M", "virt,highmem=off", "-cpu", "cortex-a15"]);
            ("device", "ttyAMA0")
        } else {
            command.args(["-M", "virt", "-cpu", "cortex-a53"]);
            ("device", "ttyAMA0")
        };
        let path = card.card_path();
        match &self.write_log {
            None => {
                command.args(["-drive", &format!("if=none,id=card,format=raw,file={}", path.display())]);
            }
            Some(log) => {
                for (name, driver, options) in [
                    ("file", "file", format!("filename={}", path.display())),
                    ("log", "file", format!("filename={}", log.display())),
                    ("raw", "raw", "file=file".to_owned()),
                    ("card", "blklogwrites", "file=raw,log=log".to_owned()),
                ] {
                    command.args(["-blockdev", &format!("driver={driver},node-name={name},{options}")]);
                }
            }
        }
        command.args(["-device", &format!("virtio-blk-{bus},drive=card")]);
        command.args(["-netdev", &self.netdev_option(card)]);
        // Without `romfile=`, a PCI card needs the files of a network boot loader.
        let rom = if bus == "pci" { ",romfile=" } else { "" };
        command.args(["-device", &format!("virtio-net-{bus},netdev=n0,mac={}{rom}", self.mac_address())]);
        command.args(["-device", &format!("virtio-rng-{bus}")]);
        if !self.has_arch("armhf") {
            command.args(["-device", "i6300esb", "-action", "watchdog=reset"]);
        }
        if !self.usb_devices.is_empty() {
            command.args(["-device", "qemu-xhci"]);
        }
        firmware::replace_console(
            &boot_files.cmdline,
            &format!("{LONG_WATCHDOG_TIMEOUT} console={console},115200"),
        )
    }

    /// Returns the kernel's command line.
    fn add_raspberry_pi_options(
        &self,
        command: &mut Command,
        card: &SdCard,
        boot_files: &BootFiles,
    ) -> Result<String> {
        let model = self.qemu_setting("machine")?;
        let tree = boot_files.device_tree.as_deref().context("the board has no device tree")?;
        if let Some(mode) = self.boot_mode {
            device_tree::set_boot_mode(tree, mode)?;
        }
        command.args(["-M", model, "-dtb"]).arg(tree);
        command.args(["-drive", &format!("if=sd,format=raw,file={}", card.card_path().display())]);
        command.arg("-usb");
        command.args(["-netdev", &self.netdev_option(card)]);
        command.args(["-device", &format!("usb-net,netdev=n0,mac={}", self.mac_address())]);
        let serial_port = self.board.get("qemu").and_then(|qemu| qemu.get("serial")?.as_integer());
        for _ in 0..serial_port.unwrap_or(0) {
            command.args(["-serial", "null"]);
        }
        // When the watchdog of QEMU's Raspberry Pi is started, it resets the machine immediately.
        let mut cmdline = format!("{} systemd.watchdog_sec=0", boot_files.cmdline);
        if self.has_arch("armhf") {
            // When Linux frees the memory of a loaded module's init code, it flushes up to 200,000 pages from
            // the TLBs, one by one, on every processor. If QEMU has one thread per processor, that takes half
            // a minute, in which the guest does nothing else. With the host's clock, the driver of the SD
            // card would time out in that half minute, and crash when the response arrives. The guest
            // therefore has a single processor, whose clock counts instructions.
            command.args(["-accel", "tcg,thread=single", "-icount", "shift=2"]);
            cmdline.push_str(" maxcpus=1");
        }
        if model == "raspi4b" {
            device_tree::adapt_to_raspi4b(tree)?;
            // With a clock that counts instructions, drivers do not time out on a busy host.
            command.args(["-accel", "tcg,thread=single", "-icount", "shift=1,sleep=off"]);
            cmdline = firmware::replace_console(&cmdline, "maxcpus=1 console=ttyAMA0,115200");
        }
        Ok(cmdline)
    }

    fn add_usb_devices(&self, command: &mut Command) {
        for (number, device) in self.usb_devices.iter().enumerate() {
            let id = format!("usb-device{number}");
            match device {
                UsbDevice::Disk(path) => {
                    command.args(["-drive", &format!("if=none,id={id},format=raw,file={}", path.display())]);
                    command.args(["-device", &format!("usb-storage,drive={id}")]);
                }
                UsbDevice::SerialAdapter(address) => {
                    let (host, port) = (address.ip(), address.port());
                    command.args([
                        "-chardev",
                        &format!("socket,id={id},host={host},port={port},server=on,wait=off"),
                    ]);
                    command.args(["-device", &format!("usb-serial,chardev={id},always-plugged=on")]);
                }
            }
        }
    }
}

/// Returns a port of the host that is free. Nothing else is likely to take it before the caller does.
pub(crate) fn find_free_port() -> Result<u16> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?.port())
}
