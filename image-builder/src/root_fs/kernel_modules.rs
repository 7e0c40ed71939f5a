//! The modules of the image's kernel: selects those to keep, and sorts them for the initramfs.

use crate::debian::deb_archive::decompress_by_file_extension;
use crate::root_fs::file_tree::{FileKind, FileNode, FileTree};
use anyhow::{Context, Result, bail};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::Path;
use std::process::Command;

const MODULES: &str = "usr/lib/modules";
const MAX_MODULE_SIZE: u64 = 64 * 1024 * 1024;

/// The modules of one kernel version, with their dependencies.
#[derive(Debug)]
pub struct KernelModules {
    /// The kernel's release, such as `6.12.48+deb13-arm64`.
    pub version: String,
    /// Paths of the module files below the version's directory, by module name. Names have `_` instead of
    /// `-`.
    files: BTreeMap<String, String>,
    /// For each module file, the module files that have to be loaded before it. The direct dependencies are
    /// last.
    dependencies: BTreeMap<String, Vec<String>>,
    /// For each module, the files that should be loaded before it although it does not need their symbols
    /// (`softdep`). For example, ext4 requests its checksum algorithm by name when it is mounted.
    soft_dependencies: BTreeMap<String, Vec<String>>,
    builtin_modules: BTreeSet<String>,
    /// The text of `modules.alias`.
    aliases: String,
}

/// The content of the index files that depmod(8) creates.
#[derive(Clone, Copy, Debug, Default)]
struct ModuleIndexes<'a> {
    dep: &'a str,
    softdep: &'a str,
    alias: &'a str,
    builtin: &'a str,
}

/// A recipe requests a kernel module that does not exist.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("the kernel has no module {0:?}, neither as a file nor built in")]
pub struct UnknownModule(String);

impl KernelModules {
    /// Reads the modules of the only kernel in the tree. Returns `None` if there is none.
    pub fn from_tree(tree: &FileTree) -> Result<Option<Self>> {
        let versions: BTreeSet<&str> =
            tree.descendants(MODULES).filter_map(|(p, _)| p[MODULES.len() + 1..].split('/').next()).collect();
        let version = match versions.into_iter().collect::<Vec<_>>()[..] {
            [version] => version.to_owned(),
            [] => return Ok(None),
            ref many => bail!("the image has several kernels: {}", many.join(", ")),
        };
        let directory = format!("{MODULES}/{version}");
        let depmod_files = run_depmod(tree, &version)?;
        let text = |name: &str| std::str::from_utf8(depmod_files.get(name).map_or(&[][..], Vec::as_slice));
        let builtin = tree.read_file(&format!("{directory}/modules.builtin")).unwrap_or_default();
        let indexes = ModuleIndexes {
            dep: text("modules.dep")?,
            softdep: text("modules.softdep")?,
            alias: text("modules.alias")?,
            builtin: std::str::from_utf8(builtin)?,
        };
        Self::parse(version, indexes).map(Some)
    }

    fn parse(version: String, indexes: ModuleIndexes<'_>) -> Result<Self> {
        let (mut files, mut dependencies) = (BTreeMap::new(), BTreeMap::new());
        for line in indexes.dep.lines() {
            let (file, dependency_files) =
                line.split_once(':').with_context(|| format!("modules.dep: {line:?}"))?;
            files.insert(module_name_of_file(file), file.to_owned());
            dependencies.insert(
                file.to_owned(),
                dependency_files.split_whitespace().rev().map(str::to_owned).collect(),
            );
        }
        let soft_dependencies = parse_soft_dependencies(indexes, &files);
        let builtin = indexes.builtin.lines().map(module_name_of_file).collect();
        let aliases = indexes.alias.to_owned();
        Ok(Self { version, files, dependencies, soft_dependencies, builtin_modules: builtin, aliases })
    }

    /// Returns each alias, such as `of:N*T*Cbrcm,bcm2835-sdhost`, with the file of its module.
    pub fn aliases(&self) -> impl Iterator<Item = (&str, &str)> {
        self.aliases.lines().filter_map(|line| {
            let (alias, module) = line.strip_prefix("alias ")?.rsplit_once(' ')?;
            Some((alias, self.files.get(&module.replace('-', "_"))?.as_str()))
        })
    }

