//! Gathers what the rules of the crate `problems` need: the objects of the API, and the reports of the nodes.
//!
//! The crate is an ordinary Kubernetes client with the permissions of its node. It watches only while a caller needs the
//! data, and for 75 s after. So only the leader, whose ledger keeps asking, has watches in an idle cluster.

mod audience;
mod cluster_watcher;
mod finder;
pub mod reports;
mod usage;

pub use audience::{Audience, ViewerGuard};
pub use cluster_watcher::ClusterWatcher;
pub use finder::{ClusterObservation, ProblemFinder};
pub use reports::MachineReportSource;
pub use usage::UsageSource;
