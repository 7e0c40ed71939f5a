//! Builds the OCI runtime specification of a container.

pub(crate) mod exec_user;
pub(crate) mod host_devices;
pub(crate) mod path_in_root;
pub(crate) mod runtime_spec;
pub(crate) mod seccomp;
