//! Keeps a local copy of all objects of a kind.

use api_client::watch::{ListWatch, ObjectStore};
use futures::StreamExt;
use futures::stream::BoxStream;
use kube_core::Resource;
use serde::de::DeserializeOwned;

/// Watches all objects of a kind. The store keeps its objects while the API is unavailable.
pub(crate) fn start_watch<K>(objects: ListWatch<K>) -> (ObjectStore<K>, BoxStream<'static, ()>)
where
    K: Resource + Clone + DeserializeOwned + Send + Sync + 'static,
{
    let store = ObjectStore::default();
    let changes = objects.store_in(&store);
    (store, changes.boxed())
}
