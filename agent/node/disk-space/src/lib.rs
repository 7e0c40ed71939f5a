//! Decides how much of a disk the agent may fill, and what is deleted when the room runs out.
//!
//! Pulls, pushes, copies and restores call [`make_room`] before they write, and the kubelet calls [`reclaim_space`]
//! before it evicts a pod. Unused images are removed first, then default copies, and then deleted volumes. The crate
//! stores nothing: it reads the file systems, and asks the [`ReclaimableStorage`] that the kubelet registers.

mod forecast;
mod free_space;
mod policy;
mod registration;
mod requests;
mod usage;

pub use forecast::{LOW_FREE_BYTES, SpaceForecast, SpaceLevel, SpaceShortage};
pub use free_space::{FreeSpace, GrowthSample, device_of};
pub use policy::{
    ErasableData, IMAGE_GC_HIGH_PERCENT, IMAGE_GC_LOW_PERCENT, ReclaimableStorage, reclaim_space,
    select_needed_data,
};
pub use registration::{StorageRegistration, register_storage};
pub use requests::{DiskSpaceError, SpaceNeed, make_room, make_room_blocking, measure_obtainable_bytes};
pub use usage::{one_file, usage_beyond};
