//! Compiles the overlays of recipes with dtc, and checks each device tree of a board with and without them.

use crate::device_tree::drivers::ImageDrivers;
use crate::device_tree::firmware::apply_firmware_changes;
use crate::device_tree::nodes::DeviceNodes;
use crate::host::programs::run_program;
use crate::project::{LoadedBoard, LoadedRecipe};
use crate::root_fs::builder::find_unique_file;
use crate::root_fs::file_tree::{FileNode, FileTree};
use crate::schema::{DeviceTree, RecipeOverlay, SchemaError};
use anyhow::{Context, Result, bail, ensure};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use toml::Spanned;

const DTC_PACKAGE: &str = "device-tree-compiler";

/// An overlay of a recipe with the content of its `.dtbo` file.
#[derive(Debug)]
pub struct CompiledOverlay<'a> {
    recipe: &'a LoadedRecipe,
    pub config: &'a RecipeOverlay,
    pub bytes: Vec<u8>,
}

/// Compiles the overlays of the recipes. Of several with one name, the last one is used.
pub fn compile_overlays<'a>(recipes: &[&'a LoadedRecipe]) -> Result<Vec<CompiledOverlay<'a>>> {
    let mut overlays: Vec<CompiledOverlay<'a>> = Vec::new();
    for &recipe in recipes {
        for config in &recipe.recipe.overlays {
            let bytes = compile_overlay(&recipe.source_path(&config.source)?)
                .map_err(|error| recipe.document.error(config.source.span(), format!("{error:#}")))?;
            overlays.retain(|overlay| overlay.config.name.get_ref() != config.name.get_ref());
            overlays.push(CompiledOverlay { recipe, config, bytes });
        }
    }
    Ok(overlays)
}

fn compile_overlay(source: &Path) -> Result<Vec<u8>> {
    let directory = source.parent().context("has no directory")?;
    // dtc does not accept the byte order mark or UTF-16 that editors can write.
    let copy = tempfile::NamedTempFile::new()?;
    fs::write(copy.path(), text_file::read_text(source)?)?;
    let mut dtc = Command::new("dtc");
    dtc.args(["-q", "-@", "-I", "dts", "-O", "dtb", "-i"]).arg(directory).arg(copy.path());
    run_program(&mut dtc, DTC_PACKAGE).map_err(|error| {
        anyhow::anyhow!(
            format!("{error:#}").replace(&*copy.path().to_string_lossy(), &source.to_string_lossy())
        )
    })
}

/// Returns the content of one of the board's device trees.
pub fn read_device_tree<'a>(
    board: &LoadedBoard,
    dtb: &DeviceTree,
    kernel_files: &'a FileTree,
) -> Result<&'a [u8], SchemaError> {
    let result = find_unique_file(kernel_files, dtb.file.get_ref());
    result.map_err(|error| board.kernel_document().error(dtb.file.span(), error))
}

fn read_device_trees<'a>(board: &'a LoadedBoard, kernel_files: &'a FileTree) -> Result<TreesByName<'a>> {
    let dtbs = board.board.dtbs.iter();
    dtbs.map(|dtb| Ok((dtb.file.get_ref().as_str(), read_device_tree(board, dtb, kernel_files)?))).collect()
}

/// Applies the overlays with `merged` to the board's device trees in `kernel_files`. Returns the other
/// overlays, which are left to the firmware.
pub fn merge_into_device_trees<'a>(
    board: &LoadedBoard,
    kernel_files: &mut FileTree,
    overlays: Vec<CompiledOverlay<'a>>,
) -> Result<Vec<CompiledOverlay<'a>>> {
    let (merged_overlays, other_overlays): (Vec<_>, Vec<_>) =
        overlays.into_iter().partition(|overlay| overlay.config.merged);
    for overlay in merged_overlays {
        let config = overlay.config;
        let error = |message: String| overlay.recipe.document.error(config.name.span(), message);
        if config.enabled || config.produces.is_some() || !config.without_driver.is_empty() {
            let message =
                "a merged overlay is part of the tree: remove `enabled`, `produces` and `without_driver`";
            return Err(error(message.to_owned()).into());
        }
        let mut merged_trees = Vec::new();
        for (name, tree) in overlay.select_trees(&read_device_trees(board, kernel_files)?)? {
            let bytes = overlay.apply(tree).map_err(|cause| error(format!("with {name}: {cause:#}")))?;
            let suffix = format!("/{name}");
            let paths = kernel_files.iter().map(|(path, _)| path).filter(|path| path.ends_with(&suffix));
            merged_trees.extend(paths.map(|path| (path.to_owned(), FileNode::file(&bytes[..], 0o644))));
        }
        for (path, node) in merged_trees {
            kernel_files.insert(&path, node)?;
        }
    }
    Ok(other_overlays)
}

