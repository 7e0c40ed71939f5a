//! Records whether a request has changed something. Then clients must not be told to repeat it.
//!
//! One request can write several objects, some of them in the name of the server. So the record belongs to the
//! task that handles the request, and not to a [`super::RequestContext`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

tokio::task_local! {
    static CURRENT_CHANGES: RequestChanges;
}

/// Whether a request has changed something, in the cluster's state or on another server.
#[derive(Clone, Default)]
pub(crate) struct RequestChanges(Arc<AtomicBool>);

impl RequestChanges {
    /// Handles a request and records its changes here.
    pub fn record_during<F: Future>(&self, request: F) -> impl Future<Output = F::Output> {
        CURRENT_CHANGES.scope(self.clone(), request)
    }

    pub fn has_any(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Records that the current request has changed something. Writes at the server's start belong to no request.
pub(crate) fn record_change() {
    let _ = CURRENT_CHANGES.try_with(|changes| changes.0.store(true, Ordering::Relaxed));
}
