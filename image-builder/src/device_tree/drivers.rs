//! Finds the nodes of a device tree whose driver is not in the image, or is loaded too late to mount the root.

use crate::device_tree::nodes::{DeviceNode, DeviceNodes};
use crate::root_fs::file_tree::FileTree;
use crate::root_fs::kernel_modules::{module_name_of_file, read_module_file};
use crate::root_fs::module_selection::ModuleSelection;
use anyhow::{Context, Result};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

/// Nodes that the kernel's core reads without a driver.
const CORE_NODES: [&str; 3] = ["/chosen", "/cpus", "/reserved-memory"];
/// Names of the nodes through which a card, a USB disk or an NVMe disk is reached.
const DISK_CONTROLLERS: [&str; 4] = ["mmc", "usb", "pci", "pcie"];
/// Size of the fields `name` and `type` of the kernel's `struct of_device_id`, which drivers leave empty.
const EMPTY_FIELDS_SIZE: usize = 64;
/// Size of the field `compatible`, which follows them.
const COMPATIBLE_SIZE: usize = 128;
const MAX_KERNEL_SIZE: u64 = 256 * 1024 * 1024;

/// The drivers of a kernel, and which of them the image has.
#[derive(Debug)]
pub struct ImageDrivers<'a> {
    builtin_compatibles: BTreeSet<String>,
    /// The module files that support a `compatible`.
    module_files: BTreeMap<String, BTreeSet<&'a str>>,
    selection: Option<&'a ModuleSelection<'a>>,
}

impl<'a> ImageDrivers<'a> {
    /// `root` has the files of the modules.
    pub fn new(kernel: &[u8], root: &FileTree, selection: Option<&'a ModuleSelection<'a>>) -> Result<Self> {
        let mut module_files: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
        for (alias, file) in selection.into_iter().flat_map(|selection| selection.modules.aliases()) {
            if let Some(compatible) = compatible_of_alias(alias) {
                module_files.entry(compatible).or_default().insert(file);
            }
        }
        let kernel = decompress_kernel(kernel).context("cannot decompress the kernel to find its drivers")?;
        let builtin_compatibles = find_table_entries(&kernel);
        // A module can have drivers without an alias, as vc4 has for the parts of the display.
        if let Some(selection) = selection {
            let driver_files: BTreeSet<&str> = module_files.values().flatten().copied().collect();
            for &file in selection.root.iter().filter(|file| driver_files.contains(**file)) {
                let module = read_module_file(root, &selection.modules.module_path(file))?;
                for compatible in find_table_entries(&module) {
                    if !builtin_compatibles.contains(&compatible) {
                        module_files.entry(compatible).or_insert_with(|| BTreeSet::from([file]));
                    }
                }
            }
        }
        Ok(Self { builtin_compatibles, module_files, selection })
    }

    /// Returns one line for each enabled node that lacks its driver.
    pub fn find_problems(&self, nodes: &DeviceNodes, without_driver: &[&String]) -> Vec<String> {
        let disk_nodes = nodes.enabled().filter(|node| leads_to_disk(nodes, node)).collect();
        let needed_for_root = nodes.with_suppliers(disk_nodes);
        let devices = nodes.enabled().filter(|node| {
            !node.path.is_empty() && !CORE_NODES.iter().any(|path| node.path.starts_with(path))
        });
        let problem = |node: &DeviceNode| {
            let compatible = node.compatibles().next()?;
            if without_driver.iter().any(|entry| *entry == compatible) {
                return None;
            }
            let problem = self.find_problem(node, needed_for_root.contains(node.path.as_str()))?;
            Some(format!("{} ({compatible}): {problem}", node.path))
        };
        devices.filter_map(problem).collect()
    }

    /// The most specific `compatible` with a driver decides, because the others can be generic, such as
    /// `simple-mfd`.
    fn find_problem(&self, node: &DeviceNode, is_needed_for_root: bool) -> Option<String> {
        for compatible in node.compatibles() {
            if let (Some(files), Some(selection)) = (self.module_files.get(compatible), self.selection) {
                let is_loaded = |file: &&str| {
                    selection.initramfs.contains(file) || !is_needed_for_root && selection.root.contains(file)
                };
                let names: Vec<String> = files.iter().map(|file| module_name_of_file(file)).collect();
                let list = if is_needed_for_root { "initramfs" } else { "kernel" };
                let advice = format!("add {} to `{list}.modules` of a recipe", names.join(" or "));
                return (!files.iter().any(is_loaded)).then_some(advice);
            }
            if self.builtin_compatibles.contains(compatible) {
                return None;
            }
        }
        Some("the kernel has no driver".to_owned())
    }
}

