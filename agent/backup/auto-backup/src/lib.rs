//! Nightly backups of the cluster's state and its local volumes, with the program restic.
//!
//! `rules` decides without I/O what is saved and when. `repository` runs restic on this node. In `service`, the leader
//! gives the nodes one task at a time. The settings are in a Secret, and the results in the store.
//!
//! restic writes a snapshot after its data, so a power cut leaves only unused data and a lock. The next backup removes
//! the lock, and the weekly maintenance removes the data.

mod error;
mod node_data;
mod repository;
mod restore;
mod rules;
mod service;
#[cfg(test)]
mod simulation;

pub use error::AutoBackupError;
pub use node_data::sources::NodeDataSources;
pub use repository::directory::measure_free_space;
pub use repository::process::EvictionLimit;
pub use repository::session::ResticHost;
pub use restore::cluster::ClusterBackup;
pub use restore::namespace::NamespaceRestore;
pub use restore::objects::{StateDecoder, format_backup_objects};
pub use rules::recovery_key::{
    DIRECTORY_ON_DISK, DISK_VARIABLE, REPOSITORY_VARIABLE, RecoveryKey, RecoveryKeyError, S3_VARIABLES,
    SSH_KEY_VARIABLE,
};
pub use rules::snapshots::format_local_time;
pub use service::{
    BackupControlPlane, BackupService, SETTINGS_STORE_KEY, StoreLister, read_test_restore_time,
};
