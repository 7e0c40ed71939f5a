//! The reasons why a helper process cannot start a container, or a command in it. The message with its causes
//! is shown in the pod's status.

use std::io;

use libcontainer::error::LibcontainerError;

use crate::container::spec::exec_user::ExecUserError;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ProcessStartError {
    #[error("{step}")]
    Step { step: String, source: io::Error },
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    UserNotFound(#[from] ExecUserError),
    #[error(transparent)]
    Libcontainer(#[from] Box<LibcontainerError>),
    #[error("libcontainer returned no PID")]
    NoPid,
    #[error("the container's config.json has no process")]
    NoProcessInSpec,
    /// The new process has reported why it cannot execute the program.
    #[error("{0}")]
    ExecFailed(String),
}

impl From<LibcontainerError> for ProcessStartError {
    fn from(error: LibcontainerError) -> Self {
        Box::new(error).into()
    }
}

/// Adds to an I/O error what has failed: `open(path).map_err(failed_step("open the log"))`.
pub(crate) fn failed_step<E: Into<io::Error>>(
    step: impl Into<String>,
) -> impl FnOnce(E) -> ProcessStartError {
    move |error| ProcessStartError::Step { step: step.into(), source: error.into() }
}
