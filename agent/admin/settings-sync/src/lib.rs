//! Puts the object ClusterSettings into effect.
//!
//! The leader runs [`SettingsController`]. It merges the object with the working copies and the nodes' files, and stores the
//! result in a Secret. On each node, [`NodeSettings`] follows that Secret and saves it on the card. `rules` has the decisions
//! of both, without I/O.
//!
//! The leader writes the object first, then the Secret, and then the working copies. After a power loss between two of these
//! steps, the next leader reaches the same result.

mod controller;
mod node;
mod record;
mod rules;

pub use controller::{SettingsController, SettingsHost, wait_for_first_status};
pub use node::{NodeSettings, ResolvedSettings};
pub use record::RegistryLogin;
pub use rules::node_values::{NodeAnswer, NodeSettingsReport, default_values, read_file_values};
