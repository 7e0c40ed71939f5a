//! The subcommands that set up or examine this machine.

pub(crate) mod check;
pub(crate) mod data_disk;
pub(crate) mod first_boot;
pub(crate) mod hardware;
pub(crate) mod support_bundle;
