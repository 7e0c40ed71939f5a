//! Watches Traefik's Middlewares while their definitions are installed.

use std::sync::Arc;

use api_client::watch::ListWatch;
use api_client::{ApiClient, ResourceApi};
use futures::StreamExt;
use futures::stream::{BoxStream, unfold};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use kube_core::{ApiResource, DynamicObject, GroupVersionKind};
use resources::rules::traefik_middlewares::MIDDLEWARE_GROUPS;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::watches::watched_store::start_watch;

const VERSION: &str = "v1alpha1";

/// The objects of each group, or `None` until they have been listed.
type GroupObjects = [Option<Vec<Arc<DynamicObject>>>; MIDDLEWARE_GROUPS.len()];

pub(crate) struct MiddlewareWatch {
    groups: watch::Receiver<GroupObjects>,
    _tasks: [AbortOnDropHandle<()>; MIDDLEWARE_GROUPS.len()],
}

impl MiddlewareWatch {
    /// Starts the watch. The stream yields an item after each change.
    pub fn start(client: &ApiClient) -> (Self, BoxStream<'static, ()>) {
        let (sender, groups) = watch::channel(GroupObjects::default());
        let tasks = std::array::from_fn(|index| {
            // This object exists while a definition of the group is installed.
            let selector = format!("metadata.name={VERSION}.{}", MIDDLEWARE_GROUPS[index]);
            let api_service = ListWatch::new(ResourceApi::all(client.clone())).with_field_selector(&selector);
            AbortOnDropHandle::new(tokio::spawn(watch_group(
                client.clone(),
                api_service,
                index,
                sender.clone(),
            )))
        });
        let changes = unfold(groups.clone(), |mut groups| async move {
            groups.changed().await.ok()?;
            Some(((), groups))
        });
        (Self { groups, _tasks: tasks }, changes.boxed())
    }

    /// Returns `None` until all objects have been listed once.
    pub fn current_objects(&self) -> Option<Vec<Arc<DynamicObject>>> {
        let groups: Option<Vec<_>> = self.groups.borrow().iter().cloned().collect();
        Some(groups?.concat())
    }
}

pub(crate) fn middleware_api(client: &ApiClient, group: &str) -> ResourceApi<DynamicObject> {
    let kind = GroupVersionKind::gvk(group, VERSION, "Middleware");
    ResourceApi::all_with(client.clone(), &ApiResource::from_gvk_with_plural(&kind, "middlewares"))
}

async fn watch_group(
    client: ApiClient,
    api_service: ListWatch<APIService>,
    index: usize,
    groups: watch::Sender<GroupObjects>,
) {
    let group = MIDDLEWARE_GROUPS[index];
    let publish = |objects| groups.send_modify(|groups| groups[index] = Some(objects));
    let (api_service, mut api_changes) = start_watch(api_service.optional());
    while api_changes.next().await.is_some() {
        if !api_service.state().is_empty() {
            let (store, mut changes) = start_watch(ListWatch::new(middleware_api(&client, group)).optional());
            loop {
                tokio::select! {
                    Some(()) = changes.next() => publish(store.state()),
                    change = api_changes.next() => if change.is_none() || api_service.state().is_empty() { break },
                }
            }
        }
        publish(Vec::new());
    }
}
