//! Lists and watches the objects of one kind for the cluster state.

use api_client::watch::{ListWatch, ListWatchError, ObjectEvent, SharedWatch};
use api_client::{ApiError, ResourceApi};
use k8s_openapi::api::core::v1::Pod;
use kube_core::Resource;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;

use crate::cache::cluster_state::Change;
use crate::cache::kind::{KindId, Object, TypedKind};
use crate::cache::metadata_index::parse_resource_version;

/// Sends the changes of one kind to `changes` until the receiver is dropped.
pub(crate) async fn list_watch<K>(
    kind: KindId,
    api: ResourceApi<K>,
    wrap: impl Fn(K) -> Object + Send,
    changes: mpsc::Sender<Change>,
) where
    K: Resource + Clone + DeserializeOwned + Send + 'static,
{
    let mut watch = ListWatch::new(api);
    let mut list = PendingList { kind, objects: Vec::new() };
    let mut is_served = true;
    loop {
        let event = tokio::select! {
            event = watch.next() => event,
            () = changes.closed() => return,
        };
        let change = match event {
            Ok(event) => {
                is_served = true;
                let event = event.map(|object| wrap(object).trimmed());
                list.convert_event(event, watch.list_resource_version())
            }
            // The API does not serve this kind. Treat it as a kind without objects.
            Err(ListWatchError::InitialListFailed(ApiError::Status(status)))
                if status.code == 404 && is_served =>
            {
                is_served = false;
                Some(Change::Listed { kind, version: 0, objects: Vec::new() })
            }
            Err(_) => None,
        };
        if let Some(change) = change
            && changes.send(change).await.is_err()
        {
            return;
        }
    }
}

/// Like [`list_watch`], for the pods of [`crate::watch_pods`], which are trimmed already.
pub(crate) async fn forward_pod_changes(mut pods: SharedWatch<Pod>, changes: mpsc::Sender<Change>) {
    let mut list = PendingList { kind: Pod::KIND, objects: Vec::new() };
    while let Some(event) = pods.next().await {
        if let Some(change) = list.convert_event(event.map(Object::Pod), pods.list_resource_version())
            && changes.send(change).await.is_err()
        {
            return;
        }
    }
}

/// The objects of a list that is not complete yet.
struct PendingList {
    kind: KindId,
    objects: Vec<Object>,
}

impl PendingList {
    /// Returns `None` for the events of a list, except for its last one.
    fn convert_event(&mut self, event: ObjectEvent<Object>, list_resource_version: &str) -> Option<Change> {
        match event {
            ObjectEvent::Init => self.objects.clear(),
            ObjectEvent::InitApply(object) => self.objects.push(object),
            ObjectEvent::InitDone => {
                // The cluster state needs the revision of the list, to distinguish deleted objects from
                // objects that were created after the list.
                let version = parse_resource_version(list_resource_version);
                return Some(Change::Listed {
                    kind: self.kind,
                    version,
                    objects: std::mem::take(&mut self.objects),
                });
            }
            ObjectEvent::Apply(object) => return Some(Change::Applied(object)),
            ObjectEvent::Delete(object) => return Some(Change::Deleted(object)),
        }
        None
    }
}
