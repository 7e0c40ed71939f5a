//! The persistent volumes that are directories on this node: their creation, size limits, copies and moves.
//!
//! The kubelet asks [`LocalVolumes`] for the directory of a volume. [`VolumeCopyService`] watches the PersistentVolumes,
//! sends and receives copies, and does this node's part of the moves and recoveries that the leader directs.
//!
//! The crate `volume-rules` decides which data may be used, replaced or deleted. Each step can be repeated after a power
//! cut. Data is erased only after its claim was deleted, or when another node has been found to have the same files.

mod deleted;
mod directories;
mod error;
mod guards;
mod host_data;
mod inventory;
mod pause;
mod quota;
mod records;
mod retention_file;
mod scratch;
mod service;
mod storage;
mod usage;
mod volumes;

pub use directories::{VolumeDirectories, replace_file};
pub use error::LocalVolumeError;
pub use host_data::{
    AWAITED_DATA_PREFIX, INSTALLATION_MARKER, UNFINISHED_RESTORE_DIR, awaited_data_annotation,
    format_start_empty_command, has_host_data, is_application_path,
};
pub use inventory::{describe_copy, measure_used_bytes};
pub use quota::has_project_quotas;
pub use service::restores::{
    DAMAGED_FILES_DIR, DOWNLOADED_FILES_DIR, MISSING_FILES_LIST, StoppedVolume, VolumeRestore,
};
pub use service::{BackedUpVolume, COPY_THREAD, PeerConnection, PeerStream, VolumeCopyService, VolumePeers};
pub use storage::database_paths::{SplitDatabaseError, list_related_files, select_restored_path};
pub use storage::restored_files::{ConfinedDirectory, walk_private_tree};
pub use storage::sqlite_files::SQLITE_JOURNAL_SUFFIXES;
pub use usage::{DirectoryUsage, UsageAmounts};
pub use volume_rules::VolumePriorUse;
pub use volumes::{LocalVolumes, NodeIdentity};
