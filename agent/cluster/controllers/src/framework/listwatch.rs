//! Lists and watches the objects of one kind for the cluster state.

use api_client::watch::{ListWatch, ListWatchError, ObjectEvent};
use api_client::{ApiError, ResourceApi};
use kube_core::Resource;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;

use crate::cache::cluster_state::Change;
use crate::cache::kind::{KindId, Object};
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
    let mut objects = Vec::new();
    let mut is_served = true;
    loop {
        let event = tokio::select! {
            event = watch.next() => event,
            () = changes.closed() => return,
        };
        let change = match event {
            Ok(ObjectEvent::Init) => {
                objects.clear();
                continue;
            }
            Ok(ObjectEvent::InitApply(object)) => {
                objects.push(wrap(object).trimmed());
                continue;
            }
            Ok(ObjectEvent::InitDone) => {
                is_served = true;
                // The cluster state needs the revision of the list, to distinguish deleted objects from
                // objects that were created after the list.
                let version = parse_resource_version(watch.list_resource_version());
                Change::Listed { kind, version, objects: std::mem::take(&mut objects) }
            }
            Ok(ObjectEvent::Apply(object)) => Change::Applied(wrap(object).trimmed()),
            Ok(ObjectEvent::Delete(object)) => Change::Deleted(wrap(object).trimmed()),
            // The API does not serve this kind. Treat it as a kind without objects.
            Err(ListWatchError::InitialListFailed(ApiError::Status(status)))
                if status.code == 404 && is_served =>
            {
                is_served = false;
                Change::Listed { kind, version: 0, objects: Vec::new() }
            }
            Err(_) => continue,
        };
        if changes.send(change).await.is_err() {
            return;
        }
    }
}
