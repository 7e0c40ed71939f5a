//! A replicated key-value store with revisions, similar to etcd. It holds the state of a cluster.
//!
//! A write takes this path: [`Kv::commit`] sends a transaction to the Raft thread (`raft_thread`), which
//! proposes it to Raft (`raft_core`). Raft then has it written to disk (`disk::writer`, `disk::storage`) and
//! sent to the other members ([`RaftTransport`]). When a majority has it on disk, each member applies it to
//! its state in memory (`keyspace`): it checks the preconditions, increases the revision and sends events to
//! watchers. Then `commit` returns the revision. If this node is the only voter, the Raft thread does all of this
//! itself.
//!
//! After a power failure, all acknowledged writes still exist, an interrupted write exists completely or not
//! at all, and Raft remembers its votes. Nothing is written to disk while nothing changes.
//!
//! `raft_core` and `keyspace` use no threads, clocks, disks or sockets, so that tests can simulate whole
//! clusters. `raft_thread`, `disk::writer` and `disk::storage` connect them to the system.

mod disk;
mod in_memory_kv;
mod keyspace;
mod kv;
mod metrics;
mod prioritized_runtime;
mod raft_core;
mod replication;
mod state_export;
mod status;
mod store;
mod waits;
mod wire;

pub use disk::open_error::{FileDamage, StoreOpenError};
pub use disk::replica_recovery::{
    DataLoss, ReplicaContent, read_replica, recover_only_voter, set_replica_aside,
};
pub use disk::space::{DiskSpace, StoreSpace, record_size};
#[doc(hidden)]
pub use disk::storage::{DiskFaultInjector, DiskOperation};
pub use in_memory_kv::InMemoryKv;
pub use kv::*;
pub use prioritized_runtime::start_prioritized_runtime;
pub use replication::membership_change::{BootstrapError, MembershipChangeError, RaftMembershipChange};
pub use replication::transport::{MAX_MESSAGE_BYTES, RaftTransport, ReceiveError, is_snapshot_message};
pub use state_export::{create_empty_store_directory, create_store_directory};
pub use status::{DiskWriteFailure, MemberProgress, RaftRole, StoreStatus};
pub use store::{LOG_THREADS, Store, StoreConfig, WeakStore};
pub use waits::{WATCH_RESTART_DELAY, run_while_leading, wait_for_change, wait_for_end_of_leadership};
pub use wire::{DecodeError, KeyspaceSnapshot, LOG_FORMAT_VERSION};
