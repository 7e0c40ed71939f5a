//! `layer.toml`: the name of a layer, and the archives and kernels that it adds.

use super::{DeviceTree, DriverCheck, PackageSource};
use serde::Deserialize;
use toml::Spanned;

/// The content of `layer.toml`.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LayerConfig {
    pub name: String,
    /// What the layer is for.
    #[serde(default)]
    pub description: String,
    /// If set, the layer refuses all other boards, whose images would silently lack what the layer is for.
    pub boards: Option<Spanned<Vec<Spanned<String>>>>,
    /// Archives in addition to those of the board's suite. Each needs `packages`.
    #[serde(default)]
    pub sources: Vec<PackageSource>,
    /// Kernels that replace those of board configs.
    #[serde(default)]
    pub kernels: Vec<LayerKernel>,
}

/// A kernel that replaces that of a board config.
///
/// The overlays and module sources of earlier layers are written for the board's own kernel, so they are left
/// out. The image has the overlays of the kernel's package instead. If the kernel lacks a module that an
/// earlier layer names, the build prints a warning.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LayerKernel {
    /// Names of the boards that get this kernel.
    pub boards: Vec<Spanned<String>>,
    /// Replaces `kernel` of the board config.
    pub package: Spanned<String>,
    /// Replaces `dtbs` of the board config.
    pub dtbs: Vec<DeviceTree>,
    /// Replaces `consoles` of the board config, for a kernel that numbers the serial ports differently.
    pub consoles: Option<Vec<String>>,
    /// Replaces `driver_check` of the board config. Without it, drivers are not checked.
    pub driver_check: Option<DriverCheck>,
}
