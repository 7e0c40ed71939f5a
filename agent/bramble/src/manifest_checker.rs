//! Gives `kube-config check --manifests` the settings of this node.

use std::path::Path;

use agent_socket::{AGENT_CONFIG_PATH, FindingStatus, ManifestFinding, ManifestReport, ManifestText};
use anyhow::Result;
use controllers::{ControllerManagerConfig, ReservedPort};
use manifest_check::{TargetClusterSettings, check_manifests};

use crate::config::AgentConfig;

/// Uses the defaults on a machine that is not a node.
pub async fn check_with_node_settings(files: Vec<ManifestText>) -> Result<ManifestReport> {
    let path = Path::new(AGENT_CONFIG_PATH);
    let (config, config_finding) = match AgentConfig::from_file(path) {
        Ok(config) => (config.with_saved_settings(), None),
        Err(error) => (AgentConfig::default(), Some(explain_config_error(path, &error))),
    };
    let cluster = config.cluster_settings()?;
    let settings = TargetClusterSettings {
        service_cidrs: cluster.service_cidrs(),
        dns_address: cluster.dns_service_ip().into(),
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

fn explain_config_error(path: &Path, error: &anyhow::Error) -> ManifestFinding {
    let (reason, remedy) = match text_file::read_text(path) {
        Ok(text) => (describe_mistake(&text, error), "correct the file"),
        Err(error) => (format!("the file cannot be read: {error}"), "run the command as root"),
    };
    let message = format!("the check uses the default ports and address ranges: {reason}");
    ManifestFinding::for_file(FindingStatus::Unknown, &path.display().to_string(), message, remedy)
}

/// Names the line and the key. The parser's own message would quote the line or the value, which may be a password.
fn describe_mistake(text: &str, error: &anyhow::Error) -> String {
    let Some(parse_error) = error.downcast_ref::<toml::de::Error>() else {
        // The messages about values that the parser accepts begin with their key.
        let message = format!("{error:#}");
        let key = message.split(' ').next().unwrap_or_default().trim_matches(['[', ']']);
        let has_key = |line| key_of_line(line).is_some_and(|name| name.split('.').next() == Some(key));
        return match text.lines().position(has_key) {
            Some(index) => format!("line {}: {message}", index + 1),
            None => message,
        };
    };
    let start = parse_error.span().map_or(0, |span| span.start);
    let line = text.bytes().take(start).filter(|byte| *byte == b'\n').count() + 1;
    // A value can continue in the lines after its key.
    let key = text.lines().take(line).filter_map(key_of_line).last();
    let reason = match parse_error.message().rsplit_once(", expected ") {
        Some((found, expected)) if found.starts_with("invalid ") => format!("expected {expected}"),
        Some((found, _)) if found.starts_with("unknown field") => found.to_owned(),
        _ => parse_error.message().to_owned(),
    };
    match key {
        Some(key) => format!("line {line}, key {key}: {reason}"),
        None => format!("line {line}: {reason}"),
    }
}

/// Returns the key that a line sets, or the table that it begins.
fn key_of_line(line: &str) -> Option<&str> {
    let line = line.trim();
    let (key, _) = line.strip_prefix('[').map_or(line.split_once('='), |rest| rest.split_once(']'))?;
    let key = key.trim();
    (key.starts_with(char::is_alphabetic) && !key.contains(' ')).then_some(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_config_is_reported_with_line_and_key_but_without_the_value() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config.toml");
        for (text, expected) in [
            ("api_port = 6443\nnode_nam = \"pi\"", "line 2, key node_nam: unknown field `node_nam`"),
            ("# a = b\n\napi_port = \"7654321\"", "line 3, key api_port: expected u16"),
            ("[registries.a]\npassword = 7654321", "line 2, key password: expected a string"),
            ("cluster_secret = \"7654321\napi_port = 1", "line 1, key cluster_secret: "),
            ("tls_san = [\n  \"a\",\n  7654321,\n]", "line 3, key tls_san: "),
            ("api_port = 1\ncluster_secret = \"7654321\"", "line 2: cluster_secret in "),
            ("\n[devices.zigbee]\nusb_id = \"10c4\"", "line 2: [devices] in "),
        ] {
            std::fs::write(&path, text).unwrap();
            let message = explain_config_error(&path, &AgentConfig::from_file(&path).unwrap_err()).message;
            assert!(message.contains(expected) && !message.contains("7654321"), "{message}");
        }
    }
}
