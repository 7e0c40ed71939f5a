//! A node that is in a cluster: start and stop of its parts, health and drain.

pub(crate) mod catch_up;
pub(crate) mod cluster_images;
pub(crate) mod deleted_node;
pub(crate) mod drain;
pub(crate) mod health_check;
pub(crate) mod power_switch;
pub(crate) mod running_node;
pub mod volume_copies;
