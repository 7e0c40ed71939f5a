//! Loads and validates the inputs of a build: a board, its suite and layout, and the recipes of all layers
//! that apply to it.

mod validation;

pub use validation::compile_glob;

use crate::debian::dependencies::PackageRequest;
use crate::root_fs::preloaded_images;
use crate::schema::{
    Arch, BoardConfig, CardLayout, DebianSuite, DirectoryEntry, FileEntry, InvalidValueError, LayerConfig,
    PackageSource, PreloadedImage, Recipe, RecipeCondition, SchemaError, TomlDocument, parse_octal_mode,
    validate_relative_path,
};
use anyhow::{Context, Result, bail};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use toml::Spanned;
use validation::{
    parse_visible_image_path, require_known_names, require_supported_board, validate_board,
    validate_boot_partition_path, validate_config_txt_line, validate_layer, validate_layout,
    validate_overlay_name, validate_single_line,
};

/// The repository's inputs and the layers of the user.
#[derive(Debug)]
pub struct Project {
    repository: PathBuf,
    layers: Vec<RecipeLayer>,
}

/// A directory with `layer.toml` and recipes.
#[derive(Debug)]
pub struct RecipeLayer {
    pub directory: PathBuf,
    /// The text of `layer.toml`, to report errors with their line.
    document: TomlDocument,
    pub config: LayerConfig,
    /// The recipes, sorted by the paths of their files.
    pub recipes: Vec<LoadedRecipe>,
}

/// A recipe that was parsed and validated.
#[derive(Debug)]
pub struct LoadedRecipe {
    /// The name in messages, such as `web` or `web/armhf`.
    pub name: String,
    /// The file's text, to report errors with their line.
    pub document: TomlDocument,
    pub recipe: Recipe,
    /// The directory of the files that the recipe refers to.
    pub files_directory: PathBuf,
    layer_directory: PathBuf,
    /// Position of the layer. Bramble's own is 0.
    layer_index: usize,
}

/// A board config and its name.
#[derive(Debug)]
pub struct LoadedBoard {
    /// The file name without `.toml`, such as `rpi-3`.
    pub name: String,
    /// The file's text, to report errors with their line.
    pub document: TomlDocument,
    /// The config, with the kernel of a layer if one replaces it.
    pub board: BoardConfig,
    /// The position and the `layer.toml` of the layer that replaces the kernel.
    kernel_layer: Option<(usize, TomlDocument)>,
}

impl LoadedBoard {
    /// Returns the file that names the board's kernel and device trees.
    pub fn kernel_document(&self) -> &TomlDocument {
        self.kernel_layer.as_ref().map_or(&self.document, |(_, document)| document)
    }

    pub fn has_kernel_of_layer(&self) -> bool {
        self.kernel_layer.is_some()
    }

    /// Returns false if a later layer has replaced the kernel that the recipe was written for.
    pub fn has_kernel_of_recipe(&self, recipe: &LoadedRecipe) -> bool {
        self.kernel_layer.as_ref().is_none_or(|(index, _)| *index <= recipe.layer_index)
    }
}

impl Project {
    /// Loads the layer of the repository and those of the user, in this order.
    pub fn open(root: &Path, more_layers: &[PathBuf]) -> Result<Self> {
        let own_layer = root.join("image-builder/layers/bramble");
        let layers = std::iter::once(&own_layer)
            .chain(more_layers)
            .enumerate()
            .map(|(index, dir)| RecipeLayer::open(dir, index))
            .collect::<Result<_>>()?;
        Ok(Self { repository: root.to_owned(), layers })
    }

    /// Loads the layers and a board. Fails if a recipe's condition has a board or feature that does not
    /// exist, or if a layer does not support the board.
    pub fn open_with_board(board: &str, root: &Path, more_layers: &[PathBuf]) -> Result<(Self, LoadedBoard)> {
        let project = Self::open(root, more_layers)?;
        let board = project.load_board(board)?;
        project.validate_conditions(&board)?;
        Ok((project, board))
    }