fn leads_to_disk(nodes: &DeviceNodes, node: &DeviceNode) -> bool {
    let is_usb_hub = matches!(node.name(), "hub" | "usb-port" | "usb1");
    let has_wifi_chip = || {
        nodes
            .enabled()
            .any(|child| child.name() == "wifi" && nodes.parent(child).is_some_and(|p| p.path == node.path))
    };
    is_usb_hub || DISK_CONTROLLERS.contains(&node.name()) && !has_wifi_chip()
}

/// Returns the `compatible` of the nodes that a module alias matches. Nodes of USB and PCI devices have the
/// IDs of the vendor and the product in it.
fn compatible_of_alias(alias: &str) -> Option<String> {
    let join_ids = |bus: &str, ids: &str, digits: usize| {
        let parse = |start: usize| u32::from_str_radix(ids.get(start..start + digits)?, 16).ok();
        Some(format!("{bus}{:x},{:x}", parse(0)?, parse(digits + 1)?))
    };
    match alias.split_once(':')? {
        ("of", pattern) => pattern.strip_prefix("N*T*C").map(str::to_owned),
        ("usb", pattern) => join_ids("usb", pattern.strip_prefix('v')?, 4),
        ("pci", pattern) => join_ids("pci", pattern.strip_prefix('v')?, 8),
        _ => None,
    }
}

/// Returns the strings of the `of_device_id` tables in an uncompressed kernel or module. The kernel's package
/// has no complete list of them.
fn find_table_entries(binary: &[u8]) -> BTreeSet<String> {
    let is_zero = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
    let mut compatibles = BTreeSet::new();
    // The tables are aligned to at least four bytes.
    for start in (EMPTY_FIELDS_SIZE..binary.len().saturating_sub(COMPATIBLE_SIZE)).step_by(4) {
        if binary[start - 1] != 0 || binary[start] == 0 || !is_zero(&binary[start - EMPTY_FIELDS_SIZE..start])
        {
            continue;
        }
        let field = &binary[start..start + COMPATIBLE_SIZE];
        let (text, padding) = field.split_at(field.iter().take_while(|byte| byte.is_ascii_graphic()).count());
        if is_zero(padding) {
            compatibles.insert(String::from_utf8_lossy(text).into_owned());
        }
    }
    compatibles
}

fn decompress_kernel(kernel: &[u8]) -> Result<Cow<'_, [u8]>> {
    let read = |decoder: &mut dyn Read| {
        let mut bytes = Vec::new();
        decoder.take(MAX_KERNEL_SIZE).read_to_end(&mut bytes).map(|_| Cow::Owned(bytes))
    };
    if kernel.get(56..60) == Some(b"ARMd") {
        return Ok(Cow::Borrowed(kernel));
    }
    if kernel.starts_with(&[0x1f, 0x8b]) {
        return Ok(read(&mut flate2::read::GzDecoder::new(kernel))?);
    }
    // A zImage has its decompressor, which contains the magic number of xz as well, before the stream.
    let mut streams = memchr::memmem::find_iter(kernel, b"\xfd7zXZ\0");
    let bytes = streams.find_map(|start| read(&mut liblzma::read::XzDecoder::new(&kernel[start..])).ok());
    bytes.context("only gzip and xz are supported: remove `driver_check`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aliases_of_usb_and_pci_devices_are_written_as_in_a_device_tree() {
        for (alias, compatible) in [
            ("of:N*T*Cbrcm,bcm2712-mip", Some("brcm,bcm2712-mip")),
            ("usb:v0424p7800d*dc*dsc*dp*ic*isc*ip*in*", Some("usb424,7800")),
            ("pci:v00001DE4d00000001sv*sd*bc*sc*i*", Some("pci1de4,1")),
            ("pci:v*d*sv*sd*bc0Csc03i30*", None),
            ("fs-ext4", None),
        ] {
            assert_eq!(compatible_of_alias(alias).as_deref(), compatible, "{alias}");
        }
    }

    #[test]
    fn only_entries_of_driver_tables_count_as_built_in() {
        let mut kernel = vec![0; 1024];
        for (start, text) in [(64, "acme,driver"), (400, "acme,message"), (420, "acme,other")] {
            kernel[start..][..text.len()].copy_from_slice(text.as_bytes());
        }
        assert_eq!(find_table_entries(&kernel), BTreeSet::from(["acme,driver".to_owned()]));
    }
}
