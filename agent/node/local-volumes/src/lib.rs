//! The persistent volumes that are directories on this node: their creation, size limits, copies and moves.
//!
//! The kubelet asks [`LocalVolumes`] for the directory of a volume. [`VolumeCopyService`] watches the PersistentVolumes,
//! sends and receives copies, and does this node's part of the moves and recoveries that the leader directs.
//!
//! Each step can be repeated after a power cut. Data is deleted only when its claim was deleted, or when another node has
//! confirmed the same data. A directory with older data is put aside.

mod directories;
mod error;
mod guards;
mod handover;
mod pause;
mod quota;
mod service;
mod usage;
mod volumes;

pub use directories::{VolumeDirectories, VolumeHistory, replace_file};
pub use error::LocalVolumeError;
pub use quota::has_project_quotas;
pub use service::{PeerConnection, PeerStream, VolumeCopyService, VolumePeers};
pub use usage::{DirectoryUsage, UsageAmounts};
pub use volumes::LocalVolumes;
