//! Gives `kube-config check --manifests` the settings of this node.

use std::path::Path;

use agent_socket::{AGENT_CONFIG_PATH, FindingStatus, ManifestFinding, ManifestReport, ManifestText};
use anyhow::Result;
use controllers::{ControllerManagerConfig, ReservedPort};
use manifest_check::{TargetClusterSettings, check_manifests};

use crate::config::AgentConfig;

/// Uses the defaults on a machine that is not a node.
pub async fn check_with_node_settings(files: Vec<ManifestText>) -> Result<ManifestReport> {
    let (config, config_finding) = match AgentConfig::from_file(Path::new(AGENT_CONFIG_PATH)) {
        Ok(config) => (config, None),
        Err(error) => {
            // The causes can quote lines of the file, which may have passwords.
            let message = format!("the check uses the default ports and address ranges: {error}");
            let remedy = "run the command as root, and correct the file if it is not valid";
            (
                AgentConfig::default(),
                Some(ManifestFinding::for_file(FindingStatus::Unknown, AGENT_CONFIG_PATH, message, remedy)),
            )
        }
    };
    let cluster = config.cluster_settings()?;
    let settings = TargetClusterSettings {
        service_cidrs: cluster.service_cidrs(),
        ingress_ports: config.ingress.ports(),
        controllers: ControllerManagerConfig {
            reserved_ports: ReservedPort::of_all_nodes(
                config.api_port,
                config.kubelet_port,
                config.status_port,
            ),
            load_balancer: config.load_balancer,
            ..ControllerManagerConfig::new(cluster.cluster_cidr, config.api_port)
        },
        addons: config.addon_settings(),
    };
    let mut report = check_manifests(files, settings).await?;
    report.findings.splice(..0, config_finding);
    Ok(report)
}