    /// A recipe with a misspelt condition would otherwise be ignored silently.
    fn validate_conditions(&self, requested_board: &LoadedBoard) -> Result<()> {
        let (mut boards, mut features) = (BTreeSet::new(), BTreeSet::new());
        let known_boards =
            self.board_names()?.iter().map(|name| self.load_board(name)).collect::<Result<Vec<_>>>()?;
        for board in known_boards.iter().chain([requested_board]) {
            boards.insert(board.name.as_str());
            features.extend(board.board.features.iter().map(String::as_str));
        }
        for layer in &self.layers {
            let kernel_boards = layer.config.kernels.iter().flat_map(|kernel| &kernel.boards);
            require_known_names(&layer.document, kernel_boards, &boards, "board")?;
            if let Some(supported_boards) = &layer.config.boards {
                require_known_names(&layer.document, supported_boards.get_ref(), &boards, "board")?;
                require_supported_board(&layer.document, supported_boards, &requested_board.name)?;
            }
            for LoadedRecipe { document, recipe: Recipe { when, .. }, .. } in &layer.recipes {
                require_known_names(document, &when.boards, &boards, "board")?;
                require_known_names(
                    document,
                    when.features.iter().chain(&when.without),
                    &features,
                    "feature",
                )?;
            }
        }
        Ok(())
    }

    pub fn repository(&self) -> &Path {
        &self.repository
    }

    /// Loads a board by its name or the path of its file.
    pub fn load_board(&self, name: &str) -> Result<LoadedBoard> {
        let path = if name.ends_with(".toml") {
            PathBuf::from(name)
        } else {
            self.repository.join("board-configs").join(format!("{name}.toml"))
        };
        if !path.exists() {
            let known_boards = self.board_names()?.join(", ");
            bail!(
                "there is no board {name:?}: {} does not exist; available boards: {known_boards}",
                path.display()
            );
        }
        let document = TomlDocument::read(&path)?;
        let mut board: BoardConfig = document.parse()?;
        validate_board(&document, &board)?;
        let name = path.file_stem().and_then(|s| s.to_str()).context("board without a name")?.to_owned();
        let mut kernel_layer = None;
        for (index, layer) in self.layers.iter().enumerate() {
            for kernel in &layer.config.kernels {
                if kernel.boards.iter().any(|board_name| *board_name.get_ref() == name) {
                    board.kernel = kernel.package.clone();
                    board.dtbs = kernel.dtbs.clone();
                    board.consoles = kernel.consoles.clone().unwrap_or(board.consoles);
                    board.driver_check = kernel.driver_check.clone();
                    kernel_layer = Some((index, layer.document.clone()));
                }
            }
        }
        Ok(LoadedBoard { name, document, board, kernel_layer })
    }

    pub fn board_names(&self) -> Result<Vec<String>> {
        let names = list_toml_files_sorted(&self.repository.join("board-configs"))?;
        Ok(names.iter().filter_map(|p| Some(p.file_stem()?.to_str()?.to_owned())).collect())
    }

    /// Loads a suite, and adds the sources of the layers. Also returns the path of the suite's keyring.
    pub fn load_suite(&self, name: &str) -> Result<(DebianSuite, PathBuf)> {
        let path = self.repository.join("image-builder/suites").join(format!("{name}.toml"));
        let mut suite: DebianSuite = TomlDocument::read(&path)?.parse()?;
        let directory = path.parent().unwrap_or(Path::new(""));
        let keyring = directory.join(suite.keyring.get_ref());
        let layer_sources = self.layers.iter().map(|layer| (&*layer.directory, &layer.config.sources));
        let sources = std::iter::once((directory, &suite.sources)).chain(layer_sources);
        let sources = sources.flat_map(|(directory, sources)| {
            sources.iter().map(move |source| PackageSource {
                keyring: source.keyring.as_ref().map(|file| directory.join(file)),
                ..source.clone()
            })
        });
        suite.sources = sources.collect();
        Ok((suite, keyring))
    }

