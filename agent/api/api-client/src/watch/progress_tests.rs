//! Tests of how watches reach a requested revision. Tokio's clock is paused.

use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::json;
use tokio_util::task::AbortOnDropHandle;

use super::*;
use crate::WatchProgress;
use crate::testing::{FakeApiServer, RequestFault};

/// A component that counts the lists of its watch.
struct TestComponent {
    progress: WatchProgress,
    lists: tokio::sync::watch::Receiver<u32>,
    _task: AbortOnDropHandle<()>,
}

impl TestComponent {
    /// Returns when the component is idle.
    async fn start(api: &FakeApiServer, configure: fn(ListWatch<ConfigMap>) -> ListWatch<ConfigMap>) -> Self {
        let (client, (list_count, lists)) = (api.client(), tokio::sync::watch::channel(0));
        let progress = client.progress().clone();
        let mut events = configure(ListWatch::new(ResourceApi::all(client.clone()))).into_stream().boxed();
        let task = tokio::spawn(async move {
            loop {
                tokio::select! {
                    event = events.next() => if matches!(event, Some(Ok(ObjectEvent::InitDone))) {
                        list_count.send_modify(|count| *count += 1);
                    },
                    () = client.progress().wait_until_checkpoint_is_due() => client.progress().checkpoint().mark_applied(),
                }
            }
        });
        sleep(Duration::from_secs(10)).await;
        Self { progress, lists, _task: AbortOnDropHandle::new(task) }
    }

    async fn applied_revision(&self, revision: u64) -> Option<u64> {
        timeout(Duration::from_secs(30), self.progress.wait_until_applied(revision)).await.ok()
    }
}

fn write_other_kind(api: &FakeApiServer) -> u64 {
    api.put_object("secrets", json!({"metadata": {"name": "a"}}));
    api.lock_state().revision
}

#[tokio::test(start_paused = true)]
async fn quiet_kind_needs_one_request_and_only_when_asked() {
    let api = FakeApiServer::new();
    let component = TestComponent::start(&api, |watch| watch).await;
    let revision = write_other_kind(&api);
    sleep(Duration::from_secs(60)).await;
    assert_eq!(api.lock_state().request_count, 2, "a list and a watch");
    for _ in 0..2 {
        assert_eq!(component.applied_revision(revision).await, Some(revision));
        sleep(Duration::from_secs(60)).await;
        assert_eq!((api.lock_state().request_count, *component.lists.borrow()), (3, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn older_leader_causes_a_new_list() {
    let api = FakeApiServer::new();
    api.lock_state().ignores_bookmark_requests = true;
    let component = TestComponent::start(&api, |watch| watch).await;
    let revision = write_other_kind(&api);
    assert_eq!(component.applied_revision(revision).await, Some(revision));
    assert_eq!(*component.lists.borrow(), 2);
}

/// An empty store of NetworkPolicies would allow all traffic.
#[tokio::test(start_paused = true)]
async fn refused_list_does_not_mean_that_there_are_no_objects() {
    let api = FakeApiServer::new();
    for (code, is_kind_missing) in [(403, false), (404, true), (503, false)] {
        api.set_fault("configmaps", Some(RequestFault::Status(code)));
        let watch = || ListWatch::<ConfigMap>::new(ResourceApi::all(api.client()));
        let (required, optional) = (ObjectStore::default(), ObjectStore::default());
        let changes = futures::stream::select(
            watch().store_in(&required),
            watch().store_converted_in(&optional, Arc::new),
        );
        timeout(Duration::from_secs(30), changes.count()).await.unwrap_err();
        assert_eq!((required.is_ready(), optional.is_ready()), (false, is_kind_missing), "{code}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_an_optional_kind_may_be_refused() {
    let api = FakeApiServer::new();
    let revision = write_other_kind(&api);
    for (code, expected) in [(403, Some(revision)), (404, Some(revision)), (503, None)] {
        api.set_fault("configmaps", Some(RequestFault::Status(code)));
        let optional = TestComponent::start(&api, ListWatch::optional).await;
        assert_eq!(optional.applied_revision(revision).await, expected, "{code}");
        let required = TestComponent::start(&api, |watch| watch).await;
        assert_eq!(required.applied_revision(revision).await, None, "{code}");
        assert_eq!(required.progress.watches_behind(revision), ["configmaps"]);
    }
}

#[tokio::test(start_paused = true)]
async fn event_counts_only_after_the_component_has_handled_it() {
    let api = FakeApiServer::new();
    api.put_object("configmaps", json!({"metadata": {"name": "a"}}));
    let client = api.client();
    let mut watch = ListWatch::<ConfigMap>::new(ResourceApi::all(client.clone()));
    while !matches!(watch.next().await, Ok(ObjectEvent::InitDone)) {}
    assert_eq!(client.progress().watches_behind(1), ["configmaps"]);
    assert!(timeout(Duration::from_secs(1), watch.next()).await.is_err());
    assert!(client.progress().watches_behind(1).is_empty());
}
