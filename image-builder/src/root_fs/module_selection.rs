//! Finds the files of the kernel modules that the recipes name.

use crate::project::{LoadedBoard, LoadedRecipe};
use crate::root_fs::kernel_modules::KernelModules;
use crate::schema::Recipe;
use anyhow::{Result, bail};
use std::collections::BTreeSet;
use toml::Spanned;

/// The module files of an image, with their dependencies.
#[derive(Debug)]
pub struct ModuleSelection<'a> {
    /// All modules of the kernel.
    pub modules: &'a KernelModules,
    pub root: BTreeSet<&'a str>,
    /// In the order in which they can be loaded.
    pub initramfs: Vec<&'a str>,
    /// Names that recipes have for the board's own kernel, and that the kernel of a layer lacks.
    pub skipped_names: BTreeSet<&'a str>,
}

impl<'a> ModuleSelection<'a> {
    /// Fails with one line for each module that the kernel does not have.
    pub fn new(
        modules: &'a KernelModules,
        board: &LoadedBoard,
        recipes: &[&'a LoadedRecipe],
    ) -> Result<Self> {
        let (mut errors, mut skipped_names) = (Vec::new(), BTreeSet::new());
        let mut select = |names_of: fn(&Recipe) -> &Vec<Spanned<String>>| {
            let mut files = Vec::new();
            for &recipe in recipes {
                for name in names_of(&recipe.recipe) {
                    match modules.find_module_files(name.get_ref()) {
                        Ok(module_files) => files.extend(module_files),
                        Err(_) if board.board.missing_modules.contains(name.get_ref()) => {}
                        Err(_) if !board.has_kernel_of_recipe(recipe) => {
                            skipped_names.insert(name.get_ref().as_str());
                        }
                        Err(error) => errors.push(recipe.document.error(name.span(), error).to_string()),
                    }
                }
            }
            modules.load_order(files)
        };
        let root = select(|recipe| &recipe.kernel.modules).into_iter().collect();
        let initramfs = select(|recipe| &recipe.initramfs.modules);
        if !errors.is_empty() {
            let config = board.document.path.display();
            bail!("{}\ncorrect the name, or add it to `missing_modules` in {config}", errors.join("\n"));
        }
        Ok(Self { modules, root, initramfs, skipped_names })
    }
}