    pub fn load_layout(&self, name: &str) -> Result<CardLayout> {
        let path = self.repository.join("image-builder/layouts").join(format!("{name}.toml"));
        let document = TomlDocument::read(&path)?;
        let layout: CardLayout = document.parse()?;
        validate_layout(&document, &layout)?;
        Ok(layout)
    }

    /// Returns the path of the lock for this suite and architecture, which is in `last_layer` if the user has added one.
    pub fn lock_path(&self, last_layer: Option<&Path>, suite: &str, arch: Arch) -> PathBuf {
        let directory = last_layer.map_or_else(|| self.repository.join("image-builder"), Path::to_owned);
        directory.join(format!("locks/{suite}-{arch}.toml"))
    }

    /// Returns the recipes that apply to the board, in the order in which they are applied.
    pub fn recipes_for<'a>(&'a self, board: &'a LoadedBoard) -> impl Iterator<Item = &'a LoadedRecipe> {
        self.layers
            .iter()
            .flat_map(|layer| &layer.recipes)
            .filter(|r| condition_matches_board(&r.recipe.when, board))
    }

    /// Returns the Debian packages that the board and its recipes request.
    pub fn package_request(&self, board: &LoadedBoard) -> PackageRequest {
        let mut request = PackageRequest::default();
        let mut excluded_packages = BTreeMap::new();
        let kernel = board.board.kernel.get_ref();
        request.packages.insert(kernel.clone());
        request.packages.extend(board.board.firmware.iter().map(|f| f.package.get_ref().clone()));
        let layer_sources = self.layers.iter().flat_map(|layer| &layer.config.sources);
        request.layer_sources.extend(layer_sources.map(|source| {
            let (components, packages) = (source.components.join(" "), source.packages.join(" "));
            format!("{} {} {components}: {packages}", source.uri.get_ref(), source.codename)
        }));
        for recipe in self.recipes_for(board) {
            if !recipe.recipe.kernel.sources.is_empty() && board.has_kernel_of_recipe(recipe) {
                request.packages.insert(kernel.replacen("linux-image-", "linux-headers-", 1));
            }
            // A layer can request a package that another layer excludes.
            for package in recipe.recipe.packages.iter().map(|p| p.get_ref()) {
                excluded_packages.retain(|name, layer| name != package || *layer == &recipe.layer_directory);
                request.packages.insert(package.clone());
            }
            excluded_packages
                .extend(recipe.recipe.exclude.iter().map(|p| (p.get_ref().clone(), &recipe.layer_directory)));
        }
        request.exclude.extend(excluded_packages.into_keys());
        request
    }

    /// If a package is the cause of the error, adds the recipe's file and line that request it.
    pub fn add_recipe_location(&self, error: anyhow::Error) -> anyhow::Error {
        use crate::debian::dependencies::ResolveError::{RequestedAndExcluded, UnknownPackage};
        let Some(cause) = error.downcast_ref::<crate::debian::dependencies::ResolveError>() else {
            return error;
        };
        let (UnknownPackage(name) | RequestedAndExcluded(name)) = cause else { return error };
        let recipes = self.layers.iter().rev().flat_map(|layer| &layer.recipes);
        let recipe_and_package = recipes
            .flat_map(|recipe| recipe.recipe.packages.iter().map(move |package| (recipe, package)))
            .find(|(_, package)| package.get_ref() == name);
        let located_error = recipe_and_package
            .map(|(recipe, package)| recipe.document.error(package.span(), cause.to_string()));
        located_error.map_or(error, anyhow::Error::from)
    }

