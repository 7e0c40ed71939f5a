//! The data outside of the state and of provisioned volumes: the files and images of nodes, and their directories that
//! pods use.

pub(crate) mod files;
pub(crate) mod host_paths;
pub(crate) mod inventory;
pub(crate) mod restored_state;
pub(crate) mod settings;
pub(crate) mod sources;
#[cfg(test)]
mod tests;
