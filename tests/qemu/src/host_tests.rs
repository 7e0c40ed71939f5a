//! Runs the host's test programs on the kernel of a card, which has cgroup v2 with all controllers.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::guest::Guest;
use crate::guest_checks::MINUTE;
use crate::machine::{GuestNetwork, MachineType};

/// Maximum duration of one test on the host's clock.
const TEST_TIMEOUT: Duration = Duration::from_secs(3300);
/// The nodes of a test cluster have their disks and copies of their programs on the card.
const CARD_SIZE: u64 = 16 << 30;

/// One test of a test program that `hack/check` has built.
#[derive(Debug)]
pub struct HostTest {
    binary_id: String,
    program: String,
    name: String,
}

impl HostTest {
    /// Returns the tests of all selectors. A selector is nextest's name of a test program, optionally followed by
    /// parts of test names and by `--include-ignored`: `tests::nodes dns:: static_pod`. Fails if a part matches no
    /// test.
    pub fn find(selectors: &[&str]) -> Result<Vec<Self>> {
        let mut tests = Vec::new();
        for selector in selectors {
            let mut words = selector.split_whitespace();
            let binary_id = words.next().context("a selector of tests is empty")?;
            let (flags, mut filters): (Vec<_>, Vec<_>) = words.partition(|word| *word == "--include-ignored");
            let program = find_test_program(binary_id)?;
            let mut names = list_tests(&program, &[])?;
            if flags.is_empty() {
                let ignored_names = list_tests(&program, &["--ignored"])?;
                names.retain(|name| !ignored_names.contains(name));
            }
            if filters.is_empty() {
                filters.push("");
            }
            for filter in &filters {
                ensure!(names.iter().any(|name| name.contains(filter)), "{binary_id} has no test {filter}");
            }
            names.retain(|name| filters.iter().any(|filter| name.contains(filter)));
            let new_test = |name| Self { binary_id: binary_id.to_owned(), program: program.clone(), name };
            tests.extend(names.into_iter().map(new_test));
        }
        Ok(tests)
    }

    fn uses_shared_cluster(&self) -> bool {
        self.binary_id == "tests::shared"
    }
}

/// A guest of the board `qemu-x86_64` whose shell has the host's files as its root.
#[derive(Debug)]
pub struct HostTestGuest {
    guest: Guest,
}

impl HostTestGuest {
    /// Boots the guest, stops its own agent, and changes to the repository.
    pub fn start(name: &str) -> Result<Self> {
        let mut guest = Guest::new(name, crate::X86_BOARD, MachineType::Virt, GuestNetwork::Isolated)?;
        guest.card.open_file()?.set_len(CARD_SIZE)?;
        let share = "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap";
        guest.add_qemu_arguments(&["-m", "4096", "-virtfs", share]);
        // The timeouts of the tests are for real processors. With this option the guest's clock advances by
        // one nanosecond per instruction, however slow the emulation is.
        guest.add_qemu_arguments(&["-icount", "shift=0"]);
        guest.power_on()?;
        guest.wait_for_shell()?;
        let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize()?;
        let repository = repository.display();
        let agent = std::env::var("BRAMBLE_BIN").unwrap_or(format!("{repository}/target/debug/bramble"));
        for command in [
            "systemctl mask --runtime --now bramble.service bramble-boot-report.service",
            "grep -w memory /sys/fs/cgroup/cgroup.controllers",
            "mkdir /run/host && mount -t 9p -o ro,trans=virtio,cache=loose,msize=512000 host /run/host",
            &format!("export BRAMBLE_BIN='{agent}'"),
            // The new shell reads all further commands.
            &format!("'/run/host{repository}/tests/qemu/in-host-root' '{repository}' env PS1= bash --norc"),
        ] {
            guest.run_successfully(command, 5 * MINUTE)?;
        }
        Ok(Self { guest })
    }

    /// Runs a shell command in the repository, and prints its output. `$BRAMBLE_BIN` is the host's agent.
    pub fn run_command(&mut self, command: &str) -> Result<()> {
        // The console's input has the next command, which this one must not read.
        let output = self.guest.run_successfully(&format!("{{ {command}; }} </dev/null"), TEST_TIMEOUT)?;
        println!("{output}");
        Ok(())
    }

    /// Runs all tests, also after one has failed. The tests of `tests::shared` come first, and share a cluster.
    pub fn run_tests(&mut self, tests: &[HostTest]) -> Result<()> {
        let (shared_tests, other_tests): (Vec<_>, Vec<_>) =
            tests.iter().partition(|test| test.uses_shared_cluster());
        let mut failed_names = Vec::new();
        if !shared_tests.is_empty() {
            self.run_command("hack/up --no-workload --name shared --bin \"$BRAMBLE_BIN\"")?;
            self.run_command("export BRAMBLE_SHARED_LAB=shared")?;
            failed_names.extend(self.run_each_test(&shared_tests)?);
            self.run_command("unset BRAMBLE_SHARED_LAB; hack/down --name shared")?;
        }
        failed_names.extend(self.run_each_test(&other_tests)?);
        ensure!(failed_names.is_empty(), "these tests failed in the guest: {}", failed_names.join(", "));
        Ok(())
    }

    /// Returns the names of the tests that failed.
    fn run_each_test(&mut self, tests: &[&HostTest]) -> Result<Vec<String>> {
        let mut failed_names = Vec::new();
        for HostTest { program, name, .. } in tests {
            let command = format!("'{program}' --color=never --include-ignored --exact {name} </dev/null");
            let output = self.guest.run_command(&command, TEST_TIMEOUT)?;
            println!("{}", output.text);
            if output.code != 0 {
                failed_names.push(name.clone());
            }
        }
        Ok(failed_names)
    }
}

fn list_tests(program: &str, options: &[&str]) -> Result<Vec<String>> {
    let output = Command::new(program).args(["--list", "--format=terse"]).args(options).output();
    let output = output.with_context(|| format!("{program}: run hack/check --all"))?;
    ensure!(output.status.success(), "{program} --list: {}", output.status);
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
}

/// Returns the path of a test program from the list that `hack/check` writes.
fn find_test_program(binary_id: &str) -> Result<String> {
    let path = crate::output_directory().join("test-binaries.json");
    let text =
        fs::read_to_string(&path).with_context(|| format!("{}: run hack/check --all", path.display()))?;
    let list: serde_json::Value = serde_json::from_str(&text).with_context(|| path.display().to_string())?;
    let program = list["rust-binaries"][binary_id]["binary-path"].as_str();
    Ok(program.with_context(|| format!("{} does not list {binary_id}", path.display()))?.to_owned())
}
