//! Containers and pod sandboxes, as the agent manages them.

pub(crate) mod attach_protocol;
pub(crate) mod bundle;
pub(crate) mod image_volumes;
pub(crate) mod log;
pub(crate) mod process_start_error;
pub(crate) mod process_streams;
pub(crate) mod sandbox;
pub(crate) mod spec;
pub(crate) mod supervisor;
pub(crate) mod user_namespace;
