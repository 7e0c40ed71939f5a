//! Why the writes of a reconcile fail.

use std::error::Error;

use api_client::ApiError;

use crate::cache::kind::KindId;

/// Why a write failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApiWriteError {
    #[error("{0}")]
    Api(#[source] ApiError),
    #[error("{0} still exists")]
    StillExists(String),
    /// The API contradicts the cache. The watch delivers the change soon.
    #[error("{0} has changed since it was read")]
    OutdatedCache(String),
    /// The cluster state contains no objects of the namespace, but the API does. They are of a kind that is not
    /// watched yet.
    #[error("namespace {namespace} still has {plural}")]
    NamespaceNotEmpty { namespace: String, plural: String },
    /// An action of a controller failed.
    #[error("{source}")]
    Action {
        /// For status conditions, in upper camel case.
        reason: &'static str,
        source: Box<dyn Error + Send + Sync>,
    },
    #[error("cannot convert object from or to JSON: {0}")]
    InvalidJson(#[source] serde_json::Error),
    #[error("unknown kind {0:?}")]
    UnknownKind(KindId),
}

impl ApiWriteError {
    /// The HTTP status code, if the API responded.
    pub(crate) fn status_code(&self) -> Option<u16> {
        match self {
            Self::Api(error) => error.status_code(),
            _ => None,
        }
    }

    /// Whether another client changed the object first. The key is reconciled again, and no failure is
    /// reported.
    pub(crate) fn is_conflict(&self) -> bool {
        matches!(self, Self::OutdatedCache(_)) || self.status_code() == Some(409)
    }

    /// The number of seconds that the API server asks clients to wait before the next attempt.
    pub(crate) fn retry_after_seconds(&self) -> Option<u32> {
        match self {
            Self::Api(ApiError::Status(status)) => {
                status.details.as_ref().map(|d| d.retry_after_seconds).filter(|s| *s > 0)
            }
            _ => None,
        }
    }

    /// The reason for status conditions.
    pub(crate) fn reason(&self) -> &'static str {
        match self {
            Self::Action { reason, .. } => reason,
            _ => "FailedCreate",
        }
    }

    /// The message for status conditions and events.
    pub(crate) fn display_message(&self) -> String {
        match self {
            Self::Api(ApiError::Status(status)) => status.message.clone(),
            error => error.to_string(),
        }
    }
}
