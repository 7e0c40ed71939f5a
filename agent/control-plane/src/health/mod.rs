//! What keeps a node or its store from working, and which nodes are alive.

pub mod api_overload;
pub mod file_monitor;
pub mod membership_loss;
pub mod node_health;
pub mod readiness;
pub mod store_faults;
pub mod store_space;
