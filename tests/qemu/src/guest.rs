//! An emulated machine that boots a card image.

use std::fs::{self, File};
use std::io::Write;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use crate::console::{Console, GuestOutput, parse_marked_output};
use crate::{SdCard, firmware};

/// Maximum time from power-on to a shell. It is long because emulating a Raspberry Pi on a busy host is slow.
const BOOT_TIMEOUT: Duration = Duration::from_secs(900);
/// Maximum time from the command `reboot` until the guest is off.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(180);

/// The machine that QEMU emulates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MachineType {
    /// QEMU's generic `virt` machine. It is fast, but has none of a Raspberry Pi's hardware.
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
}

/// An emulated machine and its card.
#[derive(Debug)]
pub struct Guest {
    name: String,
    pub card: SdCard,
    machine: MachineType,
    board: toml::Table,
    network: GuestNetwork,
    /// File to which writes to the card are recorded from the next power-on.
    write_log: Option<PathBuf>,
    api_port: u16,
    ssh_port: u16,
    initial_time: Option<&'static str>,
    process: Option<GuestProcess>,
    command_count: u64,
}

#[derive(Debug)]
struct GuestProcess {
    child: Child,
    stdin: ChildStdin,
    console: Console,
    started: Instant,
}

impl Guest {
    /// The guest is off until `power_on`.
    pub fn new(name: &str, board: &str, machine: MachineType, network: GuestNetwork) -> Result<Self> {
        Self::with_card(name, board, machine, network, SdCard::for_board(board)?)
    }

    /// The guest is off until `power_on`.
    pub fn with_card(
        name: &str,
        board: &str,
        machine: MachineType,
        network: GuestNetwork,
        card: SdCard,
    ) -> Result<Self> {
        let config_path =
            Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../board-configs/{board}.toml"));
        let board_config =
            fs::read_to_string(&config_path).with_context(|| config_path.display().to_string())?;
        Ok(Self {
            name: name.to_owned(),
            card,
            machine,
            board: board_config.parse()?,
            network,
            api_port: find_free_port()?,
            ssh_port: find_free_port()?,
            initial_time: None,
            write_log: None,
            process: None,
            command_count: 0,
        })
    }

    /// Port of the host that forwards to the guest's API server.
    pub fn host_api_port(&self) -> u16 {
        self.api_port
    }

    /// Port of the host that forwards to the guest's SSH server.
    pub fn host_ssh_port(&self) -> u16 {
        self.ssh_port
    }

    /// Sets the time that the clock has at every power-on, such as `2020-01-01T00:00:00`. A Raspberry Pi has
    /// no clock that runs while it is off.
    pub fn set_initial_time(&mut self, time: &'static str) {
        self.initial_time = Some(time);
    }

    /// Sets the file to which writes to the card are recorded from the next power-on. Only for
    /// `MachineType::Virt`; `WriteLog` reads the file.
    pub fn record_writes(&mut self, log: Option<PathBuf>) -> Result<()> {
        // QEMU requires that the file exists.
        log.as_ref().map(File::create).transpose().context("cannot create the log of writes")?;
        self.write_log = log;
        Ok(())
    }

    pub fn power_on(&mut self) -> Result<()> {
        let qemu: toml::Table =
            self.board.get("qemu").and_then(|qemu| qemu.as_table()).cloned().unwrap_or_default();
        let device_tree_name =
            (self.machine == MachineType::RaspberryPi).then(|| qemu["dtb"].as_str().unwrap_or_default());
        let boot_files = firmware::load_boot_files(&self.card, device_tree_name)?;
        let mut command = Command::new("nice");
        command.args(["-n", "5", self.qemu_program()]);
        match self.machine {
            MachineType::Virt => self.add_virt_options(&mut command, &boot_files),
            MachineType::RaspberryPi => self.add_raspberry_pi_options(&mut command, &qemu, &boot_files),
        }
        command.arg("-kernel").arg(&boot_files.kernel);
        if let Some(initramfs) = &boot_files.initramfs {
            command.arg("-initrd").arg(initramfs);
        }
        command.args(["-display", "none", "-monitor", "none", "-no-reboot"]);
        if let Some(time) = self.initial_time {
            command.args(["-rtc", &format!("base={time}")]);
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let log = crate::output_directory().join("qemu").join(format!("{}.log", self.name));
        let log = File::options()
            .create(true)
            .append(true)
            .open(&log)
            .with_context(|| log.display().to_string())?;
        command.stderr(log.try_clone()?);
        let mut child = command.spawn().context("QEMU cannot be started, run hack/setup --qemu")?;
        let console = Console::default();
        console.start_reading(child.stdout.take().context("QEMU has no standard output")?, log);
        let stdin = child.stdin.take().context("QEMU has no standard input")?;
        self.process = Some(GuestProcess { child, stdin, console, started: Instant::now() });
        Ok(())
    }

    fn is_32_bit(&self) -> bool {
        self.board.get("arch").and_then(|arch| arch.as_str()) == Some("armhf")
    }

    fn qemu_program(&self) -> &'static str {
        // `qemu-system-aarch64` can also emulate 32-bit machines.
        "qemu-system-aarch64"
    }

