//! An operation of a pod's state machine that has to succeed once.

use std::time::Duration;

use crate::error_message::ErrorMessage;
use crate::state_machine::types::ClockReading;

/// The state of an operation that has to succeed once and is retried after a failure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum OperationState {
    NotStarted,
    InProgress,
    Done,
    Failed { message: ErrorMessage, retry_at: Duration, delay: Duration },
}

const INITIAL_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);

impl OperationState {
    fn is_due(&self, now: ClockReading) -> bool {
        match self {
            OperationState::NotStarted => true,
            OperationState::Failed { retry_at, .. } => now.monotonic >= *retry_at,
            OperationState::InProgress | OperationState::Done => false,
        }
    }

    fn set_failed(&mut self, now: ClockReading, message: ErrorMessage, last_delay: Option<Duration>) {
        let delay = last_delay.map_or(INITIAL_RETRY_DELAY, |delay| (delay * 2).min(MAX_RETRY_DELAY));
        *self = OperationState::Failed { message, retry_at: now.monotonic + delay, delay };
    }

    pub(crate) fn retry_time(&self) -> Option<Duration> {
        match self {
            OperationState::Failed { retry_at, .. } => Some(*retry_at),
            _ => None,
        }
    }
}

/// An operation that is retried with growing delays. The last delay is kept during a retry, so that the next
/// failure can double it.
#[derive(Clone, Debug)]
pub(crate) struct RetryableOperation {
    pub(crate) state: OperationState,
    last_delay: Option<Duration>,
}

impl RetryableOperation {
    pub(crate) fn new(is_done: bool) -> RetryableOperation {
        RetryableOperation {
            state: if is_done { OperationState::Done } else { OperationState::NotStarted },
            last_delay: None,
        }
    }

    pub(crate) fn begin_if_due(&mut self, now: ClockReading) -> bool {
        if !self.state.is_due(now) {
            return false;
        }
        if let OperationState::Failed { delay, .. } = self.state {
            self.last_delay = Some(delay);
        }
        self.state = OperationState::InProgress;
        true
    }

    pub(crate) fn finish(&mut self, now: ClockReading, result: Result<(), ErrorMessage>) {
        match result {
            Ok(()) => *self = RetryableOperation::new(true),
            Err(message) => self.state.set_failed(now, message, self.last_delay),
        }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.state == OperationState::Done
    }
}
