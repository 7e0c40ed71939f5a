//! Replaces the swap of Raspberry Pi OS by zram without a backing device, which memory compression needs.
//!
//! Each change is a drop-in of its own, so the owner's files stay as they are, and deleting the drop-ins restores the swap.

use std::path::Path;

use agent_socket::command_as_root;
use anyhow::Result;
use runtime::{CompressionObstacle, MemoryCompressor};

use crate::host::agent_settings::AgentSettings;
use crate::host::files::{remove_file, replace_file};

const ZRAM_GENERATOR: &str = "usr/lib/systemd/system-generators/zram-generator";
/// Sets up the swap of Raspberry Pi OS since Trixie.
const RPI_SWAP: &str = "usr/lib/systemd/system-generators/rpi-swap-generator";
/// Sets up the swap of earlier releases.
const DPHYS_SWAPFILE: &str = "usr/sbin/dphys-swapfile";
/// The default of both programs.
const SWAP_FILE: &str = "/var/swap";

struct DropIn {
    program: &'static str,
    path: &'static str,
    text: &'static str,
}

const DROP_INS: [DropIn; 3] = [
    DropIn {
        program: ZRAM_GENERATOR,
        path: "etc/systemd/zram-generator.conf.d/99-bramble.conf",
        text: include_str!(
            "../../../../../image-builder/layers/bramble/recipes/base/files/root/etc/systemd/zram-generator.conf"
        ),
    },
    DropIn {
        program: RPI_SWAP,
        path: "etc/rpi/swap.conf.d/99-bramble.conf",
        text: "[Main]\nMechanism=zram\n",
    },
    DropIn {
        program: DPHYS_SWAPFILE,
        path: "etc/systemd/system/dphys-swapfile.service.d/99-bramble.conf",
        // The swap file returns if the owner removes the generator.
        text: "[Unit]\nConditionPathExists=!/usr/lib/systemd/system-generators/zram-generator\n",
    },
];

/// Why a node compresses no memory, and what the owner can do.
pub(crate) struct CompressionAdvice {
    pub(crate) message: String,
    pub(crate) remedy: String,
    /// Whether [`switch_to_zram`] is the next step.
    pub(crate) can_switch: bool,
}

/// Returns `None` if the node can compress memory, or if the owner has decided about swap with `pod_swap`.
pub(crate) fn advise_on_compression(root: &Path) -> Option<CompressionAdvice> {
    let has = |path: &str| root.join(path).exists();
    if AgentSettings::load(root).is_ok_and(|settings| settings.pod_swap.is_some()) {
        return None;
    }
    // `install` can turn on the memory controller and the pressure information, but an old kernel must keep its swap.
    let controllers = std::fs::read_to_string(root.join("sys/fs/cgroup/cgroup.controllers"));
    let obstacle =
        match controllers.is_ok_and(|list| !list.contains("memory") || has("sys/fs/cgroup/memory.reclaim")) {
            true => MemoryCompressor::find_obstacle(root)?,
            false => CompressionObstacle::Kernel,
        };
    let install = format!("type `{} install`", command_as_root("kube-config"));
    let mut can_switch = false;
    let remedy = match &obstacle {
        CompressionObstacle::Kernel => {
            format!("boot Linux 6.1 or newer with cgroup v2 and the kernel option psi=1. On Raspberry Pi OS, {install} and reboot")
        }
        CompressionObstacle::LimitedCgroup => "run the node outside of a container".to_owned(),
        CompressionObstacle::DiskSwap(path) if path != SWAP_FILE || !(has(RPI_SWAP) || has(DPHYS_SWAPFILE)) => {
            format!("remove that swap from /etc/fstab or from the program that sets it up, reboot, and {install}")
        }
        CompressionObstacle::BackingDevice if !has(RPI_SWAP) => {
            "remove the device from the settings of zram, such as writeback-device, and reboot".to_owned()
        }
        _ if !has(ZRAM_GENERATOR) => format!("install the package systemd-zram-generator, and {install}"),
        _ if DROP_INS.iter().all(|drop_in| !has(drop_in.program) || has(drop_in.path)) => {
            "reboot. If you have, look for other settings in /etc/rpi/swap.conf.d and /etc/systemd/zram-generator.conf.d"
                .to_owned()
        }
        _ => {
            can_switch = true;
            format!("{install}, which offers to swap only to compressed memory. In a script, add --yes")
        }
    };
    let message = format!("fewer pods fit without memory compression, which is off because {obstacle}");
    Some(CompressionAdvice { message, remedy, can_switch })
}