    /// QEMU's option for the network backend `n0`.
    fn netdev_option(&self) -> String {
        match &self.network {
            GuestNetwork::UserMode => format!(
                "user,id=n0,hostfwd=tcp:127.0.0.1:{}-:6443,hostfwd=tcp:127.0.0.1:{}-:22",
                self.api_port, self.ssh_port
            ),
            GuestNetwork::Switch(path, _) => {
                format!("stream,id=n0,server=off,addr.type=unix,addr.path={}", path.display())
            }
        }
    }

    fn mac_address(&self) -> String {
        let last = match self.network {
            GuestNetwork::UserMode => 0x10,
            GuestNetwork::Switch(_, number) => number,
        };
        // QEMU's `usb-net` replaces the first byte with 40, so all guests use 40.
        format!("40:54:00:12:34:{last:02x}")
    }

    fn add_virt_options(&self, command: &mut Command, boot_files: &firmware::BootFiles) {
        let (machine, cpu) =
            if self.is_32_bit() { ("virt,highmem=off", "cortex-a15") } else { ("virt", "cortex-a53") };
        // When a processor changes its page tables, all processors of the guest have to stop. With several
        // guests, most of them would first have to wait for a core of the host.
        let processors = if matches!(self.network, GuestNetwork::Switch(..)) { "1" } else { "2" };
        command.args(["-M", machine, "-cpu", cpu, "-smp", processors, "-m", "1024"]);
        let card = self.card.card_path();
        match &self.write_log {
            None => {
                command.args(["-drive", &format!("if=none,id=card,format=raw,file={}", card.display())]);
            }
            Some(log) => {
                for (name, driver, options) in [
                    ("file", "file", format!("filename={}", card.display())),
                    ("log", "file", format!("filename={}", log.display())),
                    ("raw", "raw", "file=file".to_owned()),
                    ("card", "blklogwrites", "file=raw,log=log".to_owned()),
                ] {
                    command.args(["-blockdev", &format!("driver={driver},node-name={name},{options}")]);
                }
            }
        }
        command.args(["-device", "virtio-blk-device,drive=card"]);
        command.args(["-netdev", &self.netdev_option()]);
        command.args(["-device", &format!("virtio-net-device,netdev=n0,mac={}", self.mac_address())]);
        command.args(["-device", "virtio-rng-device", "-serial", "stdio"]);
        if !self.is_32_bit() {
            command.args(["-device", "i6300esb", "-action", "watchdog=reset"]);
        }
        // On a busy host, a guest may be paused for longer than the watchdog timeout of a Raspberry Pi.
        let parameters = "systemd.watchdog_sec=120 console=ttyAMA0,115200";
        command.args(["-append", &firmware::replace_console(&boot_files.cmdline, parameters)]);
    }

    fn add_raspberry_pi_options(
        &self,
        command: &mut Command,
        qemu: &toml::Table,
        boot_files: &firmware::BootFiles,
    ) {
        command.args(["-M", qemu["machine"].as_str().unwrap_or_default()]);
        if let Some(dtb) = &boot_files.device_tree {
            command.arg("-dtb").arg(dtb);
        }
        command.args(["-drive", &format!("if=sd,format=raw,file={}", self.card.card_path().display())]);
        command.arg("-usb");
        command.args(["-netdev", &self.netdev_option()]);
        command.args(["-device", &format!("usb-net,netdev=n0,mac={}", self.mac_address())]);
        let serial_port = qemu.get("serial").and_then(|serial| serial.as_integer()).unwrap_or(0);
        for _ in 0..serial_port {
            command.args(["-serial", "null"]);
        }
        // When the watchdog of QEMU's Raspberry Pi is started, it resets the machine immediately.
        let mut cmdline = format!("{} systemd.watchdog_sec=0", boot_files.cmdline);
        if self.is_32_bit() {
            // When Linux frees the memory of a loaded module's init code, it flushes up to 200,000 pages from
            // the TLBs, one by one, on every processor. If QEMU has one thread per processor, that takes half
            // a minute, in which the guest does nothing else. With the host's clock, the driver of the SD
            // card would time out in that half minute, and crash when the response arrives. The guest
            // therefore has a single processor, whose clock counts instructions.
            command.args(["-accel", "tcg,thread=single", "-icount", "shift=2"]);
            cmdline.push_str(" maxcpus=1");
        }
        command.args(["-serial", "stdio", "-append", &cmdline]);
    }

    fn running_process(&mut self) -> Result<&mut GuestProcess> {
        let name = self.name.clone();
        self.process.as_mut().with_context(|| format!("{name} is off"))
    }

