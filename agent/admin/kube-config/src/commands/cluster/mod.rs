//! The subcommands for a running cluster and its nodes.

pub(crate) mod access;
pub(crate) mod addons;
pub(crate) mod addresses;
pub(crate) mod certificates;
pub(crate) mod disable_node;
pub(crate) mod healthy;
pub(crate) mod image;
pub(crate) mod info;
pub(crate) mod notify;
pub(crate) mod power;
pub(crate) mod services;
pub(crate) mod upgrade;
pub(crate) mod volume;
