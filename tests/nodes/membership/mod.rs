//! Nodes that join, leave, fail, or run different versions.

mod cluster_upgrade;
mod failover;
mod joining;
mod lifecycle;
mod long_shutdown;
mod object_writer;
mod outage;
mod prerequisites;
mod replacement;
mod versions;
