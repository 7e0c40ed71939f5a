//! Runs the host's test programs on the kernel of a card, which has cgroup v2 with all controllers.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::guest::Guest;
use crate::guest_checks::MINUTE;
use crate::machine::{GuestNetwork, MachineType};

/// Maximum duration of one test on the host's clock.
const TEST_TIMEOUT: Duration = Duration::from_secs(3300);
/// The nodes of a test cluster have their disks and copies of their programs on the card.
const CARD_SIZE: u64 = 16 << 30;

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

    /// Starts a cluster of one node for the tests of `tests::shared`.
    pub fn start_shared_cluster(&mut self) -> Result<()> {
        let command = "export BRAMBLE_SHARED_LAB=shared && \
            hack/up --no-workload --nodes 1 --name shared --bin \"$BRAMBLE_BIN\" </dev/null";
        self.guest.run_successfully(command, TEST_TIMEOUT).map(drop)
    }

    /// Runs the tests whose names contain one of `filters`. `binary_id` is nextest's name of the test program,
    /// such as `tests::nodes`. Fails if a test fails, or if a filter matches none.
    pub fn run_tests(&mut self, binary_id: &str, filters: &[&str]) -> Result<()> {
        let program = find_test_program(binary_id)?;
        for filter in filters {
            // The console's input has the next command, which the tests must not read.
            let command = format!("'{program}' --test-threads=1 --color=never {filter} </dev/null");
            let output = self.guest.run_successfully(&command, TEST_TIMEOUT)?;
            println!("{output}");
            ensure!(!output.contains("running 0 tests"), "{binary_id} has no test {filter}");
        }
        Ok(())
    }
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
