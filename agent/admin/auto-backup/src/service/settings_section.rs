//! `spec.backups` of the object ClusterSettings. The leader publishes it in the Secret `bramble-backups`.

use std::sync::atomic::Ordering;

use api_client::{ApiClient, ApiError};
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
    BackupSchedule, BackupSettings, BackupTarget, COMMAND_SECRET_NAME, PREVIOUS_SECRET_NAME,
    PUBLISHED_SECRET_NAME, describe_as_spec,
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

    fn published_object(&self) -> &'static str {
        "the Secret kube-system/bramble-backups"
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
        let mut secret = SettingsSecret::read(client, PUBLISHED_SECRET_NAME).await?;
        let present: Option<BackupSettings> = secret.parse();
        let source = backups.secret_name.clone().filter(|name| name != PUBLISHED_SECRET_NAME);
        migrate_key(client, &secret).await?;
        if !backups.enabled {
            if !secret.exists() {
                return Ok(false);
            }
            self.interruption.notify_waiters();
            let _lock = self.repository_lock.lock().await;
            self.forget_results().await?;
            secret.delete().await?;
            return Ok(true);
        }
        let present_target = present.as_ref().map(|present| &present.target);
        let name = source.as_deref().unwrap_or(COMMAND_SECRET_NAME);
        let variables = match read_referenced_secret(client, name).await {
            Err(error) if source.is_none() && error.status_code() == Some(404) => Err(TargetError::Missing)?,
            result => result?,
        };
        let key = RecoveryKey::from_variables(variables, present_target.map(|target| &target.key))
            .map_err(|error| TargetError::InvalidSecret(name.to_owned(), error))?;
        let checked = self.checked_settings.lock().clone().filter(|checked| checked.target.key == key);
        let known = checked.as_ref().or(present.as_ref());
        let node = match key.local_path() {
            Some(_) => backups.node.as_deref().ok_or(TargetError::NoNode)?,
            None => known.map_or(self.cluster.own_name(), |known| &known.target.node),
        };
        let schedule = BackupSchedule::from_spec(spec, known.map(|known| &known.schedule))?;
        let target = BackupTarget { key, node: node.to_owned() };
        let mut wanted = BackupSettings { target, schedule, source, is_output: true };
        if present.as_ref() == Some(&wanted) {
            return Ok(false);
        }
        let is_new_target = known.is_none_or(|known| known.target != wanted.target);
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

/// Copies the recovery key of a command from the Secrets in which the formats up to 25db34d3 have it.
async fn migrate_key(client: &ApiClient, published: &SettingsSecret) -> Result<(), ApiError> {
    let mut secret = SettingsSecret::read(client, COMMAND_SECRET_NAME).await?;
    let previous = SettingsSecret::read(client, PREVIOUS_SECRET_NAME).await?.parse();
    let only_copy = published.parse::<BackupSettings>().filter(|settings| {
        settings.source.is_none() && !settings.is_output && published.is_newer_than(&secret)
    });
    match only_copy.or(previous.filter(|_| !secret.exists())) {
        Some(settings) => secret.write_entries(settings.target.key.into_variables()).await,
        None => Ok(()),
    }
}
