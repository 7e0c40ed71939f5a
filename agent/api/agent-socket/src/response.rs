//! What the agent sends while it executes a command: progress, and then a result or an error.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::byte_progress::ByteProgress;

/// A client asks for [`ProgressMessage::Bytes`] with this header, because older clients refuse those lines.
pub(crate) const BYTE_PROGRESS_HEADER: &str = "bramble-byte-progress";
pub const BYTE_PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, PartialEq, Eq)]
pub enum ProgressMessage {
    Text(String),
    /// Replaces the previous numbers. `None` says that the measured transfer has ended.
    Bytes(Option<ByteProgress>),
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum AgentResponseLine<T> {
    /// A message to the user about the progress of the request.
    Progress(String),
    Bytes(Option<ByteProgress>),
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
    /// `None` if the user does not see the bytes of transfers.
    send_bytes: Option<Arc<dyn Fn(Option<ByteProgress>) + Send + Sync>>,
    disconnection: CancellationToken,
}

impl ProgressReporter {
    pub fn new(send_line: impl Fn(String) + Send + Sync + 'static) -> Self {
        Self { send_line: Arc::new(send_line), send_bytes: None, disconnection: CancellationToken::new() }
    }

    #[must_use]
    pub fn sending_bytes(self, send_bytes: impl Fn(Option<ByteProgress>) + Send + Sync + 'static) -> Self {
        Self { send_bytes: Some(Arc::new(send_bytes)), ..self }
    }

    /// Discards the progress of work for which no user waits.
    pub fn silent() -> Self {
        Self::new(drop)
    }

    pub fn report(&self, text: impl Into<String>) {
        (self.send_line)(text.into());
    }

    pub fn report_bytes(&self, progress: Option<ByteProgress>) {
        self.send_bytes.iter().for_each(|send| send(progress));
    }

    /// Runs `work`. While the user sees the bytes of transfers, this also runs `report`, which reports them.
    pub async fn with_bytes<T>(&self, report: impl Future, work: impl Future<Output = T>) -> T {
        let report = async {
            self.disconnection.run_until_cancelled(report).await;
            std::future::pending().await
        };
        let result = tokio::select! {
            result = work => result,
            result = report, if self.send_bytes.is_some() => result,
        };
        self.report_bytes(None);
        result
    }

    /// Reports the results of `read` until the future is dropped.
    pub async fn poll_bytes<F: Future<Output = Option<ByteProgress>>>(&self, read: impl Fn() -> F) {
        let mut previous = None;
        loop {
            let progress = read().await;
            // An idle node stays silent, so that it does not erase the numbers of another node.
            if progress.or(previous).is_some() {
                self.report_bytes(progress);
            }
            previous = progress;
            tokio::time::sleep(BYTE_PROGRESS_INTERVAL).await;
        }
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