    /// Returns the files of the module with this name, or of all modules that match the glob, without their
    /// dependencies. Built-in modules have no file.
    pub fn find_module_files(&self, name_or_glob: &str) -> Result<Vec<&str>, UnknownModule> {
        if name_or_glob.contains(['*', '?', '/', '[']) {
            let pattern = format!("kernel/{}", name_or_glob.trim_start_matches('/'));
            let unknown_module = || UnknownModule(name_or_glob.to_owned());
            let glob = globset::GlobBuilder::new(&pattern)
                .literal_separator(true)
                .build()
                .map_err(|_| unknown_module())?;
            let matcher = glob.compile_matcher();
            let files: Vec<&str> =
                self.files.values().map(String::as_str).filter(|f| matcher.is_match(f)).collect();
            return if files.is_empty() { Err(unknown_module()) } else { Ok(files) };
        }
        let name = name_or_glob.replace('-', "_");
        match self.files.get(&name) {
            Some(file) => Ok(vec![file]),
            None if self.builtin_modules.contains(&name) => Ok(Vec::new()),
            None => Err(UnknownModule(name_or_glob.to_owned())),
        }
    }

    /// Returns the files and all their dependencies, in the order in which the kernel can load them.
    pub fn load_order<'a>(&'a self, files: impl IntoIterator<Item = &'a str>) -> Vec<&'a str> {
        let mut order = Vec::new();
        let mut visited_files = BTreeSet::new();
        for file in files {
            self.visit_dependencies_first(file, &mut visited_files, &mut order);
        }
        order
    }

    /// Divides the result of [`Self::load_order`] into stages. A module depends only on modules of earlier stages.
    pub fn load_stages<'a>(&self, load_order: &[&'a str]) -> Vec<Vec<&'a str>> {
        let mut stages: Vec<Vec<&str>> = Vec::new();
        for file in load_order {
            let has_dependency =
                |stage: &Vec<&str>| self.dependencies_of(file).any(|other| stage.contains(&other));
            let index = stages.iter().rposition(has_dependency).map_or(0, |index| index + 1);
            match stages.get_mut(index) {
                Some(stage) => stage.push(file),
                None => stages.push(vec![file]),
            }
        }
        stages
    }

    fn dependencies_of(&self, file: &str) -> impl Iterator<Item = &str> {
        let lists = [self.soft_dependencies.get(&module_name_of_file(file)), self.dependencies.get(file)];
        lists.into_iter().flatten().flatten().map(String::as_str)
    }

    /// Adds a file after its dependencies. Each file is visited once, which limits the recursion.
    fn visit_dependencies_first<'a>(
        &'a self,
        file: &'a str,
        visited_files: &mut BTreeSet<&'a str>,
        order: &mut Vec<&'a str>,
    ) {
        if visited_files.insert(file) {
            for dependency in self.dependencies_of(file) {
                self.visit_dependencies_first(dependency, visited_files, order);
            }
            order.push(file);
        }
    }

    /// Returns the path of a module file in the tree.
    pub fn module_path(&self, file: &str) -> String {
        format!("{MODULES}/{}/{file}", self.version)
    }

    /// Removes all modules except `kept_files` from the tree, and updates the index files that modprobe reads. The modules
    /// are stored uncompressed: the root file system has its own compression, and xz would slow down each boot.
    pub fn keep_only(&self, tree: &mut FileTree, kept_files: &BTreeSet<&str>) -> Result<()> {
        let kernel = self.module_path("kernel/");
        let directory = self.module_path("");
        tree.retain(|path, node| {
            !path.starts_with(&kernel)
                || node.kind == FileKind::Directory && has_kept_module_below(path, &directory, kept_files)
                || kept_files.contains(&path[directory.len()..])
        });
        for path in kept_files.iter().map(|file| self.module_path(file)) {
            let module = FileNode::file(read_module_file(tree, &path)?, 0o644);
            tree.remove(&path);
            tree.insert(&uncompressed_module_path(&path), module)?;
        }
        for (name, bytes) in run_depmod(tree, &self.version)? {
            tree.insert(&self.module_path(&name), FileNode::file(bytes, 0o644))?;
        }
        Ok(())
    }
}

