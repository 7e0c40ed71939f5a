//! The command line of a node: `kube-config`, and a wrapper around `kubectl`.
//!
//! `kube-config` has the commands of kubernetes-on-arm. Most of them send one request to the agent's socket,
//! which only root can open, and print its progress and result ([`agent_socket`]).
//!
//! `kube-config upgrade` changes the card itself (see the crate [`upgrade`]) and works without a running
//! agent, because a node with a broken agent needs an upgrade most. So do `check`, which looks for common
//! problems, and `support-bundle`, which collects what a report of a problem needs.
//!
//! `kube-config first-boot` configures a node from a file on its card before the agent starts.
//!
//! The wrapper ([`kubectl`]) runs stock kubectl with the node's kubeconfig. It only translates `kubectl run`
//! with `--replicas` or `--expose`, which created a Deployment in 2016.

// The macros of this module have to be defined before the modules that print.
#[macro_use]
mod output;

mod agent_request;
mod command;
mod commands;
mod host;
pub mod kubectl;
mod node_host;
mod status_page;

pub use command::{ControlPlaneFunctions, main};
pub use commands::backup::BackupVerifier;
pub use commands::machine::check::ManifestChecker;
