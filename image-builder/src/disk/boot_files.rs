//! The files of the boot partition: firmware, `config.txt`, files of recipes, and one directory per slot with
//! the kernel, the initramfs, the command line, the device trees and their overlays.

use crate::device_tree::overlays::{CompiledOverlay, read_device_tree};
use crate::project::{LoadedBoard, LoadedRecipe};
use crate::root_fs::builder::{BuildInputs, find_unique_file, read_file_entry};
use crate::root_fs::file_tree::{FileKind, FileNode, FileTree};
use crate::root_fs::packages::UnpackedPackages;
use crate::schema::validate_relative_path;
use anyhow::{Context, Result, bail};
use boot_slots::{SLOT_SETTINGS_FILE, Slot, SlotSettings};
use flate2::Compression;
use flate2::write::GzEncoder;
use std::io::Write;
use std::sync::Arc;

/// Name of the kernel in the slot's directory. A board with `kernel_aliases` needs it too, because `config.txt` of
/// older cards names it during the trial of their first update.
pub const KERNEL_FILE: &str = "kernel";
/// Name of the initramfs in the slot's directory.
pub const INITRAMFS_FILE: &str = "initramfs";
/// The firmware reads the overlays of a slot only if this file exists.
const SLOT_OVERLAYS_MARKER: &str = "overlays/README";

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
    let aliases = &board.board.kernel_aliases;
    // Bootloaders of the Pi 5 before June 2025 cannot read a file of 32 MiB from an NVMe disk.
    let kernel: Arc<[u8]> = if aliases.is_empty() { kernel.into() } else { compress_kernel(kernel)?.into() };
    for name in aliases.iter().map(String::as_str).chain([KERNEL_FILE]) {
        tree.insert(name, FileNode::file(Arc::clone(&kernel), 0o644))?;
    }
    tree.insert(INITRAMFS_FILE, FileNode::file(initramfs, 0o644))?;
    let cmdline = build_kernel_cmdline(board, recipes, slot);
    tree.insert("cmdline.txt", FileNode::file(cmdline.into_bytes(), 0o644))?;
    for dtb in &board.board.dtbs {
        let bytes = read_device_tree(board, dtb, &packages.kernel)?;
        for name in std::iter::once(dtb.file.get_ref()).chain(&dtb.aliases) {
            tree.insert(name, FileNode::file(bytes, 0o644))?;
        }
    }
    Ok(tree)
}

