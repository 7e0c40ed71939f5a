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
//! [`ADDONS`] are the add-ons, whose manifests are part of this program.

mod addons;
mod builtin;
mod directory;
mod file;
mod inventory;
mod kind_resolver;
mod object;
mod parser;
mod pending_deletions;
mod source;
mod static_chart;
mod substitute_definitions;

pub use addons::commands::{AddonCommandError, find_addon_losses, list_addons, run_addon_command};
pub use addons::{ADDONS, Addon, AddonError, AddonSettings, update_enabled_addons};
pub use builtin::apply_builtin_definitions;
pub use directory::{ManifestDirectory, ManifestDirectoryKind, warn_about_unused_directory};
pub use file::{FileContent, ManifestFile, ManifestProblem};
pub use kind_resolver::{KindResolver, ObjectError, ServedKind};
pub use object::{ManifestObject, ObjectId};
pub use parser::{InvalidDocument, parse_documents};
pub use pending_deletions::PendingDeletions;
pub use source::ManifestSource;
pub use static_chart::static_chart_manifest;
