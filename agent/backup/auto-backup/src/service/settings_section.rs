//! `spec.backups` of the object ClusterSettings. The leader publishes it in the Secret `bramble-backups`.

use std::sync::atomic::Ordering;

use api_client::ApiClient;
use cluster_settings::{
    SectionError, SectionState, SelectedSecret, SettingsSecret, SettingsSection, SettingsSpec,
};
use serde_json::json;

use super::BackupService;
use super::commands::SETTINGS_STORE_KEY;
use super::runs::RECORD_STORE_KEY;
use crate::error::AutoBackupError;
use crate::rules::recovery_key::{RecoveryKey, RecoveryKeyError};
use crate::rules::settings::{BackupSchedule, BackupSettings, BackupTarget, SECRETS, describe_as_spec};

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

    fn input_secret<'a>(&self, spec: &'a SettingsSpec) -> Option<&'a str> {
        Some(SECRETS.select(spec.backups.as_ref()?.secret_name.as_deref()))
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
        let backups = spec.backups.clone().unwrap_or_default();
        let to_entries = |stored: BackupSettings| {
            (stored.source.is_none() && !stored.is_output).then(|| stored.target.key.into_variables())
        };
        let mut secret = SettingsSecret::read(client, SECRETS.published).await?;
        SECRETS.migrate(client, &secret, backups.secret_name.as_deref(), to_entries).await?;
        let present: Option<BackupSettings> = secret.parse();
        if !backups.enabled {
            // A damaged Secret can have the only copy of a key, so it is deleted only if the owner has turned backups off.
            if !secret.exists() || (spec.backups.is_none() && present.is_none()) {
                return Ok(false);
            }
            self.interruption.notify_waiters();
            let _lock = self.repository_lock.lock().await;
            self.forget_results().await?;
            secret.delete().await?;
            return Ok(true);
        }
        let present_target = present.as_ref().map(|present| &present.target);
        let SelectedSecret { name, source, entries } =
            SECRETS.read_selected(client, backups.secret_name).await?.ok_or(TargetError::Missing)?;
        let key = RecoveryKey::from_variables(entries, present_target.map(|target| &target.key))
            .map_err(|error| TargetError::InvalidSecret(name, error))?;
        let checked = self.checked_settings.lock().upgrade().filter(|checked| checked.target.key == key);
        let known = checked.as_deref().or(present.as_ref());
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
