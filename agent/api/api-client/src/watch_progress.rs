//! Tells when a component has applied everything that was written to the API up to a revision.
//!
//! ```text
//!     wait_until_applied(7) ──▶ each watch of the client reaches 7, by a change or a requested bookmark
//!                           ──▶ wait_until_checkpoint_is_due() wakes the component
//!                           ──▶ checkpoint(), the component's usual update, Checkpoint::mark_applied()
//! ```
//!
//! Nothing is requested from the API, and no component wakes up, while no caller waits.

use std::collections::BTreeMap;

use tokio::sync::watch;

/// How far the watches of one component have come, and what the component has applied. Each
/// [`ListWatch`](crate::watch::ListWatch) reports to the progress of its [`ApiClient`](crate::ApiClient). Clones share
/// the state.
#[derive(Clone, Debug, Default)]
pub struct WatchProgress(watch::Sender<ProgressState>);

#[derive(Debug, Default)]
struct ProgressState {
    /// Watches and requests are numbered in the order of their creation.
    next_id: u64,
    watches: BTreeMap<u64, WatchPosition>,
    /// The revisions for which callers wait.
    requests: BTreeMap<u64, u64>,
    last_checkpoint: Option<CheckpointPosition>,
    last_applied: Option<CheckpointPosition>,
}

#[derive(Debug)]
struct WatchPosition {
    name: String,
    /// The component has taken all events up to this revision. `None` before the first list.
    revision: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
struct CheckpointPosition {
    revision: u64,
    /// Watches and requests with lower numbers are older than the checkpoint.
    next_id: u64,
}

impl CheckpointPosition {
    /// An older checkpoint answers no request, because its result may be gone: the forwarder may have ended since then.
    fn answers(self, request_id: u64, revision: u64) -> bool {
        request_id < self.next_id && revision <= self.revision
    }
}

impl ProgressState {
    fn new_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id - 1
    }

    /// The revision of the slowest watch. `None` also while the component has not started its watches.
    fn received_revision(&self) -> Option<u64> {
        self.watches.values().map(|watch| watch.revision).min().flatten()
    }

    fn requested_revision(&self) -> Option<u64> {
        self.requests.values().copied().max()
    }

    fn is_checkpoint_due(&self) -> bool {
        self.requests.iter().any(|(&id, &revision)| {
            self.received_revision() >= Some(revision)
                && !self.last_checkpoint.is_some_and(|checkpoint| checkpoint.answers(id, revision))
        })
    }
}

impl WatchProgress {
    /// Waits until an update that the component began after this call has applied all changes up to `revision`. Returns the
    /// revision that the update has applied.
    pub async fn wait_until_applied(&self, revision: u64) -> u64 {
        let id = self.modify(|state| {
            let id = state.new_id();
            state.requests.insert(id, revision);
            id
        });
        let _request = RequestGuard { progress: self, id };
        let answer =
            |state: &ProgressState| state.last_applied.filter(|applied| applied.answers(id, revision));
        self.wait_for(answer).await.revision
    }

    /// The names of the watches that have not reached `revision`.
    pub fn watches_behind(&self, revision: u64) -> Vec<String> {
        let state = self.0.borrow();
        let watches = state.watches.values().filter(|watch| watch.revision < Some(revision));
        watches.map(|watch| watch.name.clone()).collect()
    }

    /// Waits until a caller needs an update of the component although no object may have changed. The component must then
    /// call [`Self::checkpoint`]. After a failed update this does not complete again, so the component schedules its own
    /// retry.
    pub async fn wait_until_checkpoint_is_due(&self) {
        self.wait_for(|state| state.is_checkpoint_due().then_some(())).await;
    }

    /// Records how far the watches have come. The component calls this before each update reads its objects.
    pub fn checkpoint(&self) -> Checkpoint {
        let position = self.modify(|state| {
            let revision = state.received_revision().filter(|_| !state.requests.is_empty());
            state.last_checkpoint =
                revision.map(|revision| CheckpointPosition { revision, next_id: state.next_id });
            state.last_checkpoint
        });
        Checkpoint(position.map(|position| (self.clone(), position)))
    }

    /// Keeps the component from catching up until the result is dropped, like a watch without a first list.
    pub fn hold(&self, name: &str) -> ProgressEntry {
        let id = self.modify(|state| {
            let id = state.new_id();
            state.watches.insert(id, WatchPosition { name: name.to_owned(), revision: None });
            // The update in progress lacks the objects of the new watch, so another one has to follow.
            state.last_checkpoint = None;
            id
        });
        ProgressEntry { progress: self.clone(), id }
    }

    fn modify<T>(&self, change: impl FnOnce(&mut ProgressState) -> T) -> T {
        let mut result = None;
        self.0.send_if_modified(|state| {
            result = Some(change(state));
            // Tasks only wait for states that have a request, so no task has to be woken while there is none.
            !state.requests.is_empty()
        });
        result.unwrap_or_else(|| unreachable!("send_if_modified calls its argument"))
    }

