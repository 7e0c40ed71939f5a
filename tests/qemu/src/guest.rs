//! An emulated machine that boots a card image.

use std::fs::File;
use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use serde_json::Value;

use crate::console::{Console, GuestOutput, parse_marked_output};
use crate::firmware::TRYBOOT_MESSAGE;
use crate::machine::{GuestNetwork, Machine, MachineType, UsbDevice, find_free_port};
use crate::sd_card::SdCard;

/// Maximum time from power-on to a shell. It is long because emulating a Raspberry Pi on a busy host is slow.
const BOOT_TIMEOUT: Duration = Duration::from_secs(900);
/// Maximum time from the command `reboot` until the guest is off.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(600);

/// An emulated machine and its card.
#[derive(Debug)]
pub struct Guest {
    name: String,
    pub card: SdCard,
    machine: Machine,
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
        let machine = Machine::new(board, machine, network)?;
        Ok(Self { name: name.to_owned(), card, machine, process: None, command_count: 0 })
    }

    /// Port of the host that forwards to the guest's API server.
    pub fn host_api_port(&self) -> u16 {
        self.machine.api_port
    }

    /// Port of the host that forwards to the guest's SSH server.
    pub fn host_ssh_port(&self) -> u16 {
        self.machine.ssh_port
    }

    /// Sets the time that the clock has at every power-on, such as `2020-01-01T00:00:00`. A Raspberry Pi has
    /// no clock that runs while it is off.
    pub fn set_initial_time(&mut self, time: &'static str) {
        self.machine.initial_time = Some(time);
    }

    /// Sets the file to which writes to the card are recorded from the next power-on. Only for
    /// `MachineType::Virt`; `WriteLog` reads the file.
    pub fn record_writes(&mut self, log: Option<PathBuf>) -> Result<()> {
        // QEMU requires that the file exists.
        log.as_ref().map(File::create).transpose().context("cannot create the log of writes")?;
        self.machine.write_log = log;
        Ok(())
    }

    /// Creates an empty disk of this size, and connects it by USB from the next power-on. Returns its file,
    /// which is deleted with the card.
    pub fn add_usb_disk(&mut self, bytes: u64) -> Result<PathBuf> {
        let file = tempfile::Builder::new().prefix("usb-disk-").tempfile_in(self.card.directory())?;
        file.as_file().set_len(bytes)?;
        let path = file.into_temp_path().keep()?;
        self.connect_usb_disk(&path);
        Ok(path)
    }

    /// Connects an existing file as a USB disk from the next power-on.
    pub fn connect_usb_disk(&mut self, path: &Path) {
        self.machine.usb_devices.push(UsbDevice::Disk(path.to_owned()));
    }

    /// Disconnects all USB disks from the next power-on. Their files stay.
    pub fn disconnect_usb_disks(&mut self) {
        self.machine.usb_devices.retain(|device| !matches!(device, UsbDevice::Disk(_)));
    }

    /// Connects an FTDI FT232 from the next power-on; the first one is `/dev/ttyUSB0`. While the guest is on, a
    /// TCP connection to the returned address is the other end of the serial line.
    pub fn add_usb_serial_adapter(&mut self) -> Result<SocketAddr> {
        let address = SocketAddr::from(([127, 0, 0, 1], find_free_port()?));
        self.machine.usb_devices.push(UsbDevice::SerialAdapter(address));
        Ok(address)
    }

    /// Sets the boot mode that the bootloader of a Pi 4 or 5 reports, such as 4 for USB. Only for
    /// `MachineType::RaspberryPi`.
    pub fn set_boot_mode(&mut self, mode: u32) {
        self.machine.boot_mode = Some(mode);
    }

    /// Makes the firmware read `config.txt` even after a reboot with the flag `tryboot`.
    pub fn ignore_tryboot(&mut self) {
        self.machine.ignores_tryboot = true;
    }

    /// Adds arguments of QEMU from the next power-on.
    pub fn add_qemu_arguments(&mut self, arguments: &[&str]) {
        self.machine.extra_arguments.extend(arguments.iter().map(|argument| (*argument).to_owned()));
    }

    pub fn power_on(&mut self) -> Result<()> {
        let mut command = self.machine.qemu_command(&self.card)?;
        self.machine.has_tryboot_flag = false;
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

    fn running_process(&mut self) -> Result<&mut GuestProcess> {
        let name = self.name.clone();
        self.process.as_mut().with_context(|| format!("{name} is off"))
    }

    /// Waits for the shell on the console, and prepares it for commands. Returns the time since power-on.
    pub fn wait_for_shell(&mut self) -> Result<Duration> {
        self.wait_across_tryboot(":~# ", "a shell on the console", BOOT_TIMEOUT)?;
        let boot_duration = self.running_process()?.started.elapsed();
        self.run_command(
            "export TERM=dumb PS1= SYSTEMD_PAGER= SYSTEMD_COLORS=0 NO_COLOR=1; stty -echo cols 250",
            Duration::from_secs(60),
        )?;
        Ok(boot_duration)
    }

    /// Logs in as root at the console's prompt, and waits until the console shows `answer`.
    pub fn log_in(&mut self, password: &str, answer: &str) -> Result<()> {
        self.wait_for_console_text("login: ", BOOT_TIMEOUT)?;
        for (line, expected) in [("root", "Password: "), (password, answer)] {
            // agetty and login discard the input that arrives while they prepare the terminal.
            std::thread::sleep(Duration::from_secs(2));
            let process = self.running_process()?;
            let start = process.console.text_len();
            writeln!(process.stdin, "{line}")?;
            process.stdin.flush()?;
            process.console.wait_for(start, Duration::from_secs(60), expected, |text| text.find(expected))?;
        }
        Ok(())
    }

    /// Waits until the console has shown `text` since power-on.
    pub fn wait_for_console_text(&mut self, text: &str, timeout: Duration) -> Result<()> {
        self.wait_across_tryboot(text, text, timeout)
    }

    /// Waits for `text` on the console. If `/init` reboots with `tryboot` first, switches the guest on again.
    fn wait_across_tryboot(&mut self, text: &str, description: &str, timeout: Duration) -> Result<()> {
        loop {
            let console = &self.running_process()?.console;
            let result = console.wait_for(0, timeout, description, |output| output.find(text).map(drop));
            if result.is_ok() || !console.is_closed_after(TRYBOOT_MESSAGE) {
                return result;
            }
            self.wait_until_off()?;
            self.power_on()?;
        }
    }

    /// Waits until `/init` has failed and has written its report.
    pub fn wait_for_failed_boot(&mut self) -> Result<()> {
        self.running_process()?.console.wait_for_despite_failure("bramble-init: rebooting in", BOOT_TIMEOUT)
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
            // A terminal accepts no lines of more than 4095 bytes. A quoted character has at most four.
            for chunk in line.chars().collect::<Vec<_>>().chunks(900) {
                let text = String::from_iter(chunk).replace('\'', r"'\''");
                self.run_successfully(&format!("printf %s '{text}' >> {path}"), minute)?;
            }
            self.run_successfully(&format!("echo >> {path}"), minute)?;
        }
        Ok(())
    }

    /// Runs a command again and again until it succeeds and its output contains `expected`. Returns that
    /// output.
    pub fn wait_for_output(&mut self, command: &str, expected: &str, timeout: Duration) -> Result<String> {
        self.repeat_until_success(command, &format!("printed {expected:?}"), timeout, |text| {
            text.contains(expected)
        })
    }

    /// Runs a command again and again until it exits with 0. Returns its output.
    pub fn wait_for_success(&mut self, command: &str, timeout: Duration) -> Result<String> {
        self.repeat_until_success(command, "succeeded", timeout, |_| true)
    }

    /// Runs a command again and again until it prints an expected JSON document. Returns that document.
    pub fn wait_for_json(
        &mut self,
        command: &str,
        timeout: Duration,
        is_expected: impl Fn(&Value) -> bool,
    ) -> Result<Value> {
        let text = self.repeat_until_success(command, "printed the expected JSON", timeout, |text| {
            serde_json::from_str(text).is_ok_and(|document| is_expected(&document))
        })?;
        Ok(serde_json::from_str(&text)?)
    }

    fn repeat_until_success(
        &mut self,
        command: &str,
        condition: &str,
        timeout: Duration,
        is_expected: impl Fn(&str) -> bool,
    ) -> Result<String> {
        let deadline = Instant::now() + timeout;
        loop {
            let output = self.run_command(command, timeout)?;
            if output.code == 0 && is_expected(&output.text) {
                return Ok(output.text);
            }
            if Instant::now() > deadline {
                bail!(
                    "{}: {command} has not {condition} in time. Its last output: {}",
                    self.name,
                    output.text
                );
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
        self.machine.has_tryboot_flag =
            !self.machine.ignores_tryboot && process.console.is_closed_after(TRYBOOT_MESSAGE);
        result
    }

    /// Types the command `reboot`. `wait_until_off` waits for the end of the shutdown.
    pub fn start_shutdown(&mut self) -> Result<()> {
        Ok(self.running_process()?.stdin.write_all(b"reboot\n")?)
    }

    /// Shuts the system down with the command `reboot`. The guest stays off.
    pub fn shut_down(&mut self) -> Result<()> {
        self.start_shutdown()?;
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

impl Drop for Guest {
    fn drop(&mut self) {
        self.power_off();
    }
}
