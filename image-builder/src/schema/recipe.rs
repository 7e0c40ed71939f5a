//! Layers and recipes: the packages, files and services of an image.
//!
//! A layer is a directory with `layer.toml` and `recipes/NAME/*.toml`. Each file `recipes/NAME/*.toml` is a
//! recipe, and the files that it refers to are in `recipes/NAME/files/`. Recipes are applied in the order of
//! their layers, then of their paths. If two install the same file, the later one wins. A recipe has one
//! condition (`when`). Parts for a certain architecture or board are in a separate recipe in the same
//! directory, such as `network/wifi.toml`.

use super::Arch;
use serde::Deserialize;
use toml::Spanned;

/// Selects the boards that a recipe applies to. All lists that are set must match. Without any, the recipe
/// always applies.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecipeCondition {
    /// The board's architecture must be in this list.
    #[serde(default)]
    pub arch: Vec<Arch>,
    /// The board must be in this list. Its name is that of its config file, such as `rpi-3`.
    #[serde(default)]
    pub boards: Vec<Spanned<String>>,
    /// The board must have all these features.
    #[serde(default)]
    pub features: Vec<Spanned<String>>,
    /// The board must have none of these features.
    #[serde(default)]
    pub without: Vec<Spanned<String>>,
}

/// A recipe: `recipes/NAME/*.toml`. Paths in the image are absolute, such as `/etc/hostname`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Recipe {
    /// What the recipe adds, in one sentence.
    #[serde(default)]
    pub description: String,
    /// The boards that the recipe applies to.
    #[serde(default)]
    pub when: RecipeCondition,
    /// Debian packages, which are installed with their dependencies but without recommended packages.
    #[serde(default)]
    pub packages: Vec<Spanned<String>>,
    /// Debian packages that are not installed, even if others depend on them.
    #[serde(default)]
    pub exclude: Vec<Spanned<String>>,
    /// Globs of files to remove from the installed packages, such as `/usr/share/doc/**`. `**` matches
    /// several directories, `*` and `?` do not match `/`. Files of `files`, `trees`, `directories` and
    /// `symlinks` are never removed.
    #[serde(default)]
    pub remove: Vec<Spanned<String>>,
    /// Globs of files that `remove` does not apply to, in any recipe.
    #[serde(default)]
    pub keep: Vec<Spanned<String>>,
    /// Directories in `files/` whose content is copied to `/`. The owner is root. Directories and executable
    /// files get the mode 0755, other files 0644.
    #[serde(default)]
    pub trees: Vec<Spanned<String>>,
    /// Single files to install.
    #[serde(default)]
    pub files: Vec<FileEntry>,
    /// Directories to create. For existing ones, this changes the owner and the mode.
    #[serde(default)]
    pub directories: Vec<DirectoryEntry>,
    /// Changes the owner and mode of files that packages install. Values that are not set stay unchanged. The
    /// file must exist.
    #[serde(default)]
    pub permissions: Vec<DirectoryEntry>,
    /// Symbolic links to create. Existing files are replaced.
    #[serde(default)]
    pub symlinks: Vec<SymlinkEntry>,
    /// Systemd units to install, enable and mask.
    #[serde(default)]
    pub units: RecipeUnits,
    /// Lines of types `g`, `u` and `m` in the format of sysusers.d(5). They are applied to passwd and group
    /// when the image is built, like `/usr/lib/sysusers.d/*.conf` of the packages.
    #[serde(default)]
    pub sysusers: Vec<Spanned<String>>,
    /// Kernel modules of the root file system.
    #[serde(default)]
    pub kernel: RecipeKernel,
    /// Kernel modules of the initramfs.
    #[serde(default)]
    pub initramfs: RecipeInitramfs,
    /// Device tree overlays to compile. They are in the slot's directory, so updates contain them.
    #[serde(default)]
    pub overlays: Vec<RecipeOverlay>,
    /// More parameters of the kernel's command line.
    #[serde(default)]
    pub cmdline: Vec<Spanned<String>>,
    /// More lines of config.txt.
    #[serde(default)]
    pub config_txt: Vec<Spanned<String>>,
    /// Files on the boot partition. `path` is relative to the partition, as in `path = "bramble.toml"`.
    /// `owner`, `group` and `mode` have no effect there.
    #[serde(default)]
    pub boot_files: Vec<FileEntry>,
    /// Directories on the data partition, which root owns. `path` is relative to the partition.
    #[serde(default)]
    pub data_directories: Vec<DirectoryEntry>,
    /// Patches of crates. `hack/image` applies them to a copy of the registry's sources before it compiles
    /// the agent.
    #[serde(default)]
    pub patches: Vec<CratePatch>,
    /// Container images to copy to `/usr/share/bramble/images`.
    #[serde(default)]
    pub images: Vec<PreloadedImage>,
    /// Defaults of the keys in `bramble.toml`. The tables of all recipes are merged into
    /// `/usr/share/bramble/defaults.toml`; later recipes win.
    #[serde(default)]
    pub settings: toml::Table,
}