/// Parses the `pre:` part of lines such as `softdep NAME pre: A B post: C`. A and B are module names or exact
/// aliases. Others are built in or do not exist.
fn parse_soft_dependencies(
    indexes: ModuleIndexes<'_>,
    files: &BTreeMap<String, String>,
) -> BTreeMap<String, Vec<String>> {
    let mut aliases: BTreeMap<&str, Vec<&String>> = BTreeMap::new();
    for line in indexes.alias.lines() {
        if let ["alias", alias, module] = line.split_whitespace().collect::<Vec<_>>()[..] {
            aliases.entry(alias).or_default().extend(files.get(&module.replace('-', "_")));
        }
    }
    let mut dependencies: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for line in indexes.softdep.lines() {
        let mut words = line.split_whitespace();
        let (Some("softdep"), Some(name)) = (words.next(), words.next()) else { continue };
        let names = words.skip_while(|w| *w != "pre:").skip(1).take_while(|w| *w != "post:");
        let module_files = names.flat_map(|dependency| match files.get(&dependency.replace('-', "_")) {
            Some(file) => vec![file],
            None => aliases.get(dependency).cloned().unwrap_or_default(),
        });
        dependencies.entry(name.replace('-', "_")).or_default().extend(module_files.cloned());
    }
    dependencies
}

fn has_kept_module_below(path: &str, modules_directory: &str, kept_files: &BTreeSet<&str>) -> bool {
    let prefix = format!("{}/", &path[modules_directory.len()..]);
    kept_files.range(&*prefix..).next().is_some_and(|k| k.starts_with(&prefix))
}

/// Returns the module name of a file: `ip_tunnel` for `kernel/net/ipv4/ip-tunnel.ko.xz`.
pub fn module_name_of_file(file: &str) -> String {
    let name = file.rsplit('/').next().unwrap_or(file);
    name.split(".ko").next().unwrap_or(name).replace('-', "_")
}

/// Returns `kernel/net/tun.ko` for `kernel/net/tun.ko.xz`.
pub fn uncompressed_module_path(path: &str) -> String {
    format!("{}.ko", path.rsplit_once(".ko").map_or(path, |(stem, _)| stem))
}

/// Reads and decompresses a module file, and removes its signature. Cards do not enforce signatures, but the kernel would
/// verify each signature that it finds, which takes a fifth of a boot.
pub fn read_module_file(tree: &FileTree, path: &str) -> Result<Vec<u8>> {
    let module_file = tree.read_file(path).with_context(|| format!("{path} is not in the image"))?;
    let mut bytes = Vec::new();
    decompress_by_file_extension(path, module_file)?
        .take(MAX_MODULE_SIZE)
        .read_to_end(&mut bytes)
        .with_context(|| path.to_owned())?;
    bytes.truncate(unsigned_length(&bytes).unwrap_or(bytes.len()));
    Ok(bytes)
}

/// A signed module ends with the signature, the kernel's `struct module_signature` of 12 bytes, and a marker.
fn unsigned_length(module: &[u8]) -> Option<usize> {
    let (signed, [.., a, b, c, d]) =
        module.strip_suffix(b"~Module signature appended~\n")?.split_last_chunk::<12>()?;
    signed.len().checked_sub(u32::from_be_bytes([*a, *b, *c, *d]).try_into().ok()?)
}

