//! Keeps a copy of a directory on another machine, while programs write to the directory. All functions block.
//!
//! A copy shows the directory at one instant, although ext4 has no snapshots. The `sender` sends changes until few are
//! left, and reads those into memory while the writers are paused. Files are identified by their inode number, and
//! compared in blocks of 8 KiB.
//!
//! The `receiver` writes next to the previous copy, and replaces it with a journal (`store`). So after a power cut it
//! has the previous copy or the new one. It uses no names of the sender until `restore` turns the copy into a directory.
//!
//! Everything in a copy has a `checksum`. Damage that a verification, a transfer or a restore finds is recorded, and
//! the next transfer repairs it. After a move, a `comparison` checks the new directory against the old directory.
//! An `export` writes a copy as a tar archive, and a `snapshot` shows one instant of a directory to a backup.
//!
//! While the writers of a move are stopped, the work depends only on the changes: the kernel reports them to the sender,
//! and the receiver applies them to a [`PrebuiltDirectory`].

mod block;
mod checksum;
mod comparison;
mod error;
mod export;
mod inode_map;
mod protocol;
mod receiver;
mod restore;
mod sender;
mod snapshot;
mod store;
#[cfg(test)]
mod tests;
mod tree;

pub use comparison::{answer_comparison, send_comparison};
pub use error::CopyError;
pub use export::export_copy;
pub use protocol::{CopyChannel, CopyOrigin, PeerRequest};
pub use receiver::{PrebuiltDirectory, receive_copy, receive_last_changes};
pub use restore::{RestoreCheck, restore_copy};
pub use sender::{
    CopyStatistics, StartedCopy, VolumeWriters, WatchedCopy, send_copies, send_last_changes,
    send_watched_copy, version_of,
};
pub use snapshot::{DirectorySnapshot, convert_to_copy};
pub use store::{CopyHealth, CopyInfo, CopyLock, CopyStore, CopyVerifier, now_seconds};
pub use tree::{SourceTree, TreeEntry};
