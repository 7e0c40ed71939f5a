//! Decides how much of a disk the agent may fill, and what is deleted when the room runs out.
//!
//! Pulls, pushes, copies and restores call [`make_room`] before they write, and the kubelet calls [`reclaim_space`]
//! before it evicts a pod. Unused images are removed first, and then the oldest deleted volumes. The crate stores
//! nothing: it reads the file systems, and asks the [`ReclaimableStorage`] that the kubelet registers.

mod forecast;
mod policy;
mod requests;

pub use forecast::{LOW_FREE_BYTES, SpaceForecast, SpaceLevel, SpaceShortage};
pub use policy::{IMAGE_GC_HIGH_PERCENT, IMAGE_GC_LOW_PERCENT, ReclaimableStorage, reclaim_space};
pub use requests::{
    DiskSpaceError, SpaceNeed, StorageRegistration, make_room, make_room_blocking, measure_obtainable_bytes,
    measure_spare_bytes, register_storage,
};
