//! Creates the root file system: applies the recipes to the unpacked packages, and does the work of the
//! maintainer scripts, such as creating users and enabling units.

use crate::project::{LoadedBoard, LoadedRecipe, Project, compile_glob};
use crate::root_fs::accounts::Accounts;
use crate::root_fs::file_tree::{FileKind, FileNode, FileTree};
use crate::root_fs::systemd_units::{self, UnitError};
use crate::schema::{DirectoryEntry, FileEntry, parse_image_path, parse_octal_mode};
use anyhow::{Context, Result, anyhow, bail};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use toml::Spanned;

/// Inputs of an image build that are not in the repository.
#[derive(Clone, Debug)]
pub struct BuildInputs {
    /// Version of the image.
    pub version: String,
    /// Time stamp of all files, in seconds since 1970.
    pub epoch: u32,
    /// Path of the agent's binary. Only recipes with `input = "agent"` need it.
    pub agent: Option<PathBuf>,
    /// Paths of the public keys (PEM) whose updates the card accepts.
    pub update_keys: Vec<PathBuf>,
    /// Address of the update index that the card checks by default.
    pub update_index: Option<String>,
}

/// Applies the recipes to the root file system with the unpacked packages.
pub fn apply_recipes(
    project: &Project,
    board: &LoadedBoard,
    build_inputs: &BuildInputs,
    tree: &mut FileTree,
) -> Result<()> {
    let recipes: Vec<&LoadedRecipe> = project.recipes_for(board).collect();
    remove_unwanted_files(tree, &recipes)?;
    for recipe in &recipes {
        install_recipe_files(project, board, build_inputs, recipe, tree)
            .with_context(|| format!("recipe {}", recipe.name))?;
    }
    write_default_settings(tree, &recipes)?;
    write_container_image_checksums(tree)?;
    install_update_keys(tree, &build_inputs.update_keys)?;
    if let Some(address) = &build_inputs.update_index {
        tree.insert(
            update_bundle::PUBLISHER_INDEX_FILE,
            FileNode::file(format!("{address}\n").into_bytes(), 0o644),
        )?;
    }
    write_ca_certificates(tree)?;
    let mut accounts = Accounts::from_tree(tree)?;
    accounts.apply_sysusers(tree)?;
    accounts.write_account_files(tree)?;
    for recipe in &recipes {
        apply_ownership(recipe, &accounts, tree)?;
    }
    enable_and_mask_units(tree, &recipes)
}

fn remove_unwanted_files(tree: &mut FileTree, recipes: &[&LoadedRecipe]) -> Result<()> {
    let globs = |pick: fn(&LoadedRecipe) -> &Vec<Spanned<String>>| -> Result<Vec<globset::GlobMatcher>> {
        let patterns = recipes.iter().flat_map(|r| pick(r));
        patterns.map(|glob| Ok(compile_glob(glob.get_ref())?)).collect()
    };
    let (remove, keep) = (globs(|r| &r.recipe.remove)?, globs(|r| &r.recipe.keep)?);
    let matches = |globs: &[globset::GlobMatcher], path: &str| globs.iter().any(|g| g.is_match(path));
    tree.retain(|path, _| !matches(&remove, path) || matches(&keep, path));
    Ok(())
}

