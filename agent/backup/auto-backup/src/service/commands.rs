//! The leader's part of `kube-config auto-backup`.

use std::sync::Arc;

use agent_socket::{
    AutoBackupChanges, AutoBackupRequest, AutoBackupResponse, AutoBackupStatus, ClaimBackupStatus,
    ProgressReporter,
};
use api_client::ResourceApi;
use cluster_settings::{parse_settings_secret, read_referenced_secret, wait_until_published};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolume;
use kube_core::ResourceExt;
use kube_core::params::ListParams;
use serde_json::{Value, json};

use super::BackupService;
use super::connections::LeaderRequest;
use crate::error::{AutoBackupError, Result};
use crate::repository::process::ResticSession;
use crate::rules::claims::{ClaimDecision, PlannedClaim};
use crate::rules::failure::FailureCause;
use crate::rules::record::BackupRecord;
use crate::rules::recovery_key::{PASSWORD_VARIABLE, RecoveryKey, SSH_HOST_VARIABLE};
use crate::rules::settings::{BackupSchedule, BackupSettings, BackupTarget, SECRETS, describe_as_spec};

/// Where the store has the Secret with the published settings.
pub const SETTINGS_STORE_KEY: &str = "/registry/core/secrets/kube-system/bramble-backups";

impl BackupService {
    /// `sender` is the node on which the user has typed the command.
    pub(super) async fn execute_as_leader(
        &self,
        sender: &str,
        request: LeaderRequest,
        progress: &ProgressReporter,
    ) -> Result<Value> {
        use AutoBackupRequest::{Check, Disable, Enable, Key, List, Run, Status};
        use LeaderRequest::{Command, ContinueAfterRestore, Download, ListForRestore};
        let _lock = match request {
            Command(Status | Key | Run | Check) => None,
            ContinueAfterRestore { .. } if self.read_record().incarnation == self.cluster.incarnation() => {
                return Ok(Value::Null);
            }
            Command(List | Enable(AutoBackupChanges { key: None, .. })) => {
                Some(self.lock_repository(progress).await)
            }
            _ => {
                self.interruption.notify_waiters();
                // The leader needs the lock to turn backups off.
                let lock = self.lock_repository(progress).await;
                (!matches!(request, Command(Disable))).then_some(lock)
            }
        };
        Ok(match request {
            Command(command) => json!(self.execute_command(sender, command, progress).await?),
            LeaderRequest::NoteDamage => json!(self.note_damage().await),
            LeaderRequest::TargetForRestore => json!(self.read_settings()?.target),
            ListForRestore => json!(self.execute_command(sender, List, progress).await?),
            ContinueAfterRestore { key, state_saved_at } => {
                let target = BackupTarget { key, node: sender.to_owned() };
                let present = self.read_settings()?;
                let source = present.source.filter(|_| present.target.key == target.key);
                self.store_settings(target, present.schedule, source).await?;
                let mut record = BackupRecord::after_restore(Timestamp::now());
                record.state_saved_at = Timestamp::from_second(state_saved_at).ok();
                json!(self.write_record(&record).await?)
            }
            Download(request) => {
                json!(self.download_on_node(*request, progress).await?)
            }
        })
    }

    async fn execute_command(
        &self,
        sender: &str,
        command: AutoBackupRequest,
        progress: &ProgressReporter,
    ) -> Result<AutoBackupResponse> {
        use AutoBackupResponse::{Empty, RecoveryKey, Snapshots, Status};
        Ok(match command {
            AutoBackupRequest::Status if !self.is_enabled() => Empty,
            AutoBackupRequest::Status => Status(Box::new(self.describe_status().await?)),
            AutoBackupRequest::Key => RecoveryKey(self.read_settings()?.target.key.to_text()),
            AutoBackupRequest::Enable(changes) => {
                RecoveryKey(self.change_settings(sender, &changes).await?.to_text())
            }
            AutoBackupRequest::Disable => self.disable_by_command().await?.map_or(Empty, RecoveryKey),
            AutoBackupRequest::Run => {
                self.run_interruptibly(progress, Box::pin(self.back_up(None, progress))).await?;
                Empty
            }
            AutoBackupRequest::Check => {
                self.run_interruptibly(progress, Box::pin(self.check_by_command(progress))).await?;
                Empty
            }
            AutoBackupRequest::List => {
                let mut list =
                    self.run_restic(&self.read_settings()?.target, ResticSession::list_snapshots).await?;
                self.mark_relations(&mut list.snapshots);
                Snapshots(list.into_snapshots(progress))
            }
        })
    }