/// Fails if a tree lacks a node that the firmware needs, if an overlay cannot be applied, or, with `drivers`,
/// if a node lacks its driver.
pub fn check_device_trees(
    board: &LoadedBoard,
    kernel_files: &FileTree,
    overlays: &[CompiledOverlay<'_>],
    drivers: Option<&ImageDrivers<'_>>,
) -> Result<()> {
    let trees = read_device_trees(board, kernel_files)?;
    let without_driver: Vec<&String> =
        board.board.driver_check.iter().flat_map(|c| &c.without_driver).collect();
    let mut problems = Vec::new();
    for dtb in &board.board.dtbs {
        if drivers.is_none() && dtb.required_node_aliases.is_empty() && dtb.enabled_by_firmware.is_empty() {
            continue;
        }
        let name = dtb.file.get_ref();
        let mut nodes = DeviceNodes::parse(trees[name.as_str()]).with_context(|| name.clone())?;
        apply_firmware_changes(board.kernel_document(), dtb, &mut nodes)?;
        if let Some(drivers) = drivers {
            problems.extend(
                drivers.find_problems(&nodes, &without_driver).iter().map(|p| format!("{name}: {p}")),
            );
        }
    }
    if !problems.is_empty() {
        bail!(
            "drivers are missing:\n{}\nIf a node can do without one, add it to `driver_check.without_driver` in {}",
            problems.join("\n"),
            board.kernel_document().path.display()
        );
    }
    for overlay in overlays {
        for (name, tree) in overlay.select_trees(&trees)? {
            if let Err(error) = overlay.check(tree, &trees, drivers, &without_driver) {
                let message = format!("with {name}: {error:#}");
                problems.push(overlay.recipe.document.error(overlay.config.name.span(), message).to_string());
            }
        }
    }
    ensure!(problems.is_empty(), "{}", problems.join("\n"));
    Ok(())
}

/// The content of device trees by their file names.
type TreesByName<'a> = BTreeMap<&'a str, &'a [u8]>;

impl CompiledOverlay<'_> {
    /// Returns the trees that the overlay is for. A recipe for several boards can also name trees of the
    /// others.
    fn select_trees<'t>(&self, trees: &TreesByName<'t>) -> Result<TreesByName<'t>, SchemaError> {
        let mut selected_trees = trees.clone();
        if let Some(first_name) = self.config.dtbs.first() {
            let is_named =
                |name: &str| self.config.dtbs.iter().map(Spanned::get_ref).any(|entry| entry == name);
            selected_trees.retain(|name, _| is_named(name));
            if selected_trees.is_empty() {
                let message = "the board has none of these device trees: correct the names, or `when.boards`";
                return Err(self.recipe.document.error(first_name.span(), message));
            }
        }
        Ok(selected_trees)
    }

    fn check(
        &self,
        tree: &[u8],
        trees: &TreesByName<'_>,
        drivers: Option<&ImageDrivers<'_>>,
        without_driver: &[&String],
    ) -> Result<()> {
        let nodes = DeviceNodes::parse(&self.apply(tree)?)?;
        if let Some(name) = self.config.produces.as_ref().map(Spanned::get_ref) {
            let expected_tree =
                trees.get(name.as_str()).with_context(|| format!("the board has no {name}"))?;
            let differences = nodes.differences(&DeviceNodes::parse(expected_tree)?);
            ensure!(differences.is_empty(), "the result differs from {name} in {}", differences.join(", "));
        }
        let without_driver: Vec<&String> =
            without_driver.iter().copied().chain(&self.config.without_driver).collect();
        let problems =
            drivers.map(|drivers| drivers.find_problems(&nodes, &without_driver)).unwrap_or_default();
        ensure!(problems.is_empty(), "{}", problems.join("; "));
        Ok(())
    }

    fn apply(&self, tree: &[u8]) -> Result<Vec<u8>> {
        let scratch = tempfile::tempdir()?;
        fs::write(scratch.path().join("base.dtb"), tree)?;
        fs::write(scratch.path().join("overlay.dtbo"), &self.bytes)?;
        let mut fdtoverlay = Command::new("fdtoverlay");
        fdtoverlay.current_dir(scratch.path()).args(["-i", "base.dtb", "-o", "result.dtb", "overlay.dtbo"]);
        run_program(&mut fdtoverlay, DTC_PACKAGE).context("the overlay cannot be applied")?;
        Ok(fs::read(scratch.path().join("result.dtb"))?)
    }
}
