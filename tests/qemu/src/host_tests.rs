//! Runs the host's test programs on the kernel of a card, which has cgroup v2 with all controllers.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::guest::Guest;
use crate::guest_checks::MINUTE;
use crate::machine::{GuestNetwork, MachineType};

/// Maximum duration of one test on the host's clock.
const TEST_TIMEOUT: Duration = Duration::from_secs(3300);
/// The nodes of a test cluster have their disks and copies of their programs on the card.
const CARD_SIZE: u64 = 16 << 30;

/// A guest of the board `qemu-x86_64` that can read the host's files.
#[derive(Debug)]
pub struct HostTestGuest {
    guest: Guest,
    repository: PathBuf,
}

impl HostTestGuest {
    /// Boots the guest and stops its own agent.
    pub fn start(name: &str) -> Result<Self> {
        let mut guest = Guest::new(name, crate::X86_BOARD, MachineType::Virt, GuestNetwork::Isolated)?;
        guest.card.open_file()?.set_len(CARD_SIZE)?;
        let share = "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap";
        guest.add_qemu_arguments(&["-m", "4096", "-virtfs", share]);
        // The timeouts of the tests are for real processors. With these options the guest's clock advances by
        // one nanosecond per instruction, however slow the emulation is.
        guest.add_qemu_arguments(&["-smp", "1", "-icount", "shift=0"]);
        guest.power_on()?;
        guest.wait_for_shell()?;
        guest.run_successfully("systemctl mask --runtime --now bramble.service", 5 * MINUTE)?;
        let mount =
            "mkdir /run/host && mount -t 9p -o ro,trans=virtio,cache=loose,msize=512000 host /run/host";
        guest.run_successfully(mount, MINUTE)?;
        guest.run_successfully("grep -w memory /sys/fs/cgroup/cgroup.controllers", MINUTE)?;
        let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize()?;
        Ok(Self { guest, repository })
    }

    /// Runs the tests whose names contain one of `filters`. `binary_id` is nextest's name of the test program,
    /// such as `tests::nodes`. Fails if a test fails, or if a filter matches none.
    pub fn run_tests(&mut self, binary_id: &str, filters: &[&str]) -> Result<()> {
        let (repository, program) = (self.repository.display(), find_test_program(binary_id)?);
        let agent =
            std::env::var("BRAMBLE_BIN").map(|path| format!("BRAMBLE_BIN='{path}'")).unwrap_or_default();
        for filter in filters {
            let command = format!(
                "{agent} '/run/host{repository}/tests/qemu/in-host-root' '{repository}' '{program}' \
                 --test-threads=1 --color=never {filter}"
            );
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