    /// The error of the parser is left out, because it can quote the password.
    pub(super) fn read_settings(&self) -> Result<BackupSettings> {
        let stored = self.cluster.read_store(SETTINGS_STORE_KEY).ok_or(AutoBackupError::Disabled)?;
        let secret = serde_json::from_slice(&stored).ok();
        Ok(secret.as_ref().and_then(parse_settings_secret).ok_or(FailureCause::InvalidSettings)?)
    }

    /// Writes the object, and waits until the settings are published. Without a `source`, the key goes into the command's Secret.
    async fn store_settings(
        &self,
        target: BackupTarget,
        schedule: BackupSchedule,
        source: Option<String>,
    ) -> Result<()> {
        let client = self.create_client().await?;
        let source = source.or(Some(SECRETS.command.to_owned()));
        let mut settings = BackupSettings { target, schedule, source, is_output: true };
        let checked = Arc::new(settings.clone());
        *self.checked_settings.lock() = Arc::downgrade(&checked);
        if settings.has_key_of_command() {
            let variables = settings.target.key.clone().into_variables();
            cluster_settings::write_referenced_secret(&client, SECRETS.command, &variables).await?;
        }
        cluster_settings::change_settings(&client, &describe_as_spec(Some(&settings))).await?;
        let spec = cluster_settings::read_settings(&client).await?;
        settings.schedule = BackupSchedule::from_spec(&spec, Some(&settings.schedule))?;
        Ok(wait_until_published(|| async { self.read_settings().is_ok_and(|found| found == settings) })
            .await?)
    }

    /// A target is stored only after restic has opened it.
    async fn change_settings(&self, sender: &str, changes: &AutoBackupChanges) -> Result<RecoveryKey> {
        let cluster_zone = cluster_settings::read_settings(&self.create_client().await?).await?.time_zone;
        let changes = &AutoBackupChanges {
            time_zone: cluster_zone.unwrap_or_else(|| changes.time_zone.clone()),
            ..changes.clone()
        };
        let present = self.read_settings();
        let source = present
            .as_ref()
            .ok()
            .and_then(|present| present.source.clone())
            .filter(|_| changes.key.is_none());
        let mut schedule =
            BackupSchedule::change(present.as_ref().ok().map(|present| &present.schedule), changes)?;
        let target = match &changes.key {
            Some(text) => {
                let target = BackupTarget { key: RecoveryKey::parse_target(text)?, node: sender.to_owned() };
                if !self.is_enabled() && target.key.get(PASSWORD_VARIABLE).is_none() {
                    schedule.images.get_or_insert(true);
                }
                // A mistake in a recovery key must not begin a second repository.
                let may_create = target.key.get(PASSWORD_VARIABLE).is_none();
                // The new key replaces the command's key, whose backups still open with the same password.
                let present_key = match present {
                    Ok(present) => Some(present.target.key),
                    Err(_) => self.read_key_of_command().await?,
                };
                self.open_target(target, present_key, may_create).await?
            }
            None => present?.target,
        };
        self.store_settings(target.clone(), schedule, source).await?;
        let sets_retention = changes.keep_daily.or(changes.keep_weekly).or(changes.keep_monthly).is_some();
        if sets_retention && self.read_record().is_target_full() {
            let mut history = self.read_history();
            history.allow_expiry_of_inherited();
            self.write_history(&history).await?;
        }
        Ok(target.key)
    }

