//! What the cluster installs: add-ons, manifests and Helm charts, and how the status page shows it.

mod addons;
mod confirmations;
mod git;
mod helm_charts;
mod manifests;
pub mod notifications;
mod status_page;
pub(crate) mod tutorial;
