//! Why a namespace cannot be restored.

use api_client::ApiError;

/// The text is shown to the user.
#[derive(Debug, thiserror::Error)]
pub enum NamespaceRestoreError {
    #[error(
        "{0} has the cluster's own settings and keys, so it cannot return to a backup as a whole. `kube-config \
         auto-backup objects --namespace {0} KIND/NAME` prints an object for `kubectl apply`"
    )]
    SystemNamespace(String),
    #[error(
        "{0} is still being deleted. `kube-config info` and `kubectl describe` say what the deletion waits for"
    )]
    BeingDeleted(String),
    #[error(
        "the backup lacks the data of {}. If `kube-config volume ls` lists the deleted data, type `kube-config volume \
         undelete CLAIM` and repeat this command. Otherwise choose another backup with --at, or add --allow-empty to \
         start with empty volumes",
        .0.join(", ")
    )]
    DataLost(Vec<String>),
    #[error(
        "the claim {0} has been created again with another kind of volume, which cannot get the backup: delete the \
         claim first"
    )]
    UnsuitableClaim(String),
    #[error(
        "a restore of all objects of {0} is unfinished: `kube-config info` says how to continue it or to give it up"
    )]
    OtherRestoreUnfinished(String),
    #[error("the backup has no such object. It has these {0}")]
    NoSuchObject(String),
    #[error("{0} is damaged in this backup: choose another backup with --at")]
    Unreadable(String),
    #[error("cannot write YAML")]
    Yaml(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("another command has taken over or ended this restore")]
    TakenOver,
    /// The message of the API is part of the text, because the chain of an [`ApiError`] repeats that message.
    #[error("cannot restore {object}: {}", error.user_message())]
    Api { object: String, error: ApiError },
}

pub(crate) type Result<T, E = NamespaceRestoreError> = std::result::Result<T, E>;