/// Takes effect at the next boot, because turning swap off can exhaust the memory of a running node.
pub(crate) fn switch_to_zram(root: &Path) -> Result<()> {
    let mut drop_ins = DROP_INS.iter().filter(|drop_in| root.join(drop_in.program).exists());
    drop_ins.try_for_each(|drop_in| replace_file(&root.join(drop_in.path), drop_in.text.as_bytes(), 0o644))
}

pub(crate) fn restore_swap(root: &Path) -> Result<()> {
    DROP_INS.iter().try_for_each(|drop_in| remove_file(&root.join(drop_in.path)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ZRAM: &str = "/dev/zram0 partition 900000 0 100\n";
    const FILE: &str = "/var/swap file 524284 0 -2\n";

    struct FakeSystem(tempfile::TempDir);

    impl FakeSystem {
        fn new(programs: &[&str], swaps: &str, backing_device: &str) -> Self {
            let system = Self(tempfile::tempdir().unwrap());
            for path in
                programs.iter().chain(&["sys/fs/cgroup/cgroup.controllers", "sys/fs/cgroup/memory.reclaim"])
            {
                system.write(path, "");
            }
            let stall = "avg10=0.00 avg60=0.00 avg300=0.00 total=0";
            system.write("sys/fs/cgroup/memory.pressure", &format!("some {stall}\nfull {stall}\n"));
            system.write("sys/block/zram0/mm_stat", "0 0 0");
            system.boot(swaps, backing_device);
            system
        }

        fn write(&self, path: &str, text: &str) {
            replace_file(&self.0.path().join(path), text.as_bytes(), 0o644).unwrap();
        }

        fn boot(&self, swaps: &str, backing_device: &str) {
            self.write("proc/swaps", &format!("Filename Type Size Used Priority\n{swaps}"));
            self.write("sys/block/zram0/backing_dev", backing_device);
        }

        fn assert_advice(&self, text: &str, can_switch: bool) {
            let advice = advise_on_compression(self.0.path()).unwrap();
            let line = format!("{}: {}", advice.message, advice.remedy);
            assert!(line.contains(text) && advice.can_switch == can_switch, "{line}");
        }

        fn drop_ins(&self) -> [bool; 3] {
            DROP_INS.map(|drop_in| self.0.path().join(drop_in.path).exists())
        }
    }

    #[test]
    fn backing_device_of_trixie_is_switched_off_and_returns() {
        let system = FakeSystem::new(&[RPI_SWAP, ZRAM_GENERATOR], ZRAM, "/dev/loop0\n");
        system.assert_advice("backing device: type `", true);
        switch_to_zram(system.0.path()).unwrap();
        assert_eq!(system.drop_ins(), [true, true, false]);
        system.assert_advice(": reboot", false);
        system.boot(ZRAM, "none\n");
        assert!(advise_on_compression(system.0.path()).is_none());
        restore_swap(system.0.path()).unwrap();
        assert_eq!(system.drop_ins(), [false; 3]);
    }

    #[test]
    fn swap_file_of_bookworm_stays_until_zram_can_replace_it() {
        let system = FakeSystem::new(&[DPHYS_SWAPFILE], FILE, "");
        system.assert_advice("swaps to /var/swap: install the package systemd-zram-generator", false);
        system.write(ZRAM_GENERATOR, "");
        system.boot(&format!("{ZRAM}{FILE}"), "none\n");
        system.assert_advice("swaps to /var/swap: type `", true);
        switch_to_zram(system.0.path()).unwrap();
        assert_eq!(system.drop_ins(), [true, false, true]);
    }

    #[test]
    fn no_switch_is_offered_that_would_not_help_or_that_the_owner_has_ruled_out() {
        let programs = [RPI_SWAP, ZRAM_GENERATOR];
        FakeSystem::new(&programs, "/dev/sda2 partition 1000 0 -2\n", "").assert_advice("/etc/fstab", false);
        FakeSystem::new(&[ZRAM_GENERATOR], FILE, "").assert_advice("/etc/fstab", false);
        FakeSystem::new(&[ZRAM_GENERATOR], ZRAM, "/dev/sda2\n").assert_advice("writeback-device", false);
        let system = FakeSystem::new(&programs, "", "");
        system.assert_advice("no swap", true);
        system.write("sys/fs/cgroup/cgroup.controllers", "cpu memory");
        for file in ["memory.reclaim", "cgroup.controllers"] {
            remove_file(&system.0.path().join("sys/fs/cgroup").join(file)).unwrap();
            system.assert_advice("Linux 6.1 or newer with cgroup v2", false);
        }
        system.write(agent_socket::AGENT_CONFIG_FILE, "pod_swap = false");
        assert!(advise_on_compression(system.0.path()).is_none());
    }
}
