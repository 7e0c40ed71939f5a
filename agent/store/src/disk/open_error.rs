//! Why a store cannot be opened, and what can be damaged in its directory.

use std::io;
use std::path::PathBuf;

use crate::wire::DecodeError;

/// Why the store's directory cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum StoreOpenError {
    #[error("cannot access {path}")]
    Io {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{0} is in use by another process")]
    Locked(PathBuf),
    /// The state on disk is damaged. The node must not continue with it as the same Raft member, because it
    /// may have forgotten its votes and the entries that it acknowledged.
    #[error("{path} is damaged at byte {offset}: {reason}")]
    Damaged { path: PathBuf, offset: u64, reason: FileDamage },
    /// A newer agent wrote this file. It was not changed.
    #[error(
        "{0} was written by a newer agent: upgrade this node (kube-config upgrade), or return to the version it ran before"
    )]
    NewerFormat(PathBuf),
    #[error("{0}")]
    InvalidConfig(String),
}

/// What is wrong with a file in the store's directory.
#[derive(Debug, thiserror::Error)]
pub enum FileDamage {
    #[error("the file is missing")]
    Missing,
    #[error("the disk cannot read it")]
    Unreadable,
    #[error("invalid header")]
    InvalidHeader,
    /// The file ends before or after the payload that its header describes.
    #[error("wrong length")]
    WrongLength,
    #[error("wrong checksum")]
    WrongChecksum,
    #[error("not a snapshot")]
    NotASnapshot,
    #[error("invalid frame before a valid one at byte {0}")]
    InvalidFrame(usize),
    #[error(transparent)]
    UndecodableFrame(#[from] prost::DecodeError),
    #[error(transparent)]
    Undecodable(#[from] DecodeError),
    #[error("entry {0} is missing")]
    MissingEntry(u64),
    #[error("the log starts after entry {log_base}, but the snapshot ends at entry {snapshot_end}")]
    MissingSnapshot { log_base: u64, snapshot_end: u64 },
}
