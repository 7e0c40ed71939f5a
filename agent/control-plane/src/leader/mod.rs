//! What runs only on the Raft leader, and how leadership begins and ends.

pub mod added_ipv6_ranges;
pub mod addon_updates;
pub mod leadership_watch;
pub mod renumbering;
pub mod runtime_watchdog;
pub mod tasks;
pub mod transfer;
