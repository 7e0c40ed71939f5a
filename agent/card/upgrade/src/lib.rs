//! Upgrades with automatic rollback: of this node's card ([`NodeCard`]), or of all nodes of a cluster, one
//! after the other ([`window::UpdateDirector`]).
//!
//! A card has two slots, each with a complete system. A bundle ([`update_bundle`]) is streamed from a file or a
//! server into the slot that is not running. Then the boot state (see the crate [`boot_slots`])
//! selects that slot for the next boot. Once the agent of the new system is healthy, a systemd unit runs
//! `kube-config upgrade --commit`. If that does not happen, the initramfs returns to the old system. A power
//! cut at any moment leaves a card that boots.
//!
//! `kube-config upgrade` runs these operations. To upgrade a cluster, the director requests them from the agents with
//! an annotation of each Node. The agents report their status in a second annotation
//! ([`decide_upgrade_action`]). Warnings that do not end an upgrade go to the standard error output of the
//! command.
//!
//! [`NodeCard::find_update`] looks for the newest release in an update index. [`window`] installs releases in a weekly
//! window, and [`manual`] when the owner asks for it.
//!
//! [`drain`] moves the pods of a node to others, before its upgrade or before it leaves its cluster. [`power`] reboots
//! nodes and switches the cluster off.

mod annotations;
mod card;
mod card_system;
mod cluster_upgrade;
pub mod drain;
mod host;
mod install;
pub mod manual;
mod node_card;
mod node_tasks;
pub mod power;
mod releases;
mod rollback_report;
mod source;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
pub mod window;

pub use annotations::{BootStatus, is_node_upgrading};
pub use card::CardError;
pub use card_system::CardSystem;
pub use cluster_upgrade::{
    BundleSelectionError, ClusterUpdateSource, ClusterUpgradeError, UpgradeStopReason, bundle_id,
    card_version, list_nodes, record_fall_back,
};
pub use host::{RebootError, reboot_machine};
pub use install::{UpdateMismatch, UpgradeError};
pub use node_card::{
    NodeCard, UPDATE_KEYS_DIRECTORY, UpdateOptions, read_boot_status, runs_from_card, wait_until_trial_ends,
};
pub use node_tasks::update_check::run_update_checks;
pub use node_tasks::upgrader::NodeUpgrader;
pub use releases::{AvailableUpdate, ReleaseLookupError, select_update_index};
pub use rollback_report::RollbackReport;
pub use source::BundleSourceError;
