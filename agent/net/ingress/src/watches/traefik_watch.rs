//! Watches Traefik's objects while their definitions are installed.

use std::sync::Arc;

use api_client::watch::{ListWatch, ObjectStore};
use api_client::{ApiClient, ResourceApi};
use futures::StreamExt;
use futures::stream::{BoxStream, select_all, unfold};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use kube_core::DynamicObject;
use resources::rules::traefik_middlewares::MIDDLEWARE_GROUPS;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::translate::traefik::objects::{TRAEFIK_VERSION, TraefikKind, TraefikObject, TraefikObjects};
use crate::watches::watched_store::start_watch;

/// The objects of each group, or `None` until they have been listed.
type GroupObjects = [Option<Vec<Arc<TraefikObject>>>; MIDDLEWARE_GROUPS.len()];

pub(crate) struct TraefikWatch {
    groups: watch::Receiver<GroupObjects>,
    _tasks: [AbortOnDropHandle<()>; MIDDLEWARE_GROUPS.len()],
}

impl TraefikWatch {
    /// Starts the watch. The stream yields an item after each change.
    pub fn start(client: &ApiClient, kinds: &'static [TraefikKind]) -> (Self, BoxStream<'static, ()>) {
        let (sender, groups) = watch::channel(GroupObjects::default());
        let tasks = std::array::from_fn(|index| {
            // The APIService exists while a definition of the group is installed.
            let selector = format!("metadata.name={TRAEFIK_VERSION}.{}", MIDDLEWARE_GROUPS[index]);
            let api_service = ListWatch::new(ResourceApi::all(client.clone())).with_field_selector(&selector);
            let task = watch_group(client.clone(), api_service, kinds, index, sender.clone());
            AbortOnDropHandle::new(tokio::spawn(task))
        });
        let changes = unfold(groups.clone(), |mut groups| async move {
            groups.changed().await.ok()?;
            Some(((), groups))
        });
        (Self { groups, _tasks: tasks }, changes.boxed())
    }

    /// Returns `None` until all kinds were listed or refused once. Any of them can protect the host of an Ingress.
    pub fn current_objects(&self) -> Option<TraefikObjects> {
        let groups: Option<Vec<_>> = self.groups.borrow().iter().cloned().collect();
        Some(groups?.into_iter().flatten().collect())
    }
}

pub(crate) fn traefik_api(client: &ApiClient, kind: TraefikKind, group: &str) -> ResourceApi<DynamicObject> {
    ResourceApi::all_with(client.clone(), &kind.api_resource(group))
}

async fn watch_group(
    client: ApiClient,
    api_service: ListWatch<APIService>,
    kinds: &[TraefikKind],
    index: usize,
    groups: watch::Sender<GroupObjects>,
) {
    let group = MIDDLEWARE_GROUPS[index];
    let publish = |objects| groups.send_modify(|groups| groups[index] = Some(objects));
    let (api_service, mut api_changes) = start_watch(api_service);
    while api_changes.next().await.is_some() {
        if !api_service.state().is_empty() {
            let stores = Vec::from_iter(kinds.iter().map(|_| ObjectStore::default()));
            let mut changes = select_all(kinds.iter().zip(&stores).map(|(&kind, store)| {
                let convert = move |object| TraefikObject::new(kind, group, object);
                ListWatch::new(traefik_api(&client, kind, group)).store_converted_in(store, convert).boxed()
            }));
            loop {
                tokio::select! {
                    Some(()) = changes.next() => if stores.iter().all(ObjectStore::is_ready) {
                        publish(stores.iter().flat_map(ObjectStore::state).collect());
                    },
                    change = api_changes.next() => if change.is_none() || api_service.state().is_empty() { break },
                }
            }
        }
        publish(Vec::new());
    }
}
