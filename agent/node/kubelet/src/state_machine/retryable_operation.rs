//! An operation of a pod's state machine that has to succeed once.

use std::time::Duration;

use sys::Backoff;

use crate::error_message::ErrorMessage;
use crate::state_machine::types::KubeletClocks;

/// The state of an operation that has to succeed once and is retried after a failure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum OperationState {
    NotStarted,
    InProgress,
    Done,
    Failed { message: ErrorMessage, retry_at: Duration },
}

const INITIAL_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);

impl OperationState {
    fn is_due(&self, now: KubeletClocks) -> bool {
        match self {
            OperationState::NotStarted => true,
            OperationState::Failed { retry_at, .. } => now.monotonic >= *retry_at,
            OperationState::InProgress | OperationState::Done => false,
        }
    }

    pub(crate) fn retry_time(&self) -> Option<Duration> {
        match self {
            OperationState::Failed { retry_at, .. } => Some(*retry_at),
            _ => None,
        }
    }
}

/// An operation that is retried with growing delays.
#[derive(Clone, Debug)]
pub(crate) struct RetryableOperation {
    pub(crate) state: OperationState,
    backoff: Backoff,
}

impl RetryableOperation {
    pub(crate) fn new(is_done: bool) -> RetryableOperation {
        RetryableOperation {
            state: if is_done { OperationState::Done } else { OperationState::NotStarted },
            backoff: Backoff::new(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY),
        }
    }

    pub(crate) fn begin_if_due(&mut self, now: KubeletClocks) -> bool {
        if !self.state.is_due(now) {
            return false;
        }
        self.state = OperationState::InProgress;
        true
    }

    pub(crate) fn finish(&mut self, now: KubeletClocks, result: Result<(), ErrorMessage>) {
        match result {
            Ok(()) => *self = RetryableOperation::new(true),
            Err(message) => {
                let retry_at = now.monotonic + self.backoff.next_delay();
                self.state = OperationState::Failed { message, retry_at };
            }
        }
    }

    /// Repeats a failed operation now. One that is in progress is repeated soon if it fails.
    pub(crate) fn skip_retry_delay(&mut self) {
        self.backoff.reset();
        if let OperationState::Failed { retry_at, .. } = &mut self.state {
            *retry_at = Duration::ZERO;
        }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.state == OperationState::Done
    }
}
