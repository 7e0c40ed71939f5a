//! Checks that a device tree has the nodes that the Pi's firmware changes before it starts the kernel.

use crate::device_tree::nodes::DeviceNodes;
use crate::schema::{DeviceTree, SchemaError, TomlDocument};

/// Enables the nodes that the firmware can enable. Fails if the firmware would not find a node that it needs.
/// `document` is the file that contains `dtb`.
pub fn apply_firmware_changes(
    document: &TomlDocument,
    dtb: &DeviceTree,
    nodes: &mut DeviceNodes,
) -> Result<(), SchemaError> {
    let file = dtb.file.get_ref();
    for alias in &dtb.required_node_aliases {
        let name = alias.get_ref();
        if nodes.path_of_alias(name).is_none() {
            let message = format!(
                "{file} has no node with the alias {name}, which the firmware needs: add the alias in an overlay \
                 with `merged = true`"
            );
            return Err(document.error(alias.span(), message));
        }
    }
    for label in &dtb.enabled_by_firmware {
        let name = label.get_ref();
        let Some(path) = nodes.path_of_label(name).map(str::to_owned) else {
            let message = format!(
                "{file} has no node with the label {name}, so the firmware cannot enable it: correct the label"
            );
            return Err(document.error(label.span(), message));
        };
        nodes.enable(&path);
    }
    Ok(())
}
