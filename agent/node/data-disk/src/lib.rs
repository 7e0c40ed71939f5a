//! Moves the agent's data directory to a disk of its own and back, and mounts that disk.
//!
//! The disk has one ext4 file system, which is mounted on the data directory. Below the mount is a placeholder
//! with the disk's UUID. A move prepares the directory's successor next to it and exchanges the two in one
//! `renameat2`, so after a power cut the directory itself tells where the data is.
//!
//! All functions block.

mod block_device;
mod containers;
mod directory;
mod error;
mod file_system;
mod inventory;
mod locks;
mod mount;
mod mover;
mod plan;
mod program;
mod tree;

pub use block_device::BlockDevice;
pub use directory::{DataDirectory, DataLocation, DiskState};
pub use error::DataDiskError;
pub use file_system::{UnsuitableFileSystem, check_file_system_type, probe_file_system};
pub use inventory::{ConnectedDisk, DeviceContent, FileSystemIdentity, ProbedDevice, find_file_system};
pub use locks::DataLocks;
pub use mount::{lock_and_mount_data_disk, mount_data_disk};
pub use mover::{DataMove, MoveEnvironment};
pub use plan::{DiskContent, DiskRefusal, ErasePermission, MoveKind, MoveStep};