    /// Waits for the shell on the console, and prepares it for commands. Returns the time since power-on.
    pub fn wait_for_shell(&mut self) -> Result<Duration> {
        let process = self.running_process()?;
        process.console.wait_for(0, BOOT_TIMEOUT, "a shell on the console", |text| text.find(":~# "))?;
        let boot_duration = process.started.elapsed();
        self.run_command(
            "export TERM=dumb PS1= SYSTEMD_PAGER= SYSTEMD_COLORS=0; stty -echo cols 250",
            Duration::from_secs(60),
        )?;
        Ok(boot_duration)
    }

    /// Waits until the console has shown `text` since power-on.
    pub fn wait_for_console_text(&mut self, text: &str, timeout: Duration) -> Result<()> {
        self.running_process()?
            .console
            .wait_for(0, timeout, text, |console_text| console_text.find(text).map(drop))
    }

    /// Runs a command in the shell. Any exit code is accepted.
    pub fn run_command(&mut self, command: &str, timeout: Duration) -> Result<GuestOutput> {
        self.command_count += 1;
        let command_number = self.command_count;
        let process = self.running_process()?;
        let start = process.console.text_len();
        let line =
            format!("echo '<be''gin-{command_number}>'; {command}\necho \"<e\"\"nd-{command_number}:$?>\"\n");
        process.stdin.write_all(line.as_bytes()).context("cannot write to the guest's console")?;
        process.stdin.flush()?;
        process.console.wait_for(start, timeout, command, |text| parse_marked_output(text, command_number))
    }

    /// Waits until the guest has switched itself off, and switches it on again, as a board would. Returns the
    /// time until the shell is ready.
    pub fn wait_for_reboot(&mut self, timeout: Duration) -> Result<Duration> {
        self.wait_until_off_for(timeout)?;
        self.power_on()?;
        self.wait_for_shell()
    }

    /// Runs a command that must succeed. Returns its output.
    pub fn run_successfully(&mut self, command: &str, timeout: Duration) -> Result<String> {
        let output = self.run_command(command, timeout)?;
        if output.code != 0 {
            bail!("{}: {command}: exit code {}: {}", self.name, output.code, output.text);
        }
        Ok(output.text)
    }

    /// Writes a file with shell commands on the console.
    pub fn write_file(&mut self, path: &str, text: &str) -> Result<()> {
        let minute = Duration::from_secs(60);
        self.run_successfully(&format!("rm -f {path} && touch {path} && chmod 600 {path}"), minute)?;
        for line in text.lines() {
            // A terminal accepts no lines of more than 4095 bytes.
            for chunk in line.as_bytes().chunks(2000) {
                self.run_successfully(
                    &format!("printf %s '{}' >> {path}", String::from_utf8_lossy(chunk)),
                    minute,
                )?;
            }
            self.run_successfully(&format!("echo >> {path}"), minute)?;
        }
        Ok(())
    }

    /// Runs a command again and again until it succeeds and its output contains `expected`. Returns that
    /// output.
    pub fn wait_for_output(&mut self, command: &str, expected: &str, timeout: Duration) -> Result<String> {
        let deadline = Instant::now() + timeout;
        loop {
            let output = self.run_command(command, timeout)?;
            if output.code == 0 && output.text.contains(expected) {
                return Ok(output.text);
            }
            if Instant::now() > deadline {
                bail!("{}: {command} has not printed {expected:?} in time, but: {}", self.name, output.text);
            }
            // More attempts per second would slow down the emulated guest.
            std::thread::sleep(Duration::from_secs(1));
        }
    }

    /// Runs a command again and again until its standard output is this number. Digits in error messages do not
    /// count.
    pub fn wait_for_count(&mut self, command: &str, count: usize, timeout: Duration) -> Result<()> {
        self.wait_for_output(&format!("echo \"<$({command})>\""), &format!("<{count}>"), timeout).map(drop)
    }

    /// Waits until the guest is off. Where a board would reboot, QEMU exits.
    pub fn wait_until_off(&mut self) -> Result<()> {
        self.wait_until_off_for(SHUTDOWN_TIMEOUT)
    }

    fn wait_until_off_for(&mut self, timeout: Duration) -> Result<()> {
        let mut process = self.process.take().context("the guest is already off")?;
        let result = process.console.wait_closed(timeout);
        if result.is_err() {
            let _ = process.child.kill();
        }
        process.child.wait()?;
        result
    }

    /// Shuts the system down with the command `reboot`. The guest stays off.
    pub fn shut_down(&mut self) -> Result<()> {
        self.running_process()?.stdin.write_all(b"reboot\n")?;
        self.wait_until_off()
    }

    /// Reboots with the command `reboot`, and waits for the shell.
    pub fn reboot(&mut self) -> Result<Duration> {
        self.shut_down()?;
        self.power_on()?;
        self.wait_for_shell()
    }

    /// Switches the guest off without shutting it down.
    pub fn power_off(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.child.kill();
            let _ = process.child.wait();
        }
    }
}

/// Returns a port of the host that is free. Nothing else is likely to take it before the caller does.
pub(crate) fn find_free_port() -> Result<u16> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?.port())
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.power_off();
    }
}
