//! Fills the node's configuration with the values that `settings-sync` has resolved from the cluster and the file.

use std::path::PathBuf;

use anyhow::{Context, Result};
use bramble_control_plane::audit_config::AuditLogConfig;
use cluster_settings::{AuditSpec, SettingsSpec};
use settings_sync::{NodeSettings, ResolvedSettings};

use super::AgentConfig;

impl AgentConfig {
    /// Returns the configuration with which the node's services start. An audit log that the cluster asks for must not prevent
    /// the start, because the owner needs the API to correct the setting.
    pub async fn for_start(&self, settings: &NodeSettings) -> Self {
        let spec = settings.begin_start().await;
        let mut config = self.with_start_values(&spec);
        match self.resolve_audit(&spec.audit) {
            Ok(audit) => config.audit = audit,
            Err(error) => settings.record_start_failure("audit", format!("{error:#}")),
        }
        config
    }

    /// Adds the cluster's values that the agent has saved, for a command that runs without the agent.
    pub fn with_saved_settings(&self) -> Self {
        self.with_start_values(&NodeSettings::load(&self.data_dir, self.shared_values.clone()).current())
    }

    fn with_start_values(&self, spec: &SettingsSpec) -> Self {
        let mut config = self.clone();
        set_if_some(&mut config.node_monitor_grace_seconds, spec.node_monitor_grace_seconds);
        set_if_some(&mut config.pod_eviction_seconds, spec.pod_eviction_seconds);
        set_if_some(&mut config.voter_replacement_seconds, spec.voter_replacement_seconds);
        set_if_some(&mut config.load_balancer, spec.load_balancer);
        set_if_some(&mut config.ingress.http_port, spec.ingress.http_port);
        set_if_some(&mut config.ingress.https_port, spec.ingress.https_port);
        let proxies = spec.ingress.trusted_proxies.iter().flatten();
        config.ingress.trusted_proxies = proxies.filter_map(|network| network.parse().ok()).collect();
        config
    }

    fn resolve_audit(&self, spec: &AuditSpec) -> Result<AuditLogConfig> {
        let mut audit = self.audit.clone();
        set_if_some(&mut audit.log, spec.log.as_ref().map(PathBuf::from));
        set_if_some(&mut audit.max_size_mib, spec.max_size_mib);
        set_if_some(&mut audit.max_backups, spec.max_backups);
        if let (None, Some(policy)) = (&audit.policy, &spec.policy) {
            audit.policy = Some(self.write_run_file("audit-policy.yaml", policy)?);
        }
        audit.open_logger()?;
        Ok(audit)
    }

    pub fn resolve_registries(&self, settings: &ResolvedSettings) -> runtime::RegistryConfigs {
        let mut registries = self.registries.clone();
        for (host, spec) in &settings.spec.registries {
            let registry = registries.entry(host.clone()).or_default();
            registry.mirrors.clone_from(&spec.mirrors);
            set_if_some(&mut registry.insecure, spec.insecure);
            set_if_some(&mut registry.insecure_skip_verify, spec.insecure_skip_verify);
            if let (None, Some(login)) = (&registry.username, settings.logins.get(host)) {
                (registry.username, registry.password) =
                    (Some(login.username.clone()), Some(login.password.clone()));
            }
            if let (None, Some(ca)) = (&registry.ca_file, &spec.ca) {
                match self.write_run_file(&format!("registry-{host}.pem"), ca) {
                    Ok(path) => registry.ca_file = Some(path),
                    Err(error) => {
                        tracing::warn!(host, error = format_args!("{error:#}"), "cannot trust CA of registry")
                    }
                }
            }
        }
        runtime::RegistryConfigs {
            hosts: registries.iter().map(|(host, registry)| (host.clone(), registry.into())).collect(),
        }
    }

    fn write_run_file(&self, name: &str, text: &str) -> Result<PathBuf> {
        let path = self.run_dir.join(name);
        sys::write_atomic_unsynced(&path, text.as_bytes())
            .with_context(|| format!("cannot write {}", path.display()))?;
        Ok(path)
    }
}

fn set_if_some<T>(target: &mut T, value: Option<impl Into<T>>) {
    if let Some(value) = value {
        *target = value.into();
    }
}

#[cfg(test)]
mod tests {
    use cluster_settings::SettingValues;
    use serde_json::json;
    use settings_sync::{RegistryLogin, default_values, read_file_values};

    use super::*;

    fn list_shared_values(config: &AgentConfig) -> SettingValues {
        read_file_values(&json!(config), |path| std::fs::read_to_string(path).ok())
    }

    #[test]
    fn file_and_object_have_the_same_defaults() {
        assert_eq!(
            list_shared_values(&AgentConfig::default()),
            default_values().select(|field| field != "volumes/keepDeleted")
        );
    }

    #[tokio::test]
    async fn each_value_reaches_the_configuration() {
        let directory = tempfile::tempdir().unwrap();
        let config = AgentConfig { run_dir: directory.path().into(), ..AgentConfig::default() };
        let values = SettingValues::from_json(&json!({
            "statusPage": {"anonymous": true}, "loadBalancer": false,
            "nodeMonitorGraceSeconds": 11, "podEvictionSeconds": 12, "voterReplacementSeconds": 13,
            "ingress": {"httpPort": 14, "httpsPort": 15, "trustedProxies": ["10.0.0.0/8"]},
            "audit": {"log": directory.path().join("log"), "maxSizeMib": 16, "maxBackups": 17,
                "policy": "{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: None}]}"},
        }));
        let settings = NodeSettings::load(directory.path(), values.clone());
        assert_eq!(list_shared_values(&config.for_start(&settings).await), values);

        let spec = json!({"registries": {"nas": {"mirrors": ["mirror"], "insecure": true, "ca": "PEM"}}});
        let logins =
            [("nas".into(), RegistryLogin { username: "me".into(), password: "secret".into() })].into();
        let resolved =
            ResolvedSettings { spec: serde_json::from_value(spec).unwrap(), logins, is_known: true };
        let registry = config.resolve_registries(&resolved).hosts.remove("nas").unwrap();
        assert!(registry.use_plain_http && !registry.skip_tls_verification);
        assert_eq!(registry.mirrors.unwrap(), ["mirror"]);
        assert_eq!(registry.auth.unwrap().password, "secret");
        assert_eq!(std::fs::read_to_string(registry.ca_file.unwrap()).unwrap(), "PEM");
    }
}
