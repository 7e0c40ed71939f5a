//! Debian's archives: signed releases, packages, versions and dependencies.

pub mod archive_client;
pub mod cache;
pub mod control;
pub mod deb_archive;
pub mod dependencies;
pub mod keyring;
pub mod lock;
pub mod lock_builder;
pub mod release;
#[cfg(test)]
pub(crate) mod test_packages;
pub mod version;
