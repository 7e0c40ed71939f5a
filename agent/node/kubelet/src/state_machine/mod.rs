//! Decides what a pod and its containers do next, without I/O.

pub(crate) mod container_state;
pub(crate) mod pod_settings;
pub(crate) mod pod_state_machine;
pub(crate) mod retryable_operation;
pub(crate) mod types;
