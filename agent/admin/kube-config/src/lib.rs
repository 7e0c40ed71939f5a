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

mod addon_command;
mod agent_request;
mod agent_settings;
mod backup_command;
mod check;
mod command;
mod completion;
mod files;
mod first_boot;
mod health_check;
mod image_command;
mod info;
mod install;
mod json_output;
pub mod kubectl;
mod programs;
mod progress_printer;
mod service_command;
mod status_page;
mod support_bundle;
mod systemd_service;
mod table;
mod uninstall;
mod upgrade_command;

pub use backup_command::BackupVerifier;
pub use command::main;