fn install_recipe_files(
    project: &Project,
    board: &LoadedBoard,
    build_inputs: &BuildInputs,
    loaded_recipe: &LoadedRecipe,
    tree: &mut FileTree,
) -> Result<()> {
    let recipe = &loaded_recipe.recipe;
    for source in &recipe.trees {
        copy_host_directory(&loaded_recipe.source_path(source)?, "", tree)?;
    }
    if !recipe.sysusers.is_empty() {
        let lines: Vec<&str> = recipe.sysusers.iter().map(|l| l.get_ref().as_str()).collect();
        let path = format!("usr/lib/sysusers.d/{}.conf", loaded_recipe.unique_file_name());
        tree.insert(&path, FileNode::file((lines.join("\n") + "\n").into_bytes(), 0o644))?;
    }
    for unit in &recipe.units.install {
        let (path, name) = find_unit_source(project, loaded_recipe, unit)?;
        let bytes = std::fs::read(&path)
            .map_err(|e| loaded_recipe.document.error(unit.span(), format!("{}: {e}", path.display())))?;
        tree.insert(&format!("usr/lib/systemd/system/{name}"), FileNode::file(bytes, 0o644))?;
    }
    for entry in &recipe.directories {
        let mode = mode_or_default(entry.mode.as_ref(), 0o755);
        let path = to_tree_path(entry.path.get_ref());
        tree.insert(path, FileNode::directory(mode))
            .map_err(|e| loaded_recipe.document.error(entry.path.span(), e.to_string()))?;
    }
    for file in &recipe.files {
        let bytes = read_file_entry(loaded_recipe, file, board, build_inputs)?;
        let mode = mode_or_default(
            file.mode.as_ref(),
            if is_source_executable(loaded_recipe, file)? { 0o755 } else { 0o644 },
        );
        let result = tree.insert(to_tree_path(file.path.get_ref()), FileNode::file(bytes, mode));
        result.map_err(|e| loaded_recipe.document.error(file.path.span(), e.to_string()))?;
    }
    for link in &recipe.symlinks {
        let result = tree.insert(to_tree_path(link.path.get_ref()), FileNode::symlink(&*link.target));
        result.map_err(|e| loaded_recipe.document.error(link.path.span(), e.to_string()))?;
    }
    for image in &recipe.images {
        let bytes = loaded_recipe.read_image_archive(image, board.board.arch)?;
        let own_name =
            Path::new(image.archive.get_ref()).file_name().and_then(|n| n.to_str()).unwrap_or("image.tar");
        let name = image.name.as_deref().unwrap_or(own_name);
        crate::schema::validate_relative_path(name)
            .map_err(|m| loaded_recipe.document.error(image.archive.span(), m))?;
        tree.insert(&format!("usr/share/bramble/images/{name}"), FileNode::file(bytes, 0o644))?;
    }
    Ok(())
}

/// Returns the path as `FileTree` stores it. It was validated when the recipe was loaded.
fn to_tree_path(path: &str) -> &str {
    parse_image_path(path).unwrap_or(path)
}

fn mode_or_default(mode: Option<&Spanned<String>>, default: u16) -> u16 {
    mode.and_then(|m| parse_octal_mode(m.get_ref()).ok()).unwrap_or(default)
}

/// Returns the path and name of a unit file in the recipe, or in the repository (`repo:x.service`).
fn find_unit_source(
    project: &Project,
    recipe: &LoadedRecipe,
    unit: &Spanned<String>,
) -> Result<(PathBuf, String)> {
    let text = unit.get_ref();
    let path = match text.strip_prefix("repo:") {
        Some(name) => {
            let name = crate::schema::validate_relative_path(name)
                .map_err(|m| recipe.document.error(unit.span(), m))?;
            project.repository().join("systemd").join(name)
        }
        None => recipe.source_path(unit)?,
    };
    let name = path.file_name().and_then(|n| n.to_str()).context("the unit has no name")?.to_owned();
    Ok((path, name))
}

/// Checks whether the source file of a recipe is executable.
fn is_source_executable(recipe: &LoadedRecipe, file: &FileEntry) -> Result<bool> {
    let Some(source) = &file.source else { return Ok(false) };
    let path = recipe.source_path(source)?;
    let metadata = std::fs::metadata(&path).with_context(|| path.display().to_string())?;
    Ok(metadata.permissions().mode() & 0o100 != 0)
}

/// Returns the content of a file of a recipe. If `substitute` is set, `@VERSION@` and other variables are
/// replaced.
pub fn read_file_entry(
    recipe: &LoadedRecipe,
    file: &FileEntry,
    board: &LoadedBoard,
    build_inputs: &BuildInputs,
) -> Result<Vec<u8>> {
    let bytes = if let Some(source) = &file.source {
        let path = recipe.source_path(source)?;
        std::fs::read(&path).with_context(|| path.display().to_string())?
    } else if let Some(text) = &file.text {
        text.clone().into_bytes()
    } else {
        let path =
            build_inputs.agent.as_ref().context("this recipe needs the agent's binary: use --agent FILE")?;
        std::fs::read(path).with_context(|| path.display().to_string())?
    };
    if !file.substitute {
        return Ok(bytes);
    }
    let text =
        String::from_utf8(bytes).with_context(|| format!("{}: is not UTF-8 text", file.path.get_ref()))?;
    let values = [
        ("@VERSION@", build_inputs.version.clone()),
        ("@BOARD@", board.name.clone()),
        ("@ARCH@", board.board.arch.to_string()),
        ("@EPOCH@", build_inputs.epoch.to_string()),
    ];
    Ok(values.iter().fold(text, |text, (name, value)| text.replace(name, value)).into_bytes())
}

