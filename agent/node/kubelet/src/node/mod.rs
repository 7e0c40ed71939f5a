//! What the node offers to pods, which pods it admits, and its Node object.

pub(crate) mod admission;
pub(crate) mod allocatable;
pub(crate) mod kernel_events;
pub(crate) mod local_node;
pub(crate) mod machine_info;
pub(crate) mod overcommit;
pub(crate) mod plugins;
pub(crate) mod pod_cgroups;
pub(crate) mod preemption;
pub(crate) mod pressure;
pub(crate) mod resize;
pub(crate) mod shutdown;
pub(crate) mod stats;
pub(crate) mod status;
