//! Reads the settings in the agent's `config.toml` that other programs on the node have to know. Works without an
//! agent, and if other settings are invalid.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use agent_socket::{AGENT_CONFIG_FILE, NODE_STATE_FILE};
use cluster::address_ranges::{DualStackCidr, Ipv6RangesError};
use cluster::join::ClusterNetworks;
use serde::Deserialize;

/// Why the settings cannot be used. The messages never contain lines of the file, which may have passwords.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AgentSettingsError {
    #[error("/{AGENT_CONFIG_FILE} cannot be read: {0}")]
    Read(std::io::Error),
    #[error("/{AGENT_CONFIG_FILE} is not valid: {0}")]
    Invalid(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct AgentSettings {
    /// The hostname if empty.
    pub(crate) node_name: String,
    pub(crate) data_dir: PathBuf,
    pub(crate) api_port: u16,
    pub(crate) kubelet_port: u16,
    pub(crate) status_port: u16,
    pub(crate) cluster_cidr: DualStackCidr,
    pub(crate) service_cidr: DualStackCidr,
    pub(crate) update_index: Option<String>,
    pub(crate) pod_swap: Option<bool>,
}

impl Default for AgentSettings {
    fn default() -> Self {
        let cluster = ClusterNetworks::default();
        Self {
            node_name: String::new(),
            data_dir: agent_socket::DEFAULT_DATA_DIR.into(),
            api_port: agent_socket::DEFAULT_API_PORT,
            kubelet_port: agent_socket::DEFAULT_KUBELET_PORT,
            status_port: agent_socket::DEFAULT_STATUS_PORT,
            cluster_cidr: cluster.cluster_cidr.into(),
            service_cidr: cluster.service_cidr.into(),
            update_index: None,
            pod_swap: None,
        }
    }
}

impl AgentSettings {
    /// Reads the file below `root`. Without it, all settings have their defaults.
    pub(crate) fn load(root: &Path) -> Result<Self, AgentSettingsError> {
        match text_file::read_text(&root.join(AGENT_CONFIG_FILE)) {
            Ok(text) => Self::parse(&text),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(AgentSettingsError::Read(error)),
        }
    }

    fn parse(text: &str) -> Result<Self, AgentSettingsError> {
        toml::from_str(text).map_err(|error| AgentSettingsError::Invalid(describe_toml_error(text, &error)))
    }

    /// The name that the node has, or gets when it joins a cluster.
    pub(crate) fn node_name_or_hostname(&self) -> String {
        agent_socket::node_name_or_hostname(&self.node_name)
    }

    pub(crate) fn is_node_in_cluster(&self) -> bool {
        self.data_dir.join(NODE_STATE_FILE).exists()
    }

    /// The settings of a cluster that this node creates.
    pub(crate) fn cluster_settings(&self) -> Result<ClusterNetworks, Ipv6RangesError> {
        ClusterNetworks::new(self.cluster_cidr, self.service_cidr, ClusterNetworks::default().domain)
    }
}

/// Describes a mistake with its line number. `Display` would also print the line itself.
pub(crate) fn describe_toml_error(text: &str, error: &toml::de::Error) -> String {
    let start = error.span().map_or(0, |span| span.start);
    let line = text.bytes().take(start).filter(|byte| *byte == b'\n').count() + 1;
    format!("line {line}: {}", error.message())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_those_of_the_agent() {
        let rows = compatibility::configuration_docs::settings_in_section("`config.toml`");
        let documented_defaults: String = rows
            .iter()
            .filter(|row| !row.name.contains('.'))
            .filter_map(|row| Some(format!("{} = {}\n", row.name, row.default_value()?)))
            .collect();
        assert!(documented_defaults.contains("api_port") && documented_defaults.contains("cluster_cidr"));
        assert_eq!(AgentSettings::parse(&documented_defaults).unwrap(), AgentSettings::default());
    }

    #[test]
    fn mistake_is_reported_without_the_content_of_the_line() {
        let text = "api_port = 6443\ncluster_secret = \"correct-horse\nstatus_port = 8080\n";
        let error = AgentSettings::parse(text).unwrap_err().to_string();
        assert!(error.contains("line 2") && !error.contains("correct"), "{error}");
    }
}