/// Copies a directory of the build machine. The mode of files is 0755 or 0644: only the execute bit is
/// copied, since the others depend on the umask.
pub fn copy_host_directory(source: &Path, target: &str, tree: &mut FileTree) -> Result<()> {
    let read = || std::fs::read_dir(source)?.collect::<std::io::Result<Vec<_>>>();
    let mut entries = read().with_context(|| source.display().to_string())?;
    entries.sort_by_key(std::fs::DirEntry::file_name);
    for entry in entries {
        let name = entry.file_name().into_string().map_err(|n| anyhow!("{}: not UTF-8", n.display()))?;
        let path = if target.is_empty() { name } else { format!("{target}/{name}") };
        let kind = entry.file_type()?;
        if kind.is_dir() {
            tree.insert(&path, FileNode::directory(0o755))?;
            copy_host_directory(&entry.path(), &path, tree)?;
        } else if kind.is_symlink() {
            let target = std::fs::read_link(entry.path())?;
            tree.insert(&path, FileNode::symlink(target.to_str().context("a link's target is not UTF-8")?))?;
        } else if !kind.is_file() {
            bail!("{}: neither a file, a directory nor a symbolic link", entry.path().display());
        } else {
            let is_executable = entry.metadata()?.permissions().mode() & 0o100 != 0;
            let bytes = std::fs::read(entry.path())?;
            tree.insert(&path, FileNode::file(bytes, if is_executable { 0o755 } else { 0o644 }))?;
        }
    }
    Ok(())
}

const ZONES: &str = "usr/share/zoneinfo";

/// Merges the settings of all recipes into `/usr/share/bramble/defaults.toml`.
fn write_default_settings(tree: &mut FileTree, recipes: &[&LoadedRecipe]) -> Result<()> {
    let mut settings = toml::Table::new();
    let time_zone_exists =
        |zone: &str| tree.get(ZONES).is_none() || tree.read_file(&format!("{ZONES}/{zone}")).is_some();
    for recipe in recipes {
        recipe.document.validate_settings(&time_zone_exists)?;
        merge_tables(&mut settings, &recipe.recipe.settings);
    }
    if !settings.is_empty() {
        let text = toml::to_string(&settings)?;
        tree.insert("usr/share/bramble/defaults.toml", FileNode::file(text.into_bytes(), 0o644))?;
    }
    Ok(())
}

/// Copies the update keys to the image. Validates them as the card does, because one invalid key there
/// prevents all updates.
pub(crate) fn install_update_keys(tree: &mut FileTree, keys: &[PathBuf]) -> Result<()> {
    for key in keys {
        let display_path = key.display().to_string();
        let name = key.file_name().and_then(|n| n.to_str()).with_context(|| display_path.clone())?;
        let text = text_file::read_pem_text(key).with_context(|| display_path.clone())?;
        update_bundle::TrustedKeys::default().add_pem(&display_path, &text)?;
        if !name.ends_with(".pem") {
            bail!("{display_path}: its name does not end in .pem");
        }
        let path = format!("etc/bramble/update-keys/{name}");
        if tree.get(&path).is_some() {
            bail!("{display_path}: another key has the same file name: rename one of them");
        }
        tree.insert(&path, FileNode::file(text.into_bytes(), 0o644))?;
    }
    Ok(())
}

/// Writes the checksums of the container images. Nodes use them to detect that an update has different
/// images.
fn write_container_image_checksums(tree: &mut FileTree) -> Result<()> {
    const IMAGES_DIRECTORY: &str = "usr/share/bramble/images";
    let line = |(path, _): (&str, &FileNode)| {
        let name = path.strip_prefix(IMAGES_DIRECTORY)?.strip_prefix('/')?;
        Some(format!("{}  {name}\n", crate::host::hash::sha256_hex(tree.read_file(path)?)))
    };
    let sums: String = tree.descendants(IMAGES_DIRECTORY).filter_map(line).collect();
    if !sums.is_empty() {
        tree.insert(&format!("{IMAGES_DIRECTORY}.sha256"), FileNode::file(sums.into_bytes(), 0o644))?;
    }
    Ok(())
}

fn merge_tables(target: &mut toml::Table, source: &toml::Table) {
    for (key, value) in source {
        match (target.get_mut(key), value) {
            (Some(toml::Value::Table(old)), toml::Value::Table(new)) => merge_tables(old, new),
            _ => {
                target.insert(key.clone(), value.clone());
            }
        }
    }
}

