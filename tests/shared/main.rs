//! Tests that run in parallel on one shared cluster of three nodes. Each uses a namespace of its own. None of
//! them stops, renames or reconfigures a node.

mod api;
mod clients;
mod containers;
mod network;
mod nginx;
mod nodes;
mod pods;
mod services;
mod status_page;
mod workloads;
