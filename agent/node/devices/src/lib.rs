//! Devices as resources of the node: those of device plugins (`plugins`), and those that the agent finds itself
//! (`builtin`).
//!
//! Both report their devices to one table (`table`), from which the kubelet gets the node's capacity. Before each start
//! of a container, the table assigns devices to it. Assignments are synced to the pod's directory, so after a power cut
//! or a restart of the agent, a container gets the same devices and no other pod gets them. `pod_resources` tells
//! monitoring programs about them.

mod allocation;
mod builtin;
mod error;
mod manager;
mod messages;
mod plugins;
mod pod_resources;
mod service;
mod table;

pub use allocation::DeviceAllocation;
pub use builtin::settings::{BuiltinDeviceKind, DeviceSettings, DeviceSettingsError, NamedDevice};
pub use error::DeviceError;
pub use manager::DeviceManager;
pub use pod_resources::PodLister;
pub use service::remove_socket_directories;
pub use table::{DeviceCapacity, DeviceCounts, SuppliedPods};
