//! Builds card images: a board config and layers of recipes select Debian packages, which become a root file
//! system and a card image.
//!
//! Builds need no root, loop devices, maintainer scripts or emulation. The same inputs produce the same
//! bytes.
//!
//! Data flow: `schema` parses the input files and `project` combines them. `lock_builder` creates the `lock`:
//! it verifies Debian's signature (`release`), then the package indexes by their hashes (`debian::control`),
//! and selects the packages (`dependencies`, `debian::version`). `cache` downloads them. `bake` runs the
//! remaining steps: `packages` unpacks the packages into a `file_tree`, and `root_fs` applies the
//! recipes and replaces the maintainer scripts (`accounts`, `systemd_units`, `kernel_modules`,
//! `preloaded_images`). `device_tree` compiles overlays and checks drivers.
//! `initramfs`, `boot_files`, `squashfs`, `fat` and `ext4` create the file systems,
//! `card_image` the image, and `sbom` the bill of materials. `inspect` compares two images.
//!
//! From a finished image, `artifacts::bundle` makes an update for running nodes, `os_list` the list for Raspberry
//! Pi Imager, and `flash` a card. `deb_package` packs the agent for an existing system.

pub mod artifacts;
pub mod bake;
pub mod cli;
pub mod debian;
pub mod device_tree;
pub mod disk;
pub mod flash;
pub mod host;
pub mod inspect;
pub mod project;
pub mod root_fs;
pub mod schema;