/// Runs depmod(8) with a copy of the modules. Returns the index files that it created, by name.
fn run_depmod(tree: &FileTree, version: &str) -> Result<BTreeMap<String, Vec<u8>>> {
    let scratch = tempfile::tempdir()?;
    let directory = format!("{MODULES}/{version}");
    let base = scratch.path().join("lib/modules").join(version);
    for (path, _) in tree.descendants(&directory) {
        if let Some(bytes) = tree.read_file(path) {
            let target = base.join(&path[directory.len() + 1..]);
            std::fs::create_dir_all(target.parent().unwrap_or(&base))?;
            std::fs::write(target, bytes)?;
        }
    }
    let mut command = Command::new("depmod");
    command.arg("-b").arg(scratch.path()).arg(version);
    command.env("PATH", crate::host::programs::search_path());
    crate::host::programs::run_program(&mut command, "kmod")?;
    read_module_indexes(&base)
}

fn read_module_indexes(base: &Path) -> Result<BTreeMap<String, Vec<u8>>> {
    let mut indexes = BTreeMap::new();
    for entry in std::fs::read_dir(base)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with("modules.") {
            indexes.insert(name, std::fs::read(entry.path())?);
        }
    }
    Ok(indexes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_modules() -> KernelModules {
        let dep = "kernel/fs/ext4/ext4.ko.xz: kernel/fs/jbd2/jbd2.ko.xz kernel/lib/crc16.ko.xz\n\
                   kernel/fs/jbd2/jbd2.ko.xz:\nkernel/lib/crc16.ko.xz:\nkernel/net/a/x-y.ko.xz: kernel/lib/crc16.ko.xz\n\
                   kernel/crypto/crc32c_generic.ko.xz:\n";
        let softdep = "# made by depmod\nsoftdep ext4 pre: crc32c gone post: x-y\n";
        let alias = "alias crc32c crc32c_generic\nalias fs-ext4 ext4\n";
        let builtin = "kernel/drivers/char/random.ko\n";
        KernelModules::parse("6.12".into(), ModuleIndexes { dep, softdep, alias, builtin }).unwrap()
    }

    #[test]
    fn module_is_read_without_its_signature() {
        let signed = b"ELFsignature\0\0\x02\0\0\0\0\0\0\0\0\x09~Module signature appended~\n";
        for module in [&signed[..], b"ELF"] {
            let mut tree = FileTree::default();
            tree.insert("a.ko", FileNode::file(module, 0o644)).unwrap();
            assert_eq!(read_module_file(&tree, "a.ko").unwrap(), b"ELF");
        }
    }

    #[test]
    fn modules_are_found_by_name_and_glob() {
        let modules = test_modules();
        assert_eq!(modules.find_module_files("ext4").unwrap(), ["kernel/fs/ext4/ext4.ko.xz"]);
        assert_eq!(modules.find_module_files("x_y").unwrap(), modules.find_module_files("x-y").unwrap());
        assert_eq!(modules.find_module_files("net/**").unwrap(), ["kernel/net/a/x-y.ko.xz"]);
        assert!(modules.find_module_files("random").unwrap().is_empty());
        for name in ["etx4", "sound/**", "net/*"] {
            assert_eq!(modules.find_module_files(name), Err(UnknownModule(name.to_owned())));
        }
    }

    #[test]
    fn module_is_in_the_first_stage_after_its_dependencies() {
        let modules = test_modules();
        let stages = modules.load_stages(&modules.load_order(modules.find_module_files("ext4").unwrap()));
        let names =
            |stage: &Vec<&str>| stage.iter().copied().map(module_name_of_file).collect::<Vec<_>>().join(" ");
        assert_eq!(stages.iter().map(names).collect::<Vec<_>>(), ["crc32c_generic crc16 jbd2", "ext4"]);
    }

    #[test]
    fn load_order_has_dependencies_first_and_once() {
        let modules = test_modules();
        let files =
            [modules.find_module_files("ext4").unwrap(), modules.find_module_files("x-y").unwrap()].concat();
        assert_eq!(
            modules.load_order(files),
            [
                "kernel/crypto/crc32c_generic.ko.xz",
                "kernel/lib/crc16.ko.xz",
                "kernel/fs/jbd2/jbd2.ko.xz",
                "kernel/fs/ext4/ext4.ko.xz",
                "kernel/net/a/x-y.ko.xz"
            ]
        );
    }
}