    /// Returns the package requests of all boards with this suite and architecture.
    pub fn package_requests(&self, suite: &str, arch: Arch) -> Result<BTreeMap<String, PackageRequest>> {
        let mut requests = BTreeMap::new();
        for name in self.board_names()? {
            let board = self.load_board(&name)?;
            if board.board.suite == suite && board.board.arch == arch {
                requests.insert(name, self.package_request(&board));
            }
        }
        Ok(requests)
    }
}

impl RecipeLayer {
    fn open(dir: &Path, index: usize) -> Result<Self> {
        let document = TomlDocument::read(&dir.join("layer.toml"))?;
        let config: LayerConfig = document.parse()?;
        validate_layer(&document, &config)?;
        let mut recipes = Vec::new();
        let directory = dir.join("recipes");
        let entries = if directory.exists() { list_sorted(&directory)? } else { Vec::new() };
        for entry in entries {
            if entry.is_dir() {
                for path in list_toml_files_sorted(&entry)? {
                    recipes.push(LoadedRecipe::load(dir, index, &directory, &path)?);
                }
            } else if entry.extension().is_some_and(|e| e == "toml") {
                let name = entry.file_stem().unwrap_or_default().display();
                bail!("{}: a recipe needs its own directory: recipes/{name}/{name}.toml", entry.display());
            }
        }
        if recipes.is_empty() && config.sources.is_empty() && config.kernels.is_empty() {
            bail!("{}: has no recipe: add recipes/NAME/NAME.toml", dir.display());
        }
        Ok(Self { directory: dir.to_owned(), document, config, recipes })
    }
}

impl LoadedRecipe {
    fn load(layer: &Path, layer_index: usize, recipes_directory: &Path, path: &Path) -> Result<Self> {
        let document = TomlDocument::read(path)?;
        let recipe: Recipe = document.parse()?;
        let name =
            path.strip_prefix(recipes_directory).unwrap_or(path).with_extension("").display().to_string();
        let files = path.parent().unwrap_or(recipes_directory).join("files");
        let loaded_recipe = Self {
            name,
            document,
            recipe,
            files_directory: files,
            layer_directory: layer.to_owned(),
            layer_index,
        };
        loaded_recipe.validate()?;
        Ok(loaded_recipe)
    }

    /// Returns a file name that is unique among the recipes of all layers.
    pub fn unique_file_name(&self) -> String {
        let layer = self.layer_directory.file_name().unwrap_or_default().to_string_lossy();
        format!("image-{layer}-{}", self.name.replace('/', "-"))
    }

    /// Returns the path of a file in the recipe's `files/`. Fails if it is outside of the layer, also through
    /// symbolic links.
    pub fn source_path(&self, source: &Spanned<String>) -> Result<PathBuf, SchemaError> {
        let relative_path =
            validate_relative_path(source.get_ref()).map_err(|m| self.document.error(source.span(), m))?;
        let path = self.files_directory.join(relative_path);
        if !path.exists() {
            let message = format!("{} does not exist", path.display());
            return Err(self.document.error(source.span(), message));
        }
        let is_in_layer = |path: &Path| {
            Some(path.canonicalize().ok()?.starts_with(self.layer_directory.canonicalize().ok()?))
        };
        if is_in_layer(&path) != Some(true) {
            let message = format!("{} is outside of the layer", path.display());
            return Err(self.document.error(source.span(), message));
        }
        Ok(path)
    }

    /// Reads an archive of container images. Fails if it has no image for the architecture.
    pub fn read_image_archive(&self, image: &PreloadedImage, arch: Arch) -> Result<Vec<u8>, SchemaError> {
        let path = self.files_directory.join(image.archive.get_ref());
        let error = |problem: &dyn std::fmt::Display| {
            self.document.error(image.archive.span(), format!("{} {problem}", path.display()))
        };
        let bytes = std::fs::read(&path).map_err(|e| error(&format_args!("cannot be read: {e}")))?;
        preloaded_images::validate_image_archive(&bytes, arch).map_err(|e| error(&e))?;
        Ok(bytes)
    }

