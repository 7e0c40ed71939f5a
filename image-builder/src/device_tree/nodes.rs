//! The nodes of a compiled device tree, and the references between them.

use anyhow::{Context, Result, anyhow};
use std::collections::{BTreeMap, BTreeSet};

/// Properties with a list of references. The second property, of the referenced node, has the number of
/// cells after each reference.
const REFERENCE_LISTS: [(&str, &str); 11] = [
    ("clocks", "#clock-cells"),
    ("dmas", "#dma-cells"),
    ("gpio", "#gpio-cells"),
    ("gpios", "#gpio-cells"),
    ("interrupts-extended", "#interrupt-cells"),
    ("iommus", "#iommu-cells"),
    ("mboxes", "#mbox-cells"),
    ("msi-parent", "#msi-cells"),
    ("phys", "#phy-cells"),
    ("power-domains", "#power-domain-cells"),
    ("resets", "#reset-cells"),
];
/// Properties whose cells are all references.
const PLAIN_REFERENCES: [&str; 3] = ["firmware", "interrupt-parent", "mmc-pwrseq"];

#[derive(Debug)]
pub struct DeviceNode {
    /// The path of the root is empty.
    pub path: String,
    properties: BTreeMap<String, Vec<u8>>,
}

impl DeviceNode {
    /// Returns the name without the address: `mmc` for `/soc/mmc@7e300000`.
    pub fn name(&self) -> &str {
        self.path.rsplit('/').next().and_then(|name| name.split('@').next()).unwrap_or_default()
    }

    /// Returns the strings of `compatible`, the most specific one first.
    pub fn compatibles(&self) -> impl Iterator<Item = &str> {
        let value = self.properties.get("compatible").and_then(|value| std::str::from_utf8(value).ok());
        value.unwrap_or_default().split_terminator('\0')
    }

    fn has_enabled_status(&self) -> bool {
        self.properties.get("status").is_none_or(|status| status.starts_with(b"ok"))
    }

    fn cells(&self, property: &str) -> impl Iterator<Item = u32> + use<'_> {
        let value = self.properties.get(property).map_or(&[][..], Vec::as_slice);
        value.as_chunks::<4>().0.iter().map(|cell| u32::from_be_bytes(*cell))
    }
}

/// The nodes of a device tree by their paths.
#[derive(Debug)]
pub struct DeviceNodes(BTreeMap<String, DeviceNode>);

impl DeviceNodes {
    pub fn parse(dtb: &[u8]) -> Result<Self> {
        let tree = fdt::Fdt::new(dtb).map_err(|error| anyhow!("is not a device tree: {error}"))?;
        let mut nodes = Self(BTreeMap::new());
        nodes.add(tree.find_node("/").context("has no root node")?, String::new());
        Ok(nodes)
    }

    fn add(&mut self, node: fdt::node::FdtNode<'_, '_>, path: String) {
        let properties: BTreeMap<String, Vec<u8>> =
            node.properties().map(|property| (property.name.to_owned(), property.value.to_vec())).collect();
        for child in node.children() {
            self.add(child, format!("{path}/{}", child.name));
        }
        self.0.insert(path.clone(), DeviceNode { path, properties });
    }

    /// Returns the nodes that are enabled together with all their ancestors.
    pub fn enabled(&self) -> impl Iterator<Item = &DeviceNode> {
        self.0.values().filter(|node| {
            std::iter::successors(Some(*node), |node| self.parent(node)).all(DeviceNode::has_enabled_status)
        })
    }

    pub fn enable(&mut self, path: &str) {
        if let Some(node) = self.0.get_mut(path) {
            node.properties.remove("status");
        }
    }

    pub fn path_of_alias(&self, alias: &str) -> Option<&str> {
        self.look_up_path("/aliases", alias)
    }

    pub fn path_of_label(&self, label: &str) -> Option<&str> {
        self.look_up_path("/__symbols__", label)
    }

    /// Each property of the node `table` contains a path. Returns `None` if no node has that path.
    fn look_up_path(&self, table: &str, name: &str) -> Option<&str> {
        let value = self.0.get(table)?.properties.get(name)?;
        let path = std::str::from_utf8(value).ok()?.strip_suffix('\0')?;
        self.0.contains_key(path).then_some(path)
    }

    pub fn parent(&self, node: &DeviceNode) -> Option<&DeviceNode> {
        self.0.get(node.path.rsplit_once('/')?.0)
    }

    /// Returns the paths of the nodes, and of all nodes that Linux waits for before it probes one of them.
    pub fn with_suppliers<'a>(&'a self, mut unvisited: Vec<&'a DeviceNode>) -> BTreeSet<&'a str> {
        let by_phandle: BTreeMap<u32, &DeviceNode> =
            self.0.values().filter_map(|node| Some((node.cells("phandle").next()?, node))).collect();
        let mut paths = BTreeSet::new();
        while let Some(node) = unvisited.pop() {
            if paths.insert(node.path.as_str()) {
                unvisited.extend(self.parent(node));
                for property in node.properties.keys() {
                    unvisited.extend(referenced_suppliers(node, property, &by_phandle));
                }
            }
        }
        paths
    }

    /// Returns the nodes and properties that differ, except for the names of the board and of GPIO lines.
    pub fn differences(&self, other: &Self) -> Vec<String> {
        let mut differences = Vec::new();
        for path in self.0.keys().chain(other.0.keys()).collect::<BTreeSet<_>>() {
            let (Some(own_node), Some(other_node)) = (self.0.get(path), other.0.get(path)) else {
                differences.push(path.clone());
                continue;
            };
            let (own, others) = (&own_node.properties, &other_node.properties);
            for name in own.keys().chain(others.keys()).collect::<BTreeSet<_>>() {
                let is_board_name = path.is_empty() && ["model", "compatible"].contains(&name.as_str());
                if !is_board_name && name != "gpio-line-names" && own.get(name) != others.get(name) {
                    differences.push(format!("{path}/{name}"));
                }
            }
        }
        differences
    }
}

fn referenced_suppliers<'a>(
    node: &DeviceNode,
    property: &str,
    by_phandle: &BTreeMap<u32, &'a DeviceNode>,
) -> Vec<&'a DeviceNode> {
    let kind = if property.ends_with("-gpios") { "gpios" } else { property };
    let size_property = REFERENCE_LISTS.iter().find(|(name, _)| *name == kind).map(|(_, size)| *size);
    let is_plain = PLAIN_REFERENCES.contains(&property)
        || property.ends_with("-supply")
        || property.strip_prefix("pinctrl-").is_some_and(|state| state.parse::<u8>().is_ok());
    let mut suppliers = Vec::new();
    if is_plain || size_property.is_some() {
        let mut cells = node.cells(property);
        while let Some(phandle) = cells.next() {
            // An empty entry of a list is a single zero.
            let Some(&supplier) = by_phandle.get(&phandle) else { continue };
            let arguments = size_property.and_then(|name| supplier.cells(name).next()).unwrap_or(0);
            cells.by_ref().take(arguments as usize).for_each(drop);
            suppliers.push(supplier);
        }
    }
    suppliers
}