/// A file to install. Exactly one of `source`, `text` and `input` has its content.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileEntry {
    /// Path in the image.
    pub path: Spanned<String>,
    /// A file in the recipe's `files/`.
    pub source: Option<Spanned<String>>,
    /// The content itself.
    pub text: Option<String>,
    /// A file from the command line of `image-builder bake`. Only `agent` (`--agent`) is possible.
    pub input: Option<Spanned<String>>,
    /// Replace `@VERSION@`, `@BOARD@`, `@ARCH@` and `@EPOCH@` (time stamp of the build in seconds) in the
    /// content.
    #[serde(default)]
    pub substitute: bool,
    /// Permissions in octal. The default is "0755" for executable `source` files, otherwise "0644".
    pub mode: Option<Spanned<String>>,
    /// A user of the image. The default is root.
    pub owner: Option<Spanned<String>>,
    /// A group of the image. The default is root.
    pub group: Option<Spanned<String>>,
}

/// A directory to create, or a path whose owner and mode to change.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DirectoryEntry {
    /// Path in the image.
    pub path: Spanned<String>,
    /// Permissions in octal. The default for `directories` is "0755".
    pub mode: Option<Spanned<String>>,
    /// A user of the image. The default is root.
    pub owner: Option<Spanned<String>>,
    /// A group of the image. The default is root.
    pub group: Option<Spanned<String>>,
}

/// A symbolic link to create.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SymlinkEntry {
    /// Path of the link in the image.
    pub path: Spanned<String>,
    /// Target of the link, such as "../run/x" or "/run/x". It is written unchanged.
    pub target: String,
}

/// The systemd units of a recipe. Units are only enabled by recipes: the image's preset disables all others.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecipeUnits {
    /// Unit files to install in `/usr/lib/systemd/system`: from the recipe's `files/`, or from the
    /// repository's `systemd/` as in `repo:bramble.service`.
    #[serde(default)]
    pub install: Vec<Spanned<String>>,
    /// Units to enable as their `[Install]` section says (WantedBy, RequiredBy, UpheldBy, Alias, Also). An
    /// instance of a template is `name@instance.service`. The unit must be in the image.
    #[serde(default)]
    pub enable: Vec<Spanned<String>>,
    /// Units to mask. They need not exist.
    #[serde(default)]
    pub mask: Vec<Spanned<String>>,
    /// The unit for `default.target`.
    pub default: Option<Spanned<String>>,
}

/// Kernel modules of the root file system.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecipeKernel {
    /// Modules to keep, with their dependencies. All others are removed. Each entry is a name (`overlay`) or
    /// a glob for paths below `kernel/` (`net/netfilter/**`). Names of built-in modules are accepted, unknown
    /// names are an error.
    #[serde(default)]
    pub modules: Vec<Spanned<String>>,
    /// C files in the recipe's `files/`. Each is compiled to one module with the headers of the board's
    /// kernel.
    #[serde(default)]
    pub sources: Vec<Spanned<String>>,
}

/// A device tree overlay. A build fails unless it can be applied to each device tree of the board.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecipeOverlay {
    /// The name for `dtoverlay=`. It replaces an overlay of an earlier recipe with the same name.
    pub name: Spanned<String>,
    /// A `.dts` file in the recipe's `files/`. dtc compiles it without the C preprocessor.
    pub source: Spanned<String>,
    /// Adds `dtoverlay=NAME` to config.txt.
    #[serde(default)]
    pub enabled: bool,
    /// The build applies the overlay to the board's device trees, and the card has no file for it. Use this for
    /// what the firmware itself has to find in a tree.
    #[serde(default)]
    pub merged: bool,
    /// The device trees that the overlay is for. The default is all of the board.
    #[serde(default)]
    pub dtbs: Vec<Spanned<String>>,
    /// For an overlay that the firmware applies on another revision of the chip: the device tree of that
    /// revision. A build fails unless the overlay produces this tree, except for the names of the board and of
    /// GPIO lines.
    pub produces: Option<Spanned<String>>,
    /// Nodes of the overlay that need no driver, as in the board's `driver_check`.
    #[serde(default)]
    pub without_driver: Vec<String>,
}

/// The recipe's part of the initramfs, which consists of `/init` (`bake --init`), kernel modules, and their
/// list in `/etc/modules`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecipeInitramfs {
    /// Names of modules, which are added with their dependencies. `/init` loads a module after its dependencies,
    /// and at the same time as other modules.
    #[serde(default)]
    pub modules: Vec<Spanned<String>>,
}

/// A patch for a crate in Cargo.lock.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CratePatch {
    /// Name of the crate.
    #[serde(rename = "crate")]
    pub crate_name: String,
    /// Version that the patch is for. Cargo.lock must have exactly this one.
    pub version: String,
    /// A `patch -p1` file in the recipe's `files/`.
    pub source: Spanned<String>,
}

/// A container image that is part of the card image.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PreloadedImage {
    /// An archive of `docker save` or in OCI format: in the recipe's `files/`, or an absolute path of the
    /// build machine.
    pub archive: Spanned<String>,
    /// File name on the card. The default is the archive's own name.
    pub name: Option<String>,
}
