//! The settings of the audit log: `[audit]` in the configuration file, or `--audit-*` on the command line.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use apiserver::{AuditLogLimits, AuditLogger, AuditPolicy};
use serde::Deserialize;

/// Which API requests are logged, and where. Without a file there is no audit log.
#[derive(Clone, Debug, Deserialize, clap::Args, serde::Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct AuditLogConfig {
    /// File for the audit log. Without it, requests are not logged.
    #[arg(long = "audit-log-path", value_name = "FILE", requires = "roles")]
    pub log: Option<PathBuf>,
    /// File with an audit.k8s.io/v1 Policy. Without it, the metadata of all requests is logged.
    #[arg(long = "audit-policy-file", value_name = "FILE", requires = "log")]
    pub policy: Option<PathBuf>,
    /// Size in MiB at which the audit log is rotated.
    #[arg(long = "audit-log-maxsize", value_name = "MIB", default_value_t = 10, requires = "log")]
    pub max_size_mib: u64,
    /// Number of rotated files to keep.
    #[arg(long = "audit-log-maxbackup", value_name = "N", default_value_t = 1, requires = "log")]
    pub max_backups: usize,
}

impl Default for AuditLogConfig {
    fn default() -> Self {
        Self { log: None, policy: None, max_size_mib: 10, max_backups: 1 }
    }
}

impl AuditLogConfig {
    /// Opens the audit log, if one is configured.
    pub fn open_logger(&self) -> Result<Option<Arc<AuditLogger>>> {
        let Some(path) = &self.log else { return Ok(None) };
        ensure!(
            (1..=4096).contains(&self.max_size_mib) && self.max_backups <= 100,
            "invalid audit log settings: the maximum size must be 1 to 4096 MiB, with at most 100 backups"
        );
        let policy =
            self.policy.as_deref().map_or_else(|| Ok(AuditPolicy::log_all_metadata()), read_audit_policy)?;
        let limits = AuditLogLimits { max_size: self.max_size_mib << 20, max_backups: self.max_backups };
        if let Some(directory) = path.parent() {
            std::fs::create_dir_all(directory).with_context(|| {
                format!("cannot create {}, the directory of the audit log", directory.display())
            })?;
        }
        let audit = AuditLogger::to_file(policy, path, limits);
        let audit = audit.with_context(|| format!("cannot open the audit log {}", path.display()))?;
        Ok(Some(Arc::new(audit)))
    }
}

fn read_audit_policy(path: &Path) -> Result<AuditPolicy> {
    let error_context = || format!("cannot load the audit policy {}", path.display());
    let text = text_file::read_text(path).with_context(error_context)?;
    AuditPolicy::parse(&text).with_context(error_context)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_log_is_off_without_a_file() {
        assert!(AuditLogConfig::default().open_logger().unwrap().is_none());
        let dir = tempfile::tempdir().unwrap();
        let config_with_log =
            AuditLogConfig { log: Some(dir.path().join("log/audit.log")), ..AuditLogConfig::default() };
        assert!(config_with_log.open_logger().unwrap().is_some());
        assert!(dir.path().join("log/audit.log").exists());
        let policy = dir.path().join("policy.yaml");
        std::fs::write(&policy, "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{level: Some}]\n")
            .unwrap();
        let config_with_invalid_policy =
            AuditLogConfig { policy: Some(policy.clone()), ..config_with_log.clone() };
        let error = format!("{:#}", config_with_invalid_policy.open_logger().unwrap_err());
        assert!(error.contains("policy.yaml") && error.contains("unknown variant `Some`"), "{error}");
        let config_with_huge_limit = AuditLogConfig { max_size_mib: 1 << 40, ..config_with_log };
        assert!(config_with_huge_limit.open_logger().is_err());
    }
}
