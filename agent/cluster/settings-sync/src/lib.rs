//! Puts the object ClusterSettings into effect.
//!
//! Values flow one way. The leader runs [`SettingsController`], which checks the object and publishes its values. On each node,
//! [`NodeSettings`] follows the published record, saves it on the card, and combines it with the node's file. `rules` has the
//! decisions of both, without I/O.

mod controller;
mod node;
mod record;
mod rules;
mod sections;

pub use controller::{SettingsController, SettingsHost, wait_for_first_status};
pub use node::{ClusterIncarnation, NodeSettings, ResolvedSettings};
pub use record::RegistryLogin;
pub use rules::node_values::{
    NodeAnswers, NodeSettingsReport, default_values, describe_file_keys, read_file_values,
};
