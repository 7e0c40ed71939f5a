//! `kube-config upgrade --cluster`. The command stores a [`ManualUpgrade`] in its Node, and then only watches.
//!
//! The agent of that node runs the [`crate::window::UpdateDirector`]. The leader is not used for this: it may be an older
//! agent that knows no such requests, and it lacks the files that the user has named.

mod bundle_server;
pub(crate) mod directing;
mod outcome;
pub(crate) mod record;
mod request;
mod status;
#[cfg(test)]
mod tests;
mod watching;

pub use directing::direct_manual_upgrades;
pub use outcome::ClusterUpgradeOutcome;
pub use record::{ManualUpgrade, ManualUpgradeResult};
pub(crate) use request::ensure_no_other_upgrade;
pub use request::{ManualUpgradeOptions, ManualUpgradePlan};
pub use status::{ClusterUpgradeStatus, LastClusterUpgrade};
pub use watching::{UpgradeEvent, UpgradeWatcher};
