//! What the cluster installs: add-ons, manifests and Helm charts.

mod addons;
mod helm_charts;
mod manifests;
