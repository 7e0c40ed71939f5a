//! Watches Traefik's objects while their definitions are installed.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_client::watch::{ListWatch, ListWatchError, ObjectEvent};
use api_client::{ApiClient, ResourceApi};
use futures::StreamExt;
use futures::stream::{BoxStream, select_all, unfold};
use ingress_server::routing::namespaced_name::NamespacedName;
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
            let mut stores: Vec<KindStore> = kinds.iter().map(|_| KindStore::default()).collect();
            let mut events = select_all(kinds.iter().enumerate().map(|(index, kind)| {
                let events = ListWatch::new(traefik_api(&client, *kind, group)).optional().into_stream();
                events.map(move |event| (index, event)).boxed()
            }));
            loop {
                tokio::select! {
                    Some((index, event)) = events.next() => {
                        let is_changed = stores[index].apply(event, kinds[index], group);
                        if is_changed && stores.iter().all(|store| store.objects.is_some()) {
                            let objects = stores.iter().flat_map(|store| &store.objects).flat_map(BTreeMap::values);
                            publish(objects.cloned().collect());
                        }
                    }
                    change = api_changes.next() => if change.is_none() || api_service.state().is_empty() { break },
                }
            }
        }
        publish(Vec::new());
    }
}

/// The objects of one kind. `ObjectStore` cannot tell a refused list from a pending one.
#[derive(Default)]
struct KindStore {
    objects: Option<BTreeMap<NamespacedName, Arc<TraefikObject>>>,
    incomplete_list: BTreeMap<NamespacedName, Arc<TraefikObject>>,
}

impl KindStore {
    /// Returns whether the objects have changed.
    fn apply(
        &mut self,
        event: Result<ObjectEvent<DynamicObject>, ListWatchError>,
        kind: TraefikKind,
        group: &str,
    ) -> bool {
        match event.map(|event| event.map(|object| TraefikObject::new(kind, group, object))) {
            Ok(ObjectEvent::Init) => {
                self.incomplete_list.clear();
                return false;
            }
            Ok(ObjectEvent::InitApply(object)) => {
                self.incomplete_list.insert(object.name.clone(), object);
                return false;
            }
            Ok(ObjectEvent::InitDone) => self.objects = Some(std::mem::take(&mut self.incomplete_list)),
            Ok(ObjectEvent::Apply(object)) => {
                self.objects.get_or_insert_default().insert(object.name.clone(), object);
            }
            Ok(ObjectEvent::Delete(object)) => {
                self.objects.get_or_insert_default().remove(&object.name);
            }
            // The kind is not installed.
            Err(ListWatchError::InitialListFailed(error))
                if self.objects.is_none() && error.status_code() == Some(404) =>
            {
                self.objects = Some(BTreeMap::new());
            }
            Err(_) => return false,
        }
        true
    }
}
