//! Finds what does not work on this node although no part has failed, and reports it for the list of problems.

pub(crate) mod card_writes;
pub(crate) mod error_logs;
pub(crate) mod flows;
pub(crate) mod free_space;
pub(crate) mod mounts;
pub(crate) mod outside_names;
pub(crate) mod packet_loss;
pub(crate) mod pod_reachability;
pub(crate) mod restarts;
pub(crate) mod slow_links;