/// Creates the file that update-ca-certificates would create.
fn write_ca_certificates(tree: &mut FileTree) -> Result<()> {
    let certificates: Vec<&[u8]> = ["usr/share/ca-certificates", "usr/local/share/ca-certificates"]
        .into_iter()
        .flat_map(|directory| tree.descendants(directory))
        .filter(|(path, _)| path.ends_with(".crt"))
        .filter_map(|(path, _)| tree.read_file(path))
        .collect();
    if certificates.is_empty() {
        return Ok(());
    }
    let bundle: Vec<u8> = certificates.iter().flat_map(|c| [c.trim_ascii_end(), b"\n"].concat()).collect();
    tree.insert("etc/ssl/certs/ca-certificates.crt", FileNode::file(bundle, 0o644))?;
    Ok(())
}

/// Sets the owners and permissions of a recipe's files. This needs the accounts of all recipes.
fn apply_ownership(loaded_recipe: &LoadedRecipe, accounts: &Accounts, tree: &mut FileTree) -> Result<()> {
    let recipe = &loaded_recipe.recipe;
    let find_id = |name: &Option<Spanned<String>>, find: &dyn Fn(&str) -> Option<u32>, what: &str| {
        let find = |name: &Spanned<String>| {
            let unknown_name_error = || {
                loaded_recipe
                    .document
                    .error(name.span(), format!("the image has no {what} {:?}", name.get_ref()))
            };
            find(name.get_ref()).ok_or_else(unknown_name_error)
        };
        name.as_ref().map(find).transpose()
    };
    let mut set_owner = |path: &Spanned<String>, mode: Option<u16>, owner, group| -> Result<()> {
        let uid = find_id(owner, &|n| accounts.uid(n), "user")?;
        let gid = find_id(group, &|n| accounts.gid(n), "group")?;
        let missing_file_error =
            || loaded_recipe.document.error(path.span(), format!("{} is not in the image", path.get_ref()));
        let node = tree.get_mut(to_tree_path(path.get_ref())).ok_or_else(missing_file_error)?;
        (node.uid, node.gid) = (uid.unwrap_or(node.uid), gid.unwrap_or(node.gid));
        node.mode = mode.unwrap_or(node.mode);
        Ok(())
    };
    for file in &recipe.files {
        set_owner(&file.path, None, &file.owner, &file.group)?;
    }
    let entry_mode = |entry: &DirectoryEntry| entry.mode.as_ref().map(|m| mode_or_default(Some(m), 0));
    for entry in recipe.directories.iter().chain(&recipe.permissions) {
        set_owner(&entry.path, entry_mode(entry), &entry.owner, &entry.group)?;
    }
    Ok(())
}

fn enable_and_mask_units(tree: &mut FileTree, recipes: &[&LoadedRecipe]) -> Result<()> {
    let mut preset = String::new();
    for recipe in recipes {
        let units = &recipe.recipe.units;
        let error = |unit: &Spanned<String>, error: UnitError| recipe.document.error(unit.span(), error);
        for unit in &units.enable {
            systemd_units::enable_unit(tree, unit.get_ref()).map_err(|m| error(unit, m))?;
            preset += &format!("enable {}\n", unit.get_ref());
        }
        for unit in &units.mask {
            systemd_units::mask_unit(tree, unit.get_ref()).map_err(|m| error(unit, m))?;
        }
        if let Some(unit) = &units.default {
            systemd_units::set_default_unit(tree, unit.get_ref()).map_err(|m| error(unit, m))?;
        }
    }
    if tree.get("usr/lib/systemd").is_some() {
        let text = format!("# The units that the recipes of this image enable.\n{preset}disable *\n");
        tree.insert(
            "usr/lib/systemd/system-preset/00-image.preset",
            FileNode::file(text.into_bytes(), 0o644),
        )?;
    }
    Ok(())
}

/// Returns the content of the only file with this name, in any directory of the tree.
pub fn find_unique_file<'a>(tree: &'a FileTree, name: &str) -> Result<&'a [u8]> {
    let suffix = format!("/{name}");
    let is_file =
        |(path, node): &(&str, &FileNode)| path.ends_with(&suffix) && matches!(node.kind, FileKind::File(_));
    let mut matching_files = tree.iter().filter(is_file);
    match (matching_files.next(), matching_files.next()) {
        (Some((path, _)), None) => tree.read_file(path).with_context(|| path.to_owned()),
        (None, _) => bail!("there is no file {name}"),
        (Some((one, _)), Some((other, _))) => bail!("several files have the name {name}: {one} and {other}"),
    }
}
