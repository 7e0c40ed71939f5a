//! Tests that run real containers, and therefore need root.

// A failed test panics.
#![allow(clippy::unwrap_used)]

mod common;
mod containers;
mod host;
mod images;
mod lifecycle;
mod logs;
mod registries;
mod shim_spawner;