    fn validate(&self) -> Result<(), SchemaError> {
        let recipe = &self.recipe;
        for file in &recipe.files {
            self.validate_file_entry(file, parse_visible_image_path)?;
        }
        for file in &recipe.boot_files {
            self.validate_file_entry(file, validate_boot_partition_path)?;
        }
        for directory in recipe.directories.iter().chain(&recipe.permissions) {
            self.validate_directory_entry(directory, parse_visible_image_path)?;
        }
        for directory in &recipe.data_directories {
            self.validate_directory_entry(directory, validate_relative_path)?;
            if let Some(name) = directory.owner.as_ref().or(directory.group.as_ref()) {
                return Err(self
                    .document
                    .error(name.span(), "directories of the data partition belong to root"));
            }
        }
        for link in &recipe.symlinks {
            self.validate_value(&link.path, parse_visible_image_path)?;
        }
        for glob in recipe.remove.iter().chain(&recipe.keep) {
            self.validate_value(glob, compile_glob)?;
        }
        for tree in &recipe.trees {
            let directory = self.source_path(tree)?;
            let has_hidden_files = |(name, _): &&(&str, u32)| {
                directory.join(name).read_dir().is_ok_and(|mut entries| entries.next().is_some())
            };
            if let Some((name, _)) = boot_slots::DATA_DIRECTORIES.iter().find(has_hidden_files) {
                return Err(self.document.error(tree.span(), InvalidValueError::HiddenByDataPartition(name)));
            }
        }
        for source in recipe.patches.iter().map(|patch| &patch.source).chain(&recipe.kernel.sources) {
            self.source_path(source)?;
        }
        for overlay in &recipe.overlays {
            self.validate_value(&overlay.name, validate_overlay_name)?;
            self.source_path(&overlay.source)?;
        }
        for image in recipe.images.iter().filter(|i| !Path::new(i.archive.get_ref()).is_absolute()) {
            self.source_path(&image.archive)?;
        }
        for unit in recipe.units.install.iter().filter(|u| !u.get_ref().starts_with("repo:")) {
            self.source_path(unit)?;
        }
        recipe
            .cmdline
            .iter()
            .try_for_each(|word| self.validate_value(word, validate_single_line).map(drop))?;
        recipe
            .config_txt
            .iter()
            .try_for_each(|line| self.validate_value(line, validate_config_txt_line).map(drop))?;
        // The time zone can only be checked when the packages are unpacked.
        self.document.validate_settings(&|_| true)
    }

    fn validate_file_entry(
        &self,
        file: &FileEntry,
        path: fn(&str) -> Result<&str, InvalidValueError>,
    ) -> Result<(), SchemaError> {
        self.validate_value(&file.path, path)?;
        self.validate_mode(file.mode.as_ref())?;
        if let Some(source) = &file.source {
            self.source_path(source)?;
        }
        if let Some(input) = &file.input {
            self.validate_value(input, |name| {
                if name == "agent" { Ok(()) } else { Err(InvalidValueError::UnknownInput(name.to_owned())) }
            })?;
        }
        let content_fields = [file.source.is_some(), file.text.is_some(), file.input.is_some()];
        if content_fields.iter().filter(|g| **g).count() != 1 {
            let message = "set exactly one of `source`, `text` and `input`";
            return Err(self.document.error(file.path.span(), message));
        }
        Ok(())
    }

    fn validate_directory_entry(
        &self,
        entry: &DirectoryEntry,
        path: fn(&str) -> Result<&str, InvalidValueError>,
    ) -> Result<(), SchemaError> {
        self.validate_value(&entry.path, path)?;
        self.validate_mode(entry.mode.as_ref())
    }

    fn validate_mode(&self, mode: Option<&Spanned<String>>) -> Result<(), SchemaError> {
        mode.map_or(Ok(()), |mode| self.validate_value(mode, parse_octal_mode).map(drop))
    }

