//! What commands read and change on this machine.

pub(crate) mod agent_settings;
pub(crate) mod boot_partition;
pub(crate) mod files;
pub(crate) mod loaded_images;
pub(crate) mod programs;
pub(crate) mod redaction;
pub(crate) mod swap;
pub(crate) mod systemd_service;
pub(crate) mod wifi;
