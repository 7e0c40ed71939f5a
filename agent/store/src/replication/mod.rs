//! Runs Raft: its thread, its messages, and the leader's lease.

pub(crate) mod in_memory_log;
pub(crate) mod lease_clock;
pub(crate) mod log_position;
pub(crate) mod membership_change;
pub(crate) mod message_validation;
pub(crate) mod raft_thread;
pub(crate) mod thread_messages;
pub(crate) mod thread_priority;
pub(crate) mod transport;
