//! Why a backup or a restore has failed.

use std::io;

use agent_socket::{CommandError, CommandErrorCode};
use local_volumes::{LocalVolumeError, SplitDatabaseError};
use volume_copy::CopyError;

use crate::rules::failure::{BackupFailure, FailureCause};
use crate::rules::recovery_key::RecoveryKeyError;

/// The text is shown to the user.
#[derive(Debug, thiserror::Error)]
pub enum AutoBackupError {
    #[error(
        "nightly backups are off: `kube-config auto-backup enable TARGET` turns them on. To restore from the backups of \
         another cluster, add --key FILE"
    )]
    Disabled,
    #[error(
        "the target has the backups of an earlier setup. To continue them, type `kube-config auto-backup enable --key \
         FILE` with their recovery key. Otherwise choose an empty directory"
    )]
    UnknownRepository,
    #[error(
        "the target has the backups of another cluster, which stay unchanged: choose an empty directory for this cluster. \
         `kube-config auto-backup restore --key FILE --claims --images --home-ca` takes over the data of that cluster"
    )]
    OtherCluster,
    #[error(
        "the target of this recovery key has no backups. Check the key, and the disk or the server. To begin new backups, \
         type `kube-config auto-backup enable TARGET`"
    )]
    KeyWithoutRepository,
    #[error("{0:?} is not {1}")]
    InvalidValue(String, &'static str),
    #[error("the backup lacks {0}")]
    Incomplete(String),
    #[error("the cluster has no leader at the moment: try again")]
    NoLeader,
    #[error("a restore, a new leader or a new target has interrupted the work: try again")]
    Interrupted,
    #[error("the connection to {node} has failed. The node may be off or need an upgrade")]
    Connection { node: String, source: io::Error },
    #[error(
        "this backup has no {0:?}. Leave out the directory at which pods mount the volume, or choose another day with --at"
    )]
    PathNotSaved(String),
    #[error(transparent)]
    SplitDatabase(#[from] SplitDatabaseError),
    #[error("{0}")]
    NoRoomForDownload(String),
    #[error(transparent)]
    DiskSpace(#[from] disk_space::DiskSpaceError),
    #[error("cannot {action}")]
    Io { action: &'static str, source: io::Error },
    #[error("cannot use {path}")]
    File { path: std::path::PathBuf, source: io::Error },
    #[error("cannot use the API")]
    Api(#[from] api_client::ApiError),
    #[error("a message of restic or of another node is invalid")]
    InvalidMessage(#[from] serde_json::Error),
    #[error(transparent)]
    NotPublished(#[from] cluster_settings::NotPublishedError),
    #[error(transparent)]
    Key(#[from] RecoveryKeyError),
    #[error(transparent)]
    Volume(#[from] LocalVolumeError),
    #[error(transparent)]
    Failed(#[from] BackupFailure),
}

pub(crate) type Result<T> = std::result::Result<T, AutoBackupError>;

impl From<FailureCause> for AutoBackupError {
    fn from(cause: FailureCause) -> Self {
        cause.with_detail("").into()
    }
}

impl From<AutoBackupError> for CommandError {
    fn from(error: AutoBackupError) -> Self {
        let code = match error.cause() {
            FailureCause::SshKeyRefused => CommandErrorCode::SshKeyRefused,
            _ => CommandErrorCode::Other,
        };
        code.with_message(sys::format_error_chain(&error))
    }
}

impl AutoBackupError {
    pub(crate) fn cause(&self) -> FailureCause {
        match self {
            Self::Failed(failure) => failure.cause,
            Self::Connection { .. } => FailureCause::NodeSilent,
            Self::Volume(LocalVolumeError::Copy(CopyError::DiskFull(_))) => FailureCause::NodeDiskFull,
            Self::Volume(LocalVolumeError::Copy(CopyError::TooManyChanges | CopyError::Changed(_))) => {
                FailureCause::TooManyChanges
            }
            _ => FailureCause::Other,
        }
    }

    pub(crate) fn to_failure(&self) -> BackupFailure {
        match self {
            Self::Failed(failure) => failure.clone(),
            Self::Connection { .. } => self.cause().with_detail(self.to_string()),
            error => error.cause().with_detail(sys::format_error_chain(error)),
        }
    }
}

pub(crate) fn io_error<E: Into<io::Error>>(action: &'static str) -> impl Fn(E) -> AutoBackupError {
    move |source| AutoBackupError::Io { action, source: source.into() }
}
