//! The messages with which a program waits until a node has applied everything that was written to the API.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The body of `POST /catch-up`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CatchUpRequest {
    /// After this time, the agent answers although parts are behind.
    pub timeout_seconds: u32,
}

/// The result of `POST /catch-up`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatchUpReport {
    /// The cluster's revision when the agent got the request.
    pub revision: u64,
    /// By the names `peers`, `proxy`, `policies`, `dns` and `ingress`.
    pub parts: BTreeMap<String, PartProgress>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PartProgress {
    /// All changes up to this revision are in effect for the next packet.
    Applied(u64),
    /// What the part lacks.
    Behind(String),
}

impl CatchUpReport {
    /// Names the parts that are behind, with what they lack. `None` if the node has caught up.
    pub fn describe_parts_behind(&self) -> Option<String> {
        let describe = |(name, progress): (&String, &PartProgress)| match progress {
            PartProgress::Applied(_) => None,
            PartProgress::Behind(reason) => Some(format!("{name}: {reason}")),
        };
        let parts: Vec<String> = self.parts.iter().filter_map(describe).collect();
        (!parts.is_empty()).then(|| parts.join("; "))
    }
}