/// Adds the directory `overlays` to a slot, unless the image has no overlays that belong to its kernel.
pub fn add_slot_overlays(
    slot: &mut FileTree,
    board: &LoadedBoard,
    recipes: &[&LoadedRecipe],
    build_inputs: &BuildInputs,
    kernel_files: &FileTree,
    overlays: &[CompiledOverlay<'_>],
) -> Result<()> {
    let mut is_needed_at_boot = false;
    if board.has_kernel_of_layer() {
        for (path, node) in kernel_files.iter().filter(|(_, node)| matches!(node.kind, FileKind::File(_))) {
            if let Some((_, name)) = path.rsplit_once("/overlays/") {
                slot.insert(&format!("overlays/{name}"), node.clone())?;
                is_needed_at_boot = true;
            }
        }
    }
    for CompiledOverlay { config, bytes, .. } in overlays {
        let name = config.name.get_ref();
        slot.insert(&format!("overlays/{name}.dtbo"), FileNode::file(&bytes[..], 0o644))?;
        let mut lines = recipes.iter().flat_map(|r| &r.recipe.config_txt).chain(&board.board.config_txt);
        is_needed_at_boot |= config.enabled
            || config.produces.is_some()
            || lines.any(|line| overlay_of_line(line.get_ref()) == Some(name.as_str()));
    }
    if slot.get("overlays").is_none() {
        return Ok(());
    }
    // The firmware reads either the overlays of the slot or those in `/overlays`.
    for recipe in recipes {
        for file in recipe.recipe.boot_files.iter().filter(|f| f.path.get_ref().starts_with("overlays/")) {
            let bytes = read_file_entry(recipe, file, board, build_inputs)?;
            // Older nodes cannot install an update with an empty file.
            if !bytes.is_empty() {
                slot.insert(file.path.get_ref(), FileNode::file(bytes, 0o644))?;
            }
        }
    }
    // An update with this file turns off the overlays that users have copied to `/overlays` of their cards.
    if is_needed_at_boot {
        let text =
            "While this file exists, the firmware reads overlays from this directory instead of /overlays.\n";
        slot.insert(SLOT_OVERLAYS_MARKER, FileNode::file(text.as_bytes(), 0o644))?;
    }
    Ok(())
}

/// Returns the name of the overlay that a line of config.txt enables.
fn overlay_of_line(line: &str) -> Option<&str> {
    line.trim().strip_prefix("dtoverlay=")?.split(',').next().filter(|name| !name.is_empty())
}

/// Returns the files of the boot partition of a new image, which has a system in slot A.
pub fn build_boot_partition(
    board: &LoadedBoard,
    recipes: &[&LoadedRecipe],
    build_inputs: &BuildInputs,
    firmware: &FileTree,
    slot_a: &FileTree,
    overlays: &[CompiledOverlay<'_>],
) -> Result<FileTree> {
    let mut tree = FileTree::default();
    for name in board.board.firmware.iter().flat_map(|firmware| &firmware.files) {
        let result = find_unique_file(firmware, name.get_ref());
        let bytes = result.map_err(|e| board.document.error(name.span(), e.to_string()))?;
        tree.insert(name.get_ref(), FileNode::file(bytes, 0o644))?;
    }
    let lines = config_txt_lines(board, recipes, overlays);
    let (settings, other_lines) =
        SlotSettings::take_fitting(&lines).context("the name of the kernel is too long for config.txt")?;
    let config = other_lines.iter().fold(settings.to_block(Slot::A), |text, line| text + line + "\n");
    tree.insert("config.txt", FileNode::file(config.into_bytes(), 0o644))?;
    for recipe in recipes {
        for file in &recipe.recipe.boot_files {
            let path = validate_relative_path(file.path.get_ref())
                .map_err(|m| recipe.document.error(file.path.span(), m))?;
            tree.insert(path, FileNode::file(read_file_entry(recipe, file, board, build_inputs)?, 0o644))?;
        }
    }
    for recipe in recipes {
        for line in &recipe.recipe.config_txt {
            let path = overlay_of_line(line.get_ref()).map(|name| format!("overlays/{name}.dtbo"));
            if let Some(path) = path.filter(|path| tree.read_file(path).or(slot_a.read_file(path)).is_none())
            {
                let message = format!(
                    "the firmware would ignore it, because {path} is missing: add it to `overlays` or `boot_files`"
                );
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
    let settings_path = format!("{}/{SLOT_SETTINGS_FILE}", Slot::A.boot_directory());
    tree.insert(&settings_path, FileNode::file(settings.to_text().into_bytes(), 0o644))?;
    Ok(tree)
}

/// Returns the kernel of the kernel package. Fails if the board cannot boot it.
pub fn find_kernel(tree: &FileTree) -> Result<&[u8]> {
    let is_kernel = |(path, node): &(&str, &FileNode)| {
        let is_beside_modules = path.starts_with("usr/lib/modules/") && path.ends_with("/vmlinuz");
        (path.starts_with("boot/vmlinuz-") || is_beside_modules) && matches!(node.kind, FileKind::File(_))
    };
    let message = "the kernel's packages have neither boot/vmlinuz-* nor usr/lib/modules/*/vmlinuz";
    let (path, node) = tree.iter().find(is_kernel).context(message)?;
    match &node.kind {
        // A file with only the "MZ" signature, and without that of an Image (64-bit) or zImage (32-bit),
        // needs EFI.
        FileKind::File(bytes) if bytes.get(56..60) == Some(b"ARMd") => Ok(bytes),
        FileKind::File(bytes) if bytes.get(36..40) == Some(&[0x18, 0x28, 0x6f, 0x01]) => Ok(bytes),
        FileKind::File(bytes) if bytes.starts_with(&[0x1f, 0x8b]) => Ok(bytes),
        // A bzImage of x86.
        FileKind::File(bytes) if bytes.get(0x202..0x206) == Some(b"HdrS") => Ok(bytes),
        _ => bail!("{path}: neither an ARM Image, a zImage nor a bzImage"),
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

/// Returns a warning if some lines of `config.txt` do not fit into the block that updates replace.
pub fn describe_lines_outside_updates(lines: &[String]) -> Option<String> {
    let (_, other_lines) = SlotSettings::take_fitting(lines)?;
    (!other_lines.is_empty()).then(|| {
        format!(
            "only newly written cards get these `config_txt` lines, because an update has no room for them: {}. On updated \
             cards, add them to the end of config.txt",
            other_lines.join(", ")
        )
    })
}

/// Returns the lines of `config.txt`, except for `os_prefix=`.
pub fn config_txt_lines(
    board: &LoadedBoard,
    recipes: &[&LoadedRecipe],
    overlays: &[CompiledOverlay<'_>],
) -> Vec<String> {
    let kernel = board.board.kernel_aliases.first().map_or(KERNEL_FILE, String::as_str);
    let mut lines = vec![format!("kernel={kernel}"), format!("initramfs {INITRAMFS_FILE}")];
    // The overlays come first, because a later line can be a filter such as `[pi4]`.
    let enabled_overlays = overlays.iter().filter(|overlay| overlay.config.enabled);
    lines.extend(enabled_overlays.map(|overlay| format!("dtoverlay={}", overlay.config.name.get_ref())));
    let settings = board.board.config_txt.iter().chain(recipes.iter().flat_map(|r| &r.recipe.config_txt));
    lines.extend(settings.map(|line| line.get_ref().clone()));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_that_updates_omit_are_named() {
        let mut lines = vec!["kernel=kernel".to_owned(), "gpu_mem=32".to_owned()];
        assert_eq!(describe_lines_outside_updates(&lines), None);
        lines.push("[pi4]".to_owned());
        lines.extend((0..50).map(|pin| format!("gpio={pin}=op,dh")));
        let warning = describe_lines_outside_updates(&lines).unwrap();
        assert!(warning.contains("them: [pi4], gpio=0=op,dh, "), "{warning}");
    }
}