    async fn wait_for<T>(&self, find: impl Fn(&ProgressState) -> Option<T>) -> T {
        let mut states = self.0.subscribe();
        loop {
            let found = find(&states.borrow_and_update());
            if let Some(found) = found {
                return found;
            }
            // The wait cannot fail, because `self` holds the sender.
            let _ = states.changed().await;
        }
    }
}

/// Withdraws a request when its caller no longer waits.
struct RequestGuard<'a> {
    progress: &'a WatchProgress,
    id: u64,
}

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        self.progress.modify(|state| state.requests.remove(&self.id));
    }
}

/// The start of an update of a component. It can be sent to the task or thread that finishes the update.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Checkpoint(Option<(WatchProgress, CheckpointPosition)>);

impl Checkpoint {
    /// Whether a caller may wait for this checkpoint. If not, it can be dropped.
    pub fn is_awaited(&self) -> bool {
        self.0.is_some()
    }

    /// Reports that the update is in effect for the next packet.
    pub fn mark_applied(self) {
        let Some((progress, position)) = self.0 else { return };
        progress.modify(|state| {
            // An update can start watches, such as that of a Secret, whose objects it did not have.
            if state.watches.range(position.next_id..).next().is_none() {
                state.last_applied = Some(position);
            }
        });
    }
}

/// One watch in a [`WatchProgress`]. Dropping it removes the watch.
#[derive(Debug)]
#[must_use]
pub struct ProgressEntry {
    progress: WatchProgress,
    id: u64,
}

impl ProgressEntry {
    pub(crate) fn set_revision(&self, revision: Option<u64>) {
        self.progress.modify(|state| {
            if let Some(watch) = state.watches.get_mut(&self.id) {
                watch.revision = revision;
            }
        });
    }

    /// The highest revision for which a caller waits.
    pub(crate) fn requested_revision(&self) -> Option<u64> {
        self.progress.0.borrow().requested_revision()
    }

    pub(crate) async fn wait_for_request_after(&self, revision: Option<u64>) {
        self.progress.wait_for(|state| (state.requested_revision() > revision).then_some(())).await;
    }
}

impl Drop for ProgressEntry {
    fn drop(&mut self) {
        self.progress.modify(|state| state.watches.remove(&self.id));
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt;

    use super::*;

    fn watch_at(progress: &WatchProgress, name: &str, revision: u64) -> ProgressEntry {
        let watch = progress.hold(name);
        watch.set_revision(Some(revision));
        watch
    }

    fn is_due(progress: &WatchProgress) -> bool {
        progress.wait_until_checkpoint_is_due().now_or_never().is_some()
    }

    #[test]
    fn request_is_answered_when_the_slowest_watch_is_applied() {
        let progress = WatchProgress::default();
        let mut request = pin!(progress.wait_until_applied(7));
        assert_eq!(request.as_mut().now_or_never(), None);
        assert!(!is_due(&progress), "the component has not started");
        let (_services, slices) = (watch_at(&progress, "services", 9), watch_at(&progress, "slices", 6));
        assert!(!is_due(&progress));
        assert_eq!(progress.watches_behind(7), ["slices"]);
        let early_checkpoint = progress.checkpoint();
        slices.set_revision(Some(8));
        early_checkpoint.mark_applied();
        assert_eq!(request.as_mut().now_or_never(), None, "the update began without revision 7");
        assert!(is_due(&progress));
        let checkpoint = progress.checkpoint();
        assert!(!is_due(&progress), "a failing update must not be repeated in a busy loop");
        assert_eq!(request.as_mut().now_or_never(), None, "received is not applied");
        checkpoint.mark_applied();
        assert_eq!(request.now_or_never(), Some(8));
    }

    #[test]
    fn each_request_needs_a_later_update() {
        let progress = WatchProgress::default();
        let _services = watch_at(&progress, "services", 7);
        for _ in 0..2 {
            let mut request = pin!(progress.wait_until_applied(7));
            assert_eq!(request.as_mut().now_or_never(), None);
            assert!(is_due(&progress));
            progress.checkpoint().mark_applied();
            assert_eq!(request.now_or_never(), Some(7));
        }
    }

    #[test]
    fn update_that_starts_a_watch_is_incomplete() {
        let progress = WatchProgress::default();
        let _ingresses = watch_at(&progress, "ingresses", 7);
        let mut request = pin!(progress.wait_until_applied(7));
        assert_eq!(request.as_mut().now_or_never(), None);
        let checkpoint = progress.checkpoint();
        let _secret = watch_at(&progress, "secret", 7);
        checkpoint.mark_applied();
        assert_eq!(request.as_mut().now_or_never(), None);
        assert!(is_due(&progress));
        progress.checkpoint().mark_applied();
        assert_eq!(request.now_or_never(), Some(7));
    }

    #[test]
    fn abandoned_request_causes_no_work() {
        let progress = WatchProgress::default();
        let services = watch_at(&progress, "services", 7);
        assert_eq!(progress.wait_until_applied(7).now_or_never(), None);
        assert_eq!(services.requested_revision(), None);
        assert!(!is_due(&progress) && !progress.checkpoint().is_awaited());
    }
}
