//! The content of the root file system.

pub mod accounts;
pub mod builder;
pub mod built_modules;
pub mod file_tree;
pub mod kernel_modules;
pub mod module_selection;
pub mod packages;
pub mod preloaded_images;
pub mod systemd_units;
