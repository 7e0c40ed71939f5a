//! Why a volume cannot be mounted, expanded or unmounted. Users see the texts in events.

use std::io;
use std::path::{Path, PathBuf};

use api_client::ApiError;
use grpc::{Code, GrpcError};

use crate::sources::SourceError;

#[derive(Debug, thiserror::Error)]
pub enum CsiError {
    #[error("driver name {0} not found in the list of registered CSI drivers: check its pod on this node")]
    DriverNotRegistered(String),
    #[error("{method} of the driver {driver} failed")]
    Call { driver: String, method: &'static str, source: GrpcError },
    #[error("the driver {driver} has no {mode} volumes: see volumeLifecycleModes of its CSIDriver")]
    UnsupportedLifecycleMode { driver: String, mode: &'static str },
    #[error("the volume is not attached to this node yet: {0}")]
    NotAttached(String),
    #[error("cannot {action}")]
    Api { action: &'static str, source: Box<ApiError> },
    #[error(transparent)]
    Source(SourceError),
    #[error("the key {key} of the Secret {secret} is not text, which CSI requires")]
    BinarySecret { secret: String, key: String },
    #[error("another volume of the pod is mounted in {0}: rename the inline volume")]
    TargetInUse(PathBuf),
    #[error("the node is shutting down")]
    NodeShutdown,
    #[error("the driver has left {0} mounted")]
    StillMounted(PathBuf),
    #[error("cannot {action} {path}")]
    File { action: &'static str, path: PathBuf, source: io::Error },
}

impl CsiError {
    /// The code with which the driver has refused a call.
    pub(crate) fn status_code(&self) -> Option<Code> {
        match self {
            Self::Call { source, .. } => source.status_code(),
            _ => None,
        }
    }

    /// Whether a failed call has ended in the driver. After other errors, it may still succeed.
    pub(crate) fn is_final(&self) -> bool {
        use Code::{Aborted, Cancelled, DeadlineExceeded, ResourceExhausted, Unavailable};
        self.status_code().is_some_and(|code| {
            ![Aborted, Cancelled, DeadlineExceeded, ResourceExhausted, Unavailable].contains(&code)
        })
    }
}

pub(crate) fn api_error(action: &'static str) -> impl FnOnce(ApiError) -> CsiError {
    move |source| CsiError::Api { action, source: Box::new(source) }
}

pub(crate) fn file_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> CsiError {
    move |source| CsiError::File { action, path: path.to_owned(), source }
}
