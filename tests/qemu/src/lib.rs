//! Boots a card image under QEMU and controls it over the serial console.
//!
//! QEMU has no Raspberry Pi firmware. At every power-on, the module `firmware` therefore reads `config.txt`,
//! the kernel, the initramfs, the device tree and the kernel's command line from the image's boot partition.
//!
//! Every wait has a time limit. If it is exceeded, the error contains the last lines of the console. The
//! whole output is in `out/qemu/NAME.log`.

mod bake;
mod console;
mod device_tree;
mod file_server;
pub mod firmware;
mod guest;
pub mod guest_checks;
mod host_tests;
mod machine;
mod registry;
mod sd_card;
mod virtual_switch;
mod write_log;

pub use bake::{GREETING, bake_for_board, bake_with_layer, bake_x86_with_storage_layer};
pub use console::GuestOutput;
pub use file_server::FileServer;
pub use guest::Guest;
pub use host_tests::{HostTest, HostTestGuest};
pub use machine::{GuestNetwork, MachineType};
pub use registry::ImageRegistry;
pub use sd_card::SdCard;
pub use virtual_switch::{HOST_ADDRESS, LinkConditions, VirtualSwitch};
pub use write_log::{SimulatedPowerCut, WriteLog};

use std::path::PathBuf;

/// The board that has the development build of the agent. `hack/image qemu-x86_64` builds its image.
pub const X86_BOARD: &str = "qemu-x86_64";

/// The directory `out/` of the repository.
pub fn output_directory() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../out")
}
