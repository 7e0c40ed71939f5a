//! Backups of the cluster's state, and recovery from damaged replicas and lost keys.

pub mod backup_verification;
pub mod cluster_restore;
pub mod damaged_replica;
pub mod ended_cluster;
pub mod incarnation;
pub mod local_state;
pub mod lost_storage_keys;
pub mod offline_replica;
pub mod revoked_kubeconfigs;
pub mod state_backup;
pub mod state_copies;
