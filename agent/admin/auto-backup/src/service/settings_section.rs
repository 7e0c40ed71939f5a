//! `spec.backups` of the object ClusterSettings. The Secret `bramble-backups` is its working copy.

use std::sync::atomic::Ordering;

use api_client::ApiClient;
use cluster_settings::{
    SectionError, SectionState, SettingsSecret, SettingsSection, SettingsSpec, read_referenced_secret,
};
use serde_json::json;

use super::BackupService;
use super::commands::SETTINGS_STORE_KEY;
use super::runs::RECORD_STORE_KEY;
use crate::error::AutoBackupError;
use crate::rules::recovery_key::{RecoveryKey, RecoveryKeyError};
use crate::rules::settings::{
    BackupSchedule, BackupSettings, BackupTarget, PREVIOUS_SECRET_NAME, SECRET_NAME, describe_as_spec,
};

#[derive(Debug, thiserror::Error)]
enum TargetError {
    #[error(
        "no target is set: name a Secret in spec.backups.secretName, or type `kube-config auto-backup enable TARGET`"
    )]
    Missing,
    #[error("the Secret kube-system/{0} does not contain a recovery key")]
    InvalidSecret(String, #[source] RecoveryKeyError),
    #[error("the target is a disk or a directory: name its node in spec.backups.node")]
    NoNode,
    #[error("the target is changed after the backup or the restore that is running")]
    Busy,
}

#[async_trait::async_trait]
impl SettingsSection for BackupService {
    fn name(&self) -> &'static str {
        "backups"
    }

    fn store_keys(&self) -> &'static [&'static str] {
        &[SETTINGS_STORE_KEY, RECORD_STORE_KEY]
    }

    async fn read(&self, _client: &ApiClient) -> Result<SectionState, SectionError> {
        let in_effect = match self.read_settings() {
            Ok(settings) => describe_as_spec(Some(&settings)),
            Err(AutoBackupError::Disabled) => describe_as_spec(None),
            // The schedule reports an invalid Secret.
            Err(_) => SettingsSpec::default(),
        };
        let saved_at = self.read_record().state_saved_at.map(|time| format!("{time:.0}"));
        Ok(SectionState { in_effect, status: json!({"lastBackup": saved_at}) })
    }

    async fn apply(&self, client: &ApiClient, spec: &SettingsSpec) -> Result<bool, SectionError> {
        let Some(backups) = &spec.backups else { return Ok(false) };
        let mut secret = SettingsSecret::read(client, SECRET_NAME).await?;
        let mut previous = SettingsSecret::read(client, PREVIOUS_SECRET_NAME).await?;
        let present: Option<BackupSettings> = secret.parse();
        let of_command = present.as_ref().filter(|present| present.source.is_none());
        let source = backups.secret_name.clone().filter(|name| name != SECRET_NAME);
        if let Some(settings) = of_command.filter(|_| source.is_some() || !backups.enabled) {
            previous.write(settings).await?;
        }
        if !backups.enabled {
            if secret.exists() {
                self.interruption.notify_waiters();
                let _lock = self.repository_lock.lock().await;
                self.disable().await?;
            }
            return Ok(secret.exists());
        }
        let present_target = present.as_ref().map(|present| &present.target);
        let key = match &source {
            Some(name) => {
                let variables = read_referenced_secret(client, name).await?;
                let key = RecoveryKey::from_variables(variables, present_target.map(|target| &target.key));
                key.map_err(|error| TargetError::InvalidSecret(name.clone(), error))?
            }
            None => of_command.cloned().or_else(|| previous.parse()).ok_or(TargetError::Missing)?.target.key,
        };
        let node = match key.local_path() {
            Some(_) => backups.node.as_deref().ok_or(TargetError::NoNode)?,
            None => present_target.map_or(self.cluster.own_name(), |target| &target.node),
        };
        let mut schedule = BackupSchedule::from_spec(backups, spec.default_time_zone())?;
        let earlier = present.clone().or_else(|| previous.parse());
        schedule.images = schedule.images.or(earlier.map_or(Some(true), |earlier| earlier.schedule.images));
        let mut wanted =
            BackupSettings { target: BackupTarget { key, node: node.to_owned() }, schedule, source };
        if present.as_ref() == Some(&wanted) {
            return Ok(false);
        }
        let is_new_target = present_target != Some(&wanted.target);
        // Unlike a command, this interrupts no backup: each further attempt to open a wrong target would do so again.
        let _lock = is_new_target
            .then(|| self.repository_lock.try_lock())
            .transpose()
            .map_err(|_| TargetError::Busy)?;
        if is_new_target {
            wanted.target = self
                .open_target(wanted.target, present_target.map(|target| target.key.clone()), true)
                .await?;
            self.has_new_target.store(true, Ordering::Relaxed);
        }
        secret.write(&wanted).await?;
        Ok(true)
    }
}
