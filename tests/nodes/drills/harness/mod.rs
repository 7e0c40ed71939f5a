//! The parts that all drills share.

mod application;
mod cluster;
mod owner;
mod receiver;
mod run;
mod runner;
mod verdict;

pub use application::Application;
pub use cluster::DrillCluster;
pub use run::{DrillRun, PROBLEMS_OF_THE_LAB};
pub use runner::Drill;
pub(crate) use runner::drills;
