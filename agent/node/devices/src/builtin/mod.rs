//! The devices that are resources of the node without a plugin.

pub(crate) mod discovery;
pub(crate) mod settings;
pub(crate) mod uevents;
