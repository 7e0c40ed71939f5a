//! The parts of `bramble.toml`, each with its types and its validation.

pub mod data_disk;
pub mod hardware;
pub mod labels;
pub mod network;
pub mod node;
pub mod registries;
pub mod ssh;
