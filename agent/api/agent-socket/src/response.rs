//! What the agent sends while it executes a command: progress, and then a result or an error.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio_util::sync::{CancellationToken, DropGuard};

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum AgentResponseLine<T> {
    /// A message to the user about the progress of the request.
    Progress(String),
    /// What is wrong, and what to do.
    Error(String),
    /// Can follow an error. The code has its own line, because older clients refuse a second field in the error's line.
    Code(CommandErrorCode),
    Done(T),
}

/// The failures that a client handles in a special way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandErrorCode {
    /// The agent's version does not have this request.
    UnknownRequest,
    /// The node is in no cluster, or has not started.
    NodeNotRunning,
    /// The cluster was reached, and has said why the node cannot join.
    JoinRefused,
    SshKeyRefused,
    #[serde(other)]
    Other,
}

/// Why a command has failed. The client gets the code also if the handler adds context to this error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct CommandError {
    pub code: CommandErrorCode,
    pub message: String,
}

impl CommandErrorCode {
    pub fn with_message(self, message: impl Into<String>) -> CommandError {
        CommandError { code: self, message: message.into() }
    }
}

/// Sends the progress of a command to the user who runs it.
#[derive(Clone)]
pub struct ProgressReporter {
    send_line: Arc<dyn Fn(String) + Send + Sync>,
    disconnection: CancellationToken,
}

impl ProgressReporter {
    pub fn new(send_line: impl Fn(String) + Send + Sync + 'static) -> Self {
        Self { send_line: Arc::new(send_line), disconnection: CancellationToken::new() }
    }

    /// Discards the progress of work for which no user waits.
    pub fn silent() -> Self {
        Self::new(drop)
    }

    pub fn report(&self, text: impl Into<String>) {
        (self.send_line)(text.into());
    }

    /// Resolves when the user has disconnected, for example with Ctrl+C.
    pub async fn client_disconnected(&self) {
        self.disconnection.cancelled().await;
    }

    pub(crate) fn disconnect_on_drop(&self) -> DropGuard {
        self.disconnection.clone().drop_guard()
    }
}

impl fmt::Debug for ProgressReporter {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("ProgressReporter").finish_non_exhaustive()
    }
}
