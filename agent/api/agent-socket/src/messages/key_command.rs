//! The commands of an administrator for the cluster's keys.

use serde::{Deserialize, Serialize};

/// The body of `POST /key-command`. The leader executes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum KeyCommand {
    /// Encrypt Secrets with a new key.
    RotateKeys,
    /// Replace the cluster's CA.
    RotateCa {
        /// Finish a rotation without waiting for nodes that are off, or for clients outside the cluster.
        finish: bool,
    },
    /// Remove a stolen node.
    RevokeNode {
        name: String,
        /// Replace the keys that the node had although it is no longer a member.
        #[serde(default)]
        force: bool,
    },
}
