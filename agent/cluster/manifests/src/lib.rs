//! Applies manifests to the cluster, and deletes the objects that were removed from them.
//!
//! A [`ManifestSource`] is a set of files that belong together: the manifests directory of a node, or an add-on. The
//! caller reads the files. [`ManifestSource::synchronize`] compares them with the inventory, a ConfigMap with the
//! checksum and the objects of each file:
//!
//! ```text
//!  files ──▶ objects ──▶ server-side apply ──▶ deletion of removed objects
//!               ▲               ▲                         │
//!          inventory ───────────┴─────────────────────────┴──▶ new inventory
//! ```
//!
//! Files that have not changed cause no requests, whichever node leads and however often the agent restarts. The
//! inventory contains an object before it is applied. After a power failure, all objects that may exist are therefore
//! known, and the interrupted files are applied again.
//!
//! A file in a directory can be incomplete while it is saved. [`ManifestSource::synchronize_scan`] therefore deletes an
//! object only after a later scan has confirmed its removal.
//!
//! [`MasterDuties`] decides which node applies the cluster's manifests directory. That node stores a copy of the files in the
//! cluster before it applies them, so its successor continues with the same files and the same inventory.
//!
//! [`ADDONS`] are the add-ons, whose manifests are part of this program.

mod addons;
mod builtin;
mod directory;
mod file;
mod foreign_files;
mod inventory;
mod kind_resolver;
mod master;
mod master_record;
mod object;
mod parser;
mod pending_deletions;
mod source;
mod static_chart;
mod substitute_definitions;

pub use addons::commands::{AddonCommandError, find_addon_losses, list_addons, run_addon_command};
pub use addons::{ADDONS, Addon, AddonError, AddonSettings, update_enabled_addons};
pub use builtin::apply_builtin_definitions;
pub use directory::delete_unchanged_copies;
pub use file::{FileContent, ManifestFile, ManifestProblem};
pub use foreign_files::{CHART_FILE, normalize_path, read_kustomization, resembles_manifest};
pub use kind_resolver::{KindResolver, ObjectError, ServedKind};
pub use master::MasterDuties;
pub use master_record::{MasterCandidate, parse_master_name, vacate_master};
pub use object::{ManifestObject, ObjectId};
pub use parser::{InvalidDocument, parse_documents};
pub use pending_deletions::PendingDeletions;
pub use source::ManifestSource;
pub use static_chart::static_chart_manifest;
