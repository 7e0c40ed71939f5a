//! Starts one container: image, environment, resources, probes and hooks.

pub(crate) mod env;
pub(crate) mod env_file;
pub(crate) mod image_pull;
pub(crate) mod probes_and_hooks;
pub mod pull_records;
pub(crate) mod pull_secrets;
pub(crate) mod resource_limits;
pub(crate) mod resources;
pub(crate) mod spec;
pub(crate) mod start;
