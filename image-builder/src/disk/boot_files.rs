//! The files of the boot partition: firmware, `config.txt`, files of recipes, and one directory per slot with
//! the kernel, the initramfs, the command line and the device trees.

use crate::project::{LoadedBoard, LoadedRecipe};
use crate::root_fs::builder::{BuildInputs, UnpackedPackages, find_unique_file, read_file_entry};
use crate::root_fs::file_tree::{FileKind, FileNode, FileTree};
use crate::schema::validate_relative_path;
use anyhow::{Context, Result, bail};
use boot_slots::Slot;
use flate2::Compression;
use flate2::write::GzEncoder;
use std::io::Write;
use std::sync::Arc;

/// Name of the kernel in the slot's directory.
pub const KERNEL_FILE: &str = "kernel";
/// Name of the initramfs in the slot's directory.
pub const INITRAMFS_FILE: &str = "initramfs";

/// Returns the files of a slot's directory. They are the same for both slots, except for `bramble.slot=` in
/// `cmdline.txt`.
pub fn build_slot_files(
    board: &LoadedBoard,
    recipes: &[&LoadedRecipe],
    packages: &UnpackedPackages,
    initramfs: Vec<u8>,
    slot: Slot,
) -> Result<FileTree> {
    let mut tree = FileTree::default();
    let kernel = find_kernel(&packages.kernel)?;
    tree.insert(KERNEL_FILE, FileNode::file(kernel, 0o644))?;
    if !board.board.kernel_aliases.is_empty() {
        let compressed: Arc<[u8]> = compress_kernel(kernel)?.into();
        for name in &board.board.kernel_aliases {
            tree.insert(name, FileNode::file(Arc::clone(&compressed), 0o644))?;
        }
    }
    tree.insert(INITRAMFS_FILE, FileNode::file(initramfs, 0o644))?;
    let cmdline = build_kernel_cmdline(board, recipes, slot);
    tree.insert("cmdline.txt", FileNode::file(cmdline.into_bytes(), 0o644))?;
    for dtb in &board.board.dtbs {
        let result = find_unique_file(&packages.kernel, dtb.file.get_ref());
        let bytes = result.map_err(|e| board.document.error(dtb.file.span(), e.to_string()))?;
        for name in std::iter::once(dtb.file.get_ref()).chain(&dtb.aliases) {
            tree.insert(name, FileNode::file(bytes, 0o644))?;
        }
    }
    Ok(tree)
}

/// Returns the files of the boot partition of a new image, which has a system in slot A.
pub fn build_boot_partition(
    board: &LoadedBoard,
    recipes: &[&LoadedRecipe],
    build_inputs: &BuildInputs,
    firmware: &FileTree,
    slot_a: &FileTree,
) -> Result<FileTree> {
    let mut tree = FileTree::default();
    for name in &board.board.firmware.files {
        let result = find_unique_file(firmware, name.get_ref());
        let bytes = result.map_err(|e| board.document.error(name.span(), e.to_string()))?;
        tree.insert(name.get_ref(), FileNode::file(bytes, 0o644))?;
    }
    tree.insert("config.txt", FileNode::file(build_config_txt(board, recipes).into_bytes(), 0o644))?;
    for recipe in recipes {
        for file in &recipe.recipe.boot_files {
            let path = validate_relative_path(file.path.get_ref())
                .map_err(|m| recipe.document.error(file.path.span(), m))?;
            tree.insert(path, FileNode::file(read_file_entry(recipe, file, board, build_inputs)?, 0o644))?;
        }
    }
    for recipe in recipes {
        for line in &recipe.recipe.config_txt {
            let name =
                line.get_ref().trim().strip_prefix("dtoverlay=").and_then(|text| text.split(',').next());
            let path = name.filter(|name| !name.is_empty()).map(|name| format!("overlays/{name}.dtbo"));
            if let Some(path) = path.filter(|path| tree.read_file(path).is_none()) {
                let message =
                    format!("the firmware would ignore it, because {path} is missing: add it to boot_files");
                return Err(recipe.document.error(line.span(), message).into());
            }
        }
    }
    for slot in [Slot::A, Slot::B] {
        tree.insert(slot.boot_directory(), FileNode::directory(0o755))?;
    }
    for (path, node) in slot_a.iter() {
        tree.insert(&format!("{}/{path}", Slot::A.boot_directory()), node.clone())?;
    }
    Ok(tree)
}

/// Returns the kernel of the kernel package. Fails if the Pi's firmware cannot boot it.
fn find_kernel(tree: &FileTree) -> Result<&[u8]> {
    let is_kernel = |(path, _): &(&str, &FileNode)| path.starts_with("boot/vmlinuz-");
    let (path, node) = tree.iter().find(is_kernel).context("the kernel package has no boot/vmlinuz-*")?;
    match &node.kind {
        // A file with only the "MZ" signature, and without that of an Image (64-bit) or zImage (32-bit),
        // needs EFI.
        FileKind::File(bytes) if bytes.get(56..60) == Some(b"ARMd") => Ok(bytes),
        FileKind::File(bytes) if bytes.get(36..40) == Some(&[0x18, 0x28, 0x6f, 0x01]) => Ok(bytes),
        FileKind::File(bytes) if bytes.starts_with(&[0x1f, 0x8b]) => Ok(bytes),
        _ => bail!("{path}: neither an ARM Image nor a zImage"),
    }
}

/// Compresses a 64-bit kernel Image with gzip; the firmware decompresses it. A zImage is returned unchanged,
/// because it is already compressed.
fn compress_kernel(kernel: &[u8]) -> Result<Vec<u8>> {
    if kernel.get(56..60) != Some(b"ARMd") {
        return Ok(kernel.to_vec());
    }
    let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
    encoder.write_all(kernel)?;
    Ok(encoder.finish()?)
}

fn build_kernel_cmdline(board: &LoadedBoard, recipes: &[&LoadedRecipe], slot: Slot) -> String {
    let consoles = board.board.consoles.iter().map(|c| format!("console={c}"));
    let words = board.board.cmdline.iter().chain(recipes.iter().flat_map(|r| &r.recipe.cmdline));
    let words = words.map(|w| w.get_ref().clone()).chain([format!("bramble.slot={}", slot.letter())]);
    consoles.chain(words).collect::<Vec<_>>().join(" ") + "\n"
}

fn build_config_txt(board: &LoadedBoard, recipes: &[&LoadedRecipe]) -> String {
    let lines = board.board.config_txt.iter().chain(recipes.iter().flat_map(|r| &r.recipe.config_txt));
    let mut text = String::from(
        "# Read by the Pi's firmware. The next line selects the slot to boot; updates change it.\n",
    );
    text += &format!(
        "os_prefix={}/\nkernel={KERNEL_FILE}\ninitramfs {INITRAMFS_FILE}\n",
        Slot::A.boot_directory()
    );
    for line in lines {
        text += line.get_ref();
        text.push('\n');
    }
    text
}