    /// Completes the target's key with the password and the key of its SSH server.
    pub(super) async fn open_target(
        &self,
        mut target: BackupTarget,
        present_key: Option<RecoveryKey>,
        may_create: bool,
    ) -> Result<BackupTarget> {
        if target.key.get(PASSWORD_VARIABLE).is_none() {
            let new_password = hex::encode(rand::random::<[u8; 16]>());
            let password = present_key.as_ref().and_then(|key| key.get(PASSWORD_VARIABLE));
            target.key.set(PASSWORD_VARIABLE, password.unwrap_or(&new_password));
        }
        let cluster_id = self.cluster.cluster_id().to_owned();
        self.ensure_target_is_separate(&target).await?;
        let open = self.run_restic(&target, move |restic| {
            Ok((restic.ensure_repository(&cluster_id, may_create)?, restic.read_host_key()))
        });
        let (is_new, host_key) = open.await?;
        if let Some(host_key) = host_key {
            target.key.set_encoded(SSH_HOST_VARIABLE, &host_key);
        }
        let is_other = present_key.is_none_or(|key| key.describe_target() != target.key.describe_target());
        if is_new || is_other || !self.is_enabled() {
            self.forget_results().await?;
        }
        Ok(target)
    }

    /// Returns the recovery key, of which the cluster keeps no copy of its own.
    async fn disable_by_command(&self) -> Result<Option<String>> {
        let client = self.create_client().await?;
        let published = self.read_settings().ok();
        cluster_settings::change_settings(&client, &describe_as_spec(None)).await?;
        wait_until_published(|| async { !self.is_enabled() }).await?;
        let key = match published {
            Some(settings) if !settings.has_key_of_command() => {
                return Ok(Some(settings.target.key.to_text()));
            }
            Some(settings) => Some(settings.target.key),
            None => self.read_key_of_command().await?,
        };
        SECRETS.delete_values_of_command(&client).await?;
        Ok(key.map(|key| key.to_text()))
    }

    /// Returns `None` if the Secret is missing or invalid.
    async fn read_key_of_command(&self) -> Result<Option<RecoveryKey>> {
        match read_referenced_secret(&self.create_client().await?, SECRETS.command).await {
            Err(error) if error.status_code() == Some(404) => Ok(None),
            variables => Ok(RecoveryKey::from_variables(variables?, None).ok()),
        }
    }

    pub(super) async fn forget_results(&self) -> Result<()> {
        let api = ResourceApi::<PersistentVolume>::all(self.create_client().await?);
        for volume in api.list(&ListParams::default()).await? {
            self.change_backup_time(&volume.name_any(), |_| None).await?;
        }
        self.write_record(&BackupRecord::new(Timestamp::now())).await
    }

    async fn describe_status(&self) -> Result<AutoBackupStatus> {
        let (BackupSettings { target, schedule, .. }, record) = (self.read_settings()?, self.read_record());
        let describe_claim = |PlannedClaim { name, saved_at, decision }| ClaimBackupStatus {
            claim: name,
            saved_at: saved_at.map(Timestamp::as_second),
            exclusion: match decision {
                ClaimDecision::LeaveOut(reason) => Some(reason.to_owned()),
                _ => None,
            },
        };
        let faults = self.list_faults().into_iter();
        Ok(AutoBackupStatus {
            target: target.describe(),
            time: schedule.time.strftime("%H:%M").to_string(),
            time_zone: schedule.time_zone,
            retention: schedule.retention,
            images: schedule.images,
            unsaved: self.read_inventory().describe_unsaved(schedule.images),
            claims: self.plan_claims().await?.into_iter().map(describe_claim).collect(),
            is_running: self.repository_lock.try_lock().is_err(),
            state_saved_at: record.state_saved_at.map(Timestamp::as_second),
            restore_proved_at: record.checks.restore_proved_at.map(Timestamp::as_second),
            is_append_only: record.checks.is_append_only,
            checked_at: record.checked_at.map(Timestamp::as_second),
            problems: faults
                .map(|fault| {
                    format!("{} {}\n  {}", fault.explanation, fault.remedy(), fault.detail).trim().to_owned()
                })
                .collect(),
        })
    }
}