    fn validate_value<'a, T>(
        &self,
        value: &'a Spanned<String>,
        validate: impl FnOnce(&'a str) -> Result<T, InvalidValueError>,
    ) -> Result<T, SchemaError> {
        validate(value.get_ref()).map_err(|message| self.document.error(value.span(), message))
    }
}

fn condition_matches_board(when: &RecipeCondition, board: &LoadedBoard) -> bool {
    let has_feature = |feature: &Spanned<String>| board.board.features.contains(feature.get_ref());
    (when.arch.is_empty() || when.arch.contains(&board.board.arch))
        && (when.boards.is_empty() || when.boards.iter().any(|name| *name.get_ref() == board.name))
        && when.features.iter().all(has_feature)
        && !when.without.iter().any(has_feature)
}

fn list_sorted(dir: &Path) -> Result<Vec<PathBuf>> {
    let read = || std::fs::read_dir(dir)?.map(|e| Ok(e?.path())).collect::<std::io::Result<Vec<_>>>();
    let mut paths = read().with_context(|| format!("{}: cannot be read", dir.display()))?;
    paths.sort();
    Ok(paths)
}

fn list_toml_files_sorted(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut paths = list_sorted(dir)?;
    paths.retain(|p| p.extension().is_some_and(|e| e == "toml"));
    Ok(paths)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::debian::lock::PackageLock;
    use compatibility::recorded_interfaces;

    #[test]
    fn recipes_of_the_repository_are_valid_and_match_the_locks() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        check_locks(&Project::open(&root, &[]).unwrap(), None, "");
        let layer = "image-builder/layers/storage";
        check_locks(
            &Project::open(&root, &[root.join(layer)]).unwrap(),
            Some(&root.join(layer)),
            &format!(" --layer {layer}"),
        );
    }

    fn check_locks(project: &Project, layer: Option<&Path>, options: &str) {
        for name in project.board_names().unwrap() {
            let board = project.load_board(&name).unwrap();
            project.load_layout(&board.board.layout).unwrap();
            let path = project.lock_path(layer, &board.board.suite, board.board.arch);
            let lock = PackageLock::read(&path).unwrap();
            let is_current = lock.matches_request(&name, &project.package_request(&board));
            assert!(is_current, "the recipes' packages changed: run `image-builder lock {name}{options}`");
        }
    }

    /// Builds check an update against the layout, but it is installed on cards that were written earlier.
    #[test]
    fn slots_of_the_sd_layout_are_those_of_existing_cards() {
        let project = Project::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."), &[]).unwrap();
        let partitions = project.load_layout("sd").unwrap().partitions;
        let sizes: Vec<u32> = partitions[..3].iter().map(|partition| *partition.size_mib.get_ref()).collect();
        assert_eq!(sizes, [256, 256, 256]);
    }

    #[test]
    fn board_and_layer_of_an_earlier_version_are_accepted() {
        let (board, layer) = (
            recorded_interfaces::fixture_path("image/board.toml"),
            recorded_interfaces::fixture_path("image/layer"),
        );
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let board = board.to_str().unwrap();
        let result = Project::open_with_board(board, &root, &[layer]);
        let (project, board) =
            result.unwrap_or_else(|error| recorded_interfaces::fail_incompatible(format_args!("{error:#}")));
        let recipes = project.recipes_for(&board).filter(|recipe| recipe.name.starts_with("probe/"));
        let recipes: Vec<_> = recipes.collect();
        assert_eq!(recipes.len(), 2, "a condition no longer holds");
        for (recipe, image) in
            recipes.iter().flat_map(|r| r.recipe.images.iter().map(move |image| (r, image)))
        {
            recipe
                .read_image_archive(image, Arch::Arm64)
                .unwrap_or_else(|error| recorded_interfaces::fail_incompatible(error));
        }
    }
}
