//! Unpacks the packages of an image, and separates the files of the boot partition from those of the root.

use crate::debian::deb_archive;
use crate::debian::dependencies::KERNEL_HEADERS_PREFIX;
use crate::project::LoadedBoard;
use crate::root_fs::file_tree::{FileNode, FileTree};
use anyhow::Result;

/// Starts of the names of a kernel's packages. Before Linux 6.19, Debian has only the first one.
const KERNEL_PACKAGE_PREFIXES: [&str; 4] = ["linux-image-", "linux-binary-", "linux-modules-", "linux-base-"];
/// Entries of `/usr/lib/modules/VERSION` that a running system does not need.
const NOT_FOR_ROOT: [&str; 5] = ["vmlinuz", "vmlinuz.unsigned", "dtb", "config", "System.map"];

/// The unpacked packages. Those of the kernel and the firmware are separate, because the root file system
/// only contains parts of them.
#[derive(Debug, Default)]
pub struct UnpackedPackages {
    /// Content of the root file system, including the kernel's modules.
    pub root: FileTree,
    /// The other files of the kernel's packages.
    pub kernel: FileTree,
    /// The files of the firmware package.
    pub firmware: FileTree,
    /// The kernel's headers, with which modules of recipes are compiled.
    pub kernel_headers: FileTree,
}

/// Directories that exist before the first package is unpacked.
const BASE_DIRECTORIES: [(&str, u16); 8] = [
    ("usr/bin", 0o755),
    ("dev", 0o755),
    ("proc", 0o555),
    ("sys", 0o555),
    ("run", 0o755),
    ("tmp", 0o1777),
    ("boot", 0o755),
    ("data", 0o755),
];

/// Symbolic links that exist before the first package is unpacked: Debian's merged /usr, and those that the
/// maintainer script of base-files creates.
const BASE_SYMLINKS: [(&str, &str); 5] = [
    ("bin", "usr/bin"),
    ("sbin", "usr/sbin"),
    ("lib", "usr/lib"),
    ("var/run", "/run"),
    ("var/lock", "/run/lock"),
];

impl UnpackedPackages {
    /// Creates the trees with the base directories and links only.
    pub fn new() -> Result<Self> {
        let mut packages = Self::default();
        for tree in [&mut packages.root, &mut packages.kernel] {
            for directory in ["usr/bin", "usr/sbin", "usr/lib"] {
                tree.insert(directory, FileNode::directory(0o755))?;
            }
            for (path, target) in BASE_SYMLINKS {
                tree.insert(path, FileNode::symlink(target))?;
            }
        }
        for (path, mode) in BASE_DIRECTORIES {
            packages.root.insert(path, FileNode::directory(mode))?;
        }
        Ok(packages)
    }

    pub fn unpack_package(&mut self, board: &LoadedBoard, name: &str, bytes: &[u8]) -> Result<()> {
        let is_kernel = name == board.board.kernel.get_ref()
            || KERNEL_PACKAGE_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
        if board.board.firmware.as_ref().is_some_and(|firmware| name == firmware.package.get_ref()) {
            deb_archive::unpack_deb(bytes, &mut self.firmware)?;
            // Debian's firmware package also contains files that the kernel loads for the Wi-Fi chip.
            move_files(&mut self.firmware, &mut self.root, |path| {
                path.starts_with("usr/lib/firmware/") || is_documentation(path)
            })
        } else if is_kernel {
            deb_archive::unpack_deb(bytes, &mut self.kernel)?;
            move_files(&mut self.kernel, &mut self.root, |path| {
                is_module_file(path) || is_documentation(path)
            })
        } else if name.starts_with(KERNEL_HEADERS_PREFIX) {
            deb_archive::unpack_deb(bytes, &mut self.kernel_headers)
        } else {
            deb_archive::unpack_deb(bytes, &mut self.root)
        }
    }
}

/// The documentation has the licence, which has to be on the card.
fn is_documentation(path: &str) -> bool {
    path.starts_with("usr/share/doc/")
}

fn is_module_file(path: &str) -> bool {
    let entry = path.strip_prefix("usr/lib/modules/").and_then(|rest| rest.split('/').nth(1));
    entry.is_some_and(|entry| !NOT_FOR_ROOT.contains(&entry))
}

fn move_files(source: &mut FileTree, target: &mut FileTree, is_selected: fn(&str) -> bool) -> Result<()> {
    for (path, node) in source.iter().filter(|(path, _)| is_selected(path)) {
        target.insert(path, node.clone())?;
    }
    source.retain(|path, _| !is_selected(path));
    Ok(())
}
