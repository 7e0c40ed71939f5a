//! Tests that run in parallel on one shared cluster of three nodes. Each uses a namespace of its own. None of
//! them stops, renames or reconfigures a node.

mod autoscaling;
mod clients;
mod conformance;
mod containers;
mod custom_resources;
mod kubectl;
mod metrics;
mod placement;
mod pods;
mod service_accounts;
mod services;
mod session;
mod status_page;
mod storage;
mod streams;
mod upgrade_request;
mod webhooks_and_proxy;
mod workloads;
