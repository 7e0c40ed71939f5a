//! The kubelet's side of the Container Storage Interface: registers drivers, and has them mount the volumes of pods.
//!
//! Drivers run in pods and announce themselves with a socket in `plugins_registry` (`drivers`). The kubelet asks for the
//! volumes of each pod (`operations`). All paths are upstream's, because the manifests of drivers contain them.
//!
//! A record is synced to disk before each call that can mount something, and removed after the driver has unmounted it
//! (`mounts`). So after a power cut or a restart of the agent, every mount is found again. Only drivers unmount, unless the
//! node is forced to leave its cluster. This crate removes only empty directories.
//!
//! Calls for one volume run in turn, and those for different volumes at the same time. No call holds a lock that another
//! volume needs.

mod drivers;
mod error;
mod manager;
mod messages;
mod mounts;
mod operations;
mod sources;
mod volume_spec;

pub use error::CsiError;
pub use manager::CsiManager;
pub use mounts::record::{force_unmount_all, remove_empty_directories};
pub use mounts::table::{UsageCounts, VolumeUsage};
pub use operations::mount::PublishedVolume;
pub use sources::{SourceError, VolumeSources};
pub use volume_spec::{PodVolume, claim_of_volume};
