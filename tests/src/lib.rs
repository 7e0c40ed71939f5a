//! Test clusters: real nodes in network namespaces of this machine. `hack/up` starts them, and `hack/node`
//! controls them.
//!
//! A test changes the cluster as a user does, with unmodified upstream kubectl. Then it waits for the state that
//! its next step needs:
//!
//! | state | wait |
//! |---|---|
//! | an object of the API | [`TestCluster::api`], and its shorthands such as [`TestCluster::wait_for_ready_pod`] |
//! | routes, services, policies, DNS and Ingresses of a node | [`TestCluster::wait_until_caught_up`] |
//! | what an agent reports | [`TestCluster::wait_for_agent`] |
//! | the result of a command | [`TestCluster::wait_for_success`], [`TestCluster::wait_for_stdout`] |
//! | anything else | [`TestCluster::wait_until`] |
//!
//! No wait has a time limit of its own. [`WAIT_DEADLINE`] only ends a test that hangs.

mod agent;
mod api_connection;
mod caught_up;
mod cluster;
pub mod host_snapshot;
pub mod image_archive;
mod node_clocks;
mod object_api;
mod object_waits;
mod occupied_ports;
pub mod pods;
mod waits;
pub mod web;

use std::path::PathBuf;

pub use api_connection::tls_config_from_kubeconfig;
pub use cluster::{CommandOutput, TestCluster, in_terminal};
pub use node_clocks::NodeClocks;
pub use object_api::ObjectApi;
pub use waits::{WAIT_DEADLINE, poll_until};

/// Path on the nodes of the newest upstream kubectl.
pub const NEWEST_KUBECTL: &str = "/usr/lib/bramble/kubectl";
/// Path on the nodes of the oldest upstream kubectl that the package registries offer.
pub const OLDEST_KUBECTL: &str = "/usr/lib/bramble/kubectl-old";

pub fn repository_root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// The agent that `cargo build` creates.
pub fn debug_agent_path() -> PathBuf {
    let target =
        std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| repository_root().join("target"), PathBuf::from);
    target.join("debug/bramble")
}

/// The agent under test: `BRAMBLE_BIN`, or the debug build.
pub fn agent_path() -> PathBuf {
    std::env::var_os("BRAMBLE_BIN").map_or_else(debug_agent_path, PathBuf::from)
}
