//! Names the system that this machine runs from its card.

use serde::Serialize;

use crate::host;

/// The version and the board of a card image. The version can differ from the agent's, for example by a layer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct CardSystem {
    pub version: String,
    pub board: String,
}

impl CardSystem {
    /// Returns `None` if this machine does not run from a Bramble card. Needs no root.
    #[must_use]
    pub fn read() -> Option<Self> {
        let system = host::running_system(host::running_slot().ok()?, false).ok()?;
        Some(Self { version: system.version, board: system.board })
    }
}
