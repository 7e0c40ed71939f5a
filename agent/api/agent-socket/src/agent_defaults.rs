//! The path and the defaults of the agent's `config.toml` that `kube-config` has to know while no agent runs.

pub const AGENT_CONFIG_PATH: &str = "/etc/bramble/config.toml";
/// The same path without its first slash, for programs that work below another root directory.
pub const AGENT_CONFIG_FILE: &str = AGENT_CONFIG_PATH.split_at(1).1;
pub const DEFAULT_DATA_DIR: &str = "/var/lib/bramble";
/// This file of the data directory exists while the node is in a cluster.
pub const NODE_STATE_FILE: &str = "node.json";
/// The mistakes in the settings of a card, one line each, relative to the root directory. The lines contain no value of
/// `bramble.toml`, because the node shows them to the home network.
pub const PUBLIC_MISTAKES_FILE: &str = "run/bramble-setup-mistakes";
/// The same for a role or data disk that does not work yet.
pub const PUBLIC_FAILURE_FILE: &str = "run/bramble-setup-failure";
pub const DEFAULT_API_PORT: u16 = 6443;
pub const DEFAULT_KUBELET_PORT: u16 = 10250;
pub const DEFAULT_STATUS_PORT: u16 = 8080;

/// The name that a node with this value of `node_name` has, or gets when it joins a cluster.
pub fn node_name_or_hostname(configured_name: &str) -> String {
    if configured_name.is_empty() {
        rustix::system::uname().nodename().to_string_lossy().to_lowercase()
    } else {
        configured_name.to_owned()
    }
}
