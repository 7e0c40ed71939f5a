//! The repository from which a restore reads: the target of this cluster, or the repository of a recovery key.

use agent_socket::{AutoBackupRequest, BackupLosses, BackupSnapshot, ProgressReporter};
use cluster_settings::SettingsSecret;

use super::BackupService;
use super::connections::{LeaderRequest, NodeRequest};
use super::downloads::DownloadReply;
use crate::error::{AutoBackupError, Result};
use crate::repository::process::ResticSession;
use crate::rules::download::{DownloadRequest, NodeDownload};
use crate::rules::failure::FailureCause;
use crate::rules::recovery_key::RecoveryKey;
use crate::rules::settings::{BackupSettings, BackupTarget, SECRETS};

/// The leader takes no part in reading the repository of a key. It would record that repository's damage and times as the
/// results of this cluster's backups.
#[derive(Clone, Copy)]
pub(crate) struct BackupSource<'a> {
    pub service: &'a BackupService,
    /// A result of [`RecoveryKey::parse_read_only`]. Its disk or directory is on this node.
    pub key: Option<&'a RecoveryKey>,
}

impl BackupService {
    pub(crate) fn own_source(&self) -> BackupSource<'_> {
        BackupSource { service: self, key: None }
    }
}

impl BackupSource<'_> {
    fn target_of_key(&self) -> Option<BackupTarget> {
        Some(BackupTarget { key: self.key?.clone(), node: self.service.cluster.own_name().to_owned() })
    }

    /// Returns the option with which a suggested command reads the same repository.
    pub(crate) fn key_option(&self) -> &'static str {
        if self.key.is_some() { " --key FILE" } else { "" }
    }

    pub(crate) fn repair_advice(&self) -> &'static str {
        match self.key {
            Some(_) => "This cluster does not repair the repository of a key",
            None => "`kube-config auto-backup check` repairs the repository",
        }
    }

    /// May interrupt a running backup. The oldest backup comes first.
    pub(crate) async fn list(&self, progress: &ProgressReporter) -> Result<Vec<BackupSnapshot>> {
        match self.key {
            Some(key) => self.service.host.list_snapshots(key, progress).await,
            None => self.service.list_for_restore(progress).await,
        }
    }

    pub(crate) async fn list_without_interrupting(
        &self,
        progress: &ProgressReporter,
    ) -> Result<Vec<BackupSnapshot>> {
        match self.key {
            Some(_) => self.list(progress).await,
            None => self.service.ask_leader(LeaderRequest::Command(AutoBackupRequest::List), progress).await,
        }
    }

    /// Returns a backup of the state in the format of `kube-config backup`. The settings come from the API, because this
    /// node may have no replica.
    pub(crate) async fn download_state(&self, state: &BackupSnapshot) -> Result<Vec<u8>> {
        if let Some(key) = self.key {
            return self.service.host.read_state(key, state).await;
        }
        let secret = SettingsSecret::read(&self.service.create_client().await?, SECRETS.published).await?;
        let (settings, id) = (secret.parse::<BackupSettings>(), state.id.clone());
        let target = settings.ok_or(AutoBackupError::Disabled)?.target;
        self.service.run_restic(&target, move |restic| restic.read_state(&id)).await
    }

    /// Returns the name of the former volume, and the files that the download lacks.
    pub(crate) async fn request_download(
        &self,
        request: DownloadRequest,
        progress: &ProgressReporter,
    ) -> Result<(String, BackupLosses)> {
        let download = async {
            let Some(target) = self.target_of_key() else {
                return self.service.ask_leader(LeaderRequest::Download(Box::new(request)), progress).await;
            };
            let node = request.node.clone();
            self.service
                .ask_node(&node, NodeRequest::DownloadVolume(NodeDownload { target, request }), progress)
                .await
        };
        Ok(match self.service.with_progress(progress, download).await? {
            DownloadReply::Intact(name) => (name, BackupLosses::default()),
            DownloadReply::Damaged(name, lost) => (name, lost),
        })
    }

    /// Runs restic on this node.
    pub(crate) async fn run_download<T: Send + 'static>(
        &self,
        progress: &ProgressReporter,
        work: impl FnOnce(&ResticSession) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let target = match self.target_of_key() {
            Some(target) => target,
            None => self.service.request_target().await?,
        };
        let result = self.service.with_progress(progress, self.service.run_restic(&target, work)).await;
        if result.as_ref().is_err_and(|error| error.cause() == FailureCause::Damaged) {
            self.report_damage().await?;
        }
        result
    }

    pub(crate) async fn report_damage(&self) -> Result<()> {
        match self.key {
            Some(_) => Ok(()),
            None => self.service.ask_leader(LeaderRequest::NoteDamage, &ProgressReporter::silent()).await,
        }
    }
}
