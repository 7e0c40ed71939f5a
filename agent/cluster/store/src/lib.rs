//! A replicated key-value store with revisions, similar to etcd. It holds the state of a cluster.
//!
//! A write takes this path: [`Kv::commit`] sends a transaction to the Raft thread (`raft_thread`), which
//! proposes it to Raft (`raft_core`). Raft then has it written to disk (`disk_writer`, `disk_storage`) and
//! sent to the other members ([`RaftTransport`]). When a majority has it on disk, each member applies it to
//! its state in memory (`keyspace`): it checks the preconditions, increases the revision and sends events to
//! watchers. Then `commit` returns the revision. If this node is the only voter, the Raft thread does all of this
//! itself.
//!
//! After a power failure, all acknowledged writes still exist, an interrupted write exists completely or not
//! at all, and Raft remembers its votes. Nothing is written to disk while nothing changes.
//!
//! `raft_core` and `keyspace` use no threads, clocks, disks or sockets, so that tests can simulate whole
//! clusters. `raft_thread`, `disk_writer` and `disk_storage` connect them to the system.

mod disk_reserve;
mod disk_storage;
mod disk_writer;
mod in_memory_kv;
mod in_memory_log;
mod keyspace;
mod kv;
mod lease_clock;
mod log_format;
mod log_position;
mod membership_change;
mod message_validation;
mod metrics;
mod open_error;
mod raft_core;
mod raft_thread;
mod raft_transport;
mod replica_files;
mod replica_recovery;
mod sector_file;
mod snapshot_file;
mod space;
mod state_export;
mod status;
mod store;
mod thread_messages;
mod thread_priority;
mod wire;

#[doc(hidden)]
pub use disk_storage::{DiskFaultInjector, DiskOperation};
pub use in_memory_kv::InMemoryKv;
pub use kv::*;
pub use membership_change::{BootstrapError, MembershipChangeError, RaftMembershipChange};
pub use open_error::{FileDamage, StoreOpenError};
pub use raft_transport::{MAX_MESSAGE_BYTES, RaftTransport, ReceiveError, is_snapshot_message};
pub use replica_recovery::{DataLoss, recover_only_voter, set_replica_aside};
pub use space::{DiskSpace, StoreSpace, record_size};
pub use state_export::{create_empty_store_directory, create_store_directory};
pub use status::{MemberProgress, RaftRole, StoreStatus};
pub use store::{Store, StoreConfig, WeakStore};
pub use thread_priority::prioritize_current_thread;
pub use wire::{DecodeError, KeyspaceSnapshot, LOG_FORMAT_VERSION};
