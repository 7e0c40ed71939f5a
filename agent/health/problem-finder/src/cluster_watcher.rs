//! Watches the cluster, but only while a user views the status pages or another part lists the problems.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use api_client::watch::{ListWatch, ListWatchError, ObjectEvent};
use api_client::{ApiClient, ApiError, ResourceApi};
use cluster::raft_status::RaftStatus;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use jiff::Timestamp;
use problems::cluster_cache::{CachedRow, ClusterCache};
use problems::rows::{
    ClaimRow, CronJobRow, DaemonSetRow, DeploymentRow, EndpointSliceRow, EventRow, GatewayRow, HttpRouteRow,
    IngressRow, JobRow, KindAvailability, NodeRow, PodRow, ServiceRow, StatefulSetRow, VolumeRow,
};
use problems::text::sanitize_text;
use sys::Backoff;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::audience::{Audience, ViewerGuard};

/// Maximum time that a request waits for the first lists.
const FIRST_SYNC_TIMEOUT: Duration = Duration::from_secs(2);
/// Delays before a failed watch starts again. The delay doubles after each failure.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(250);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(4);
/// Time between the requests for a kind that is not installed, or that nodes may not list.
const MISSING_KIND_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Clones share the watches.
#[derive(Clone)]
pub struct ClusterWatcher(Arc<ClusterWatcherState>);

struct ClusterWatcherState {
    client: ApiClient,
    raft: watch::Receiver<RaftStatus>,
    audience: Audience,
    cluster_cache: watch::Sender<ClusterCache>,
}

impl ClusterWatcher {
    pub fn new(client: ApiClient, raft: watch::Receiver<RaftStatus>) -> Self {
        let (audience, cluster_cache) = Default::default();
        Self(Arc::new(ClusterWatcherState { client, raft, audience, cluster_cache }))
    }

    /// Starts the watches if they are not running.
    pub fn register_viewer(&self) -> ViewerGuard {
        let (viewer, must_start) = self.0.audience.register();
        if must_start {
            self.0.cluster_cache.send_modify(ClusterCache::start_sync);
            tokio::spawn(self.clone().run_watches());
        }
        viewer
    }

    /// The watches wait while the result exists.
    pub fn cache(&self) -> watch::Ref<'_, ClusterCache> {
        self.0.cluster_cache.borrow()
    }

    pub fn raft_status(&self) -> RaftStatus {
        self.0.raft.borrow().clone()
    }

    pub fn subscribe(&self) -> (watch::Receiver<ClusterCache>, watch::Receiver<RaftStatus>) {
        (self.0.cluster_cache.subscribe(), self.0.raft.clone())
    }

    /// Waits for the first lists of the API. After a timeout, the status says that the data is outdated.
    pub async fn wait_for_lists(&self) {
        let mut cache = self.0.cluster_cache.subscribe();
        // The result is dropped at once, because it locks the cache.
        let _ = timeout(FIRST_SYNC_TIMEOUT, cache.wait_for(ClusterCache::is_sync_finished)).await;
    }

    async fn run_watches(self) {
        // Unlike `join!`, this polls only the watch that has an event.
        let watches = FuturesUnordered::from_iter([
            self.watch_kind::<NodeRow>().boxed(),
            self.watch_kind::<PodRow>().boxed(),
            self.watch_kind::<ServiceRow>().boxed(),
            self.watch_kind::<EventRow>().boxed(),
            self.watch_kind::<DeploymentRow>().boxed(),
            self.watch_kind::<StatefulSetRow>().boxed(),
            self.watch_kind::<DaemonSetRow>().boxed(),
            self.watch_kind::<JobRow>().boxed(),
            self.watch_kind::<CronJobRow>().boxed(),
            self.watch_kind::<ClaimRow>().boxed(),
            self.watch_kind::<EndpointSliceRow>().boxed(),
            self.watch_kind::<VolumeRow>().boxed(),
            self.watch_kind::<IngressRow>().boxed(),
            self.watch_kind::<GatewayRow>().boxed(),
            self.watch_kind::<HttpRouteRow>().boxed(),
            self.follow_leader().boxed(),
        ]);
        let stop = || self.0.cluster_cache.send_modify(|cache| cache.stop_sync(Timestamp::now()));
        tokio::select! {
            () = watches.collect::<()>() => {}
            () = self.0.audience.wait_until_idle(stop) => {}
        }
    }

    /// Watches one kind forever. After a failure it lists again, because only a complete list proves that the
    /// API works.
    async fn watch_kind<R: CachedRow>(&self) {
        let mut failing_since: Option<Timestamp> = None;
        let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        loop {
            let mut events =
                pin!(ListWatch::new(ResourceApi::<R::Object>::all(self.0.client.clone())).into_stream());
            let error = loop {
                match events.next().await {
                    Some(Ok(event)) => {
                        if matches!(event, ObjectEvent::InitDone) {
                            failing_since = None;
                            backoff.reset();
                        }
                        self.0
                            .cluster_cache
                            .send_if_modified(|cache| R::cached_rows(cache).apply_event(event));
                    }
                    Some(Err(error)) => break Some(error),
                    None => break None,
                }
            };
            if error.as_ref().is_some_and(|error| is_expected_refusal(R::AVAILABILITY, error)) {
                self.0.cluster_cache.send_modify(|cache| {
                    R::cached_rows(cache).apply_event(ObjectEvent::Init);
                    R::cached_rows(cache).apply_event(ObjectEvent::InitDone);
                });
                failing_since = None;
                sleep(MISSING_KIND_RETRY_DELAY).await;
                continue;
            }
            // One failure is normal when the leader changes. Only a second failure in a row is reported.
            if let (Some(failure_time), Some(error)) = (failing_since, &error) {
                let reason = describe_watch_error(error);
                self.0
                    .cluster_cache
                    .send_modify(|cache| R::cached_rows(cache).mark_failed(failure_time, reason));
            }
            failing_since.get_or_insert_with(Timestamp::now);
            backoff.wait().await;
        }
    }

    /// Records whether Raft has a leader, and since when it has none.
    async fn follow_leader(&self) {
        let mut raft = self.0.raft.clone();
        raft.mark_changed();
        while raft.changed().await.is_ok() {
            let has_leader = raft.borrow_and_update().leader.is_some();
            self.0.cluster_cache.send_if_modified(|cache| cache.set_has_leader(has_leader, Timestamp::now()));
        }
    }
}

fn is_expected_refusal(availability: KindAvailability, error: &ListWatchError) -> bool {
    let ListWatchError::InitialListFailed(error) = error else { return false };
    availability == KindAvailability::MayBeMissing && error.status_code() == Some(404)
}

/// Describes an error in one sentence for the page. Details such as internal addresses are left out.
fn describe_watch_error(error: &ListWatchError) -> String {
    use ListWatchError::{InitialListFailed, WatchFailed, WatchStartFailed};
    match error {
        InitialListFailed(ApiError::Status(status))
        | WatchStartFailed(ApiError::Status(status))
        | WatchFailed(ApiError::Status(status)) => {
            format!("The API answers {} {}.", status.code, sanitize_text(&status.reason, 64))
        }
        _ => "The API does not answer.".to_owned(),
    }
}
