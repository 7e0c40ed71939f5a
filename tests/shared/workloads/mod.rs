//! Controllers and the scheduler with real pods.

mod autoscaling;
mod controllers;
mod placement;
mod storage;
