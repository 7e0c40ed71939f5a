//! Returns the objects of one namespace to a backup of the cluster's state, or only its claims and Secrets. The crate
//! `auto-backup` selects the backup and restores the volumes.
//!
//! ```text
//! saved ClusterObjects ──▶ SavedNamespace ──┐
//!                                           ├──▶ NamespacePlan ──▶ NamespaceWriter ──▶ API
//! present ClusterObjects ───────────────────┘
//! ```
//!
//! Only the writer does I/O. A plan is the difference between two states, so a new plan continues an interrupted
//! restore.

mod error;
mod manifest;
mod marker;
mod object;
mod plan;
mod requests;
mod saved;
mod state;
mod writer;

pub use error::NamespaceRestoreError;
pub use marker::RestoreMarker;
pub use object::{MARKER_NAME, RESTORED_ANNOTATION};
pub use plan::NamespacePlan;
pub use plan::claims::{PlannedHostVolume, PlannedVolume, RestorableVolumes};
pub use saved::SavedNamespace;
pub use state::ClusterObjects;
pub use writer::NamespaceWriter;
