//! A local copy of all objects of a kind.

use std::collections::HashMap;
use std::sync::Arc;

use kube_core::{ObjectMeta, Resource};
use tokio::sync::watch;

use crate::watch::ObjectEvent;

/// Objects by namespace and name.
pub(crate) type ObjectsByName<K> = HashMap<(String, String), Arc<K>>;

/// Returns the key under which caches store an object. The namespace of a cluster-scoped object is empty.
pub fn namespaced_name(meta: &ObjectMeta) -> (String, String) {
    (meta.namespace.clone().unwrap_or_default(), meta.name.clone().unwrap_or_default())
}

/// The local copy of the objects that a [`ListWatch`](crate::watch::ListWatch) keeps up to date. Clones share it.
#[derive(Debug)]
pub struct ObjectStore<K>(Arc<watch::Sender<Option<ObjectsByName<K>>>>);

impl<K> Clone for ObjectStore<K> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<K> Default for ObjectStore<K> {
    fn default() -> Self {
        Self(Arc::new(watch::Sender::new(None)))
    }
}

impl<K> ObjectStore<K> {
    /// All objects, in no particular order. Empty until the first list is complete.
    pub fn state(&self) -> Vec<Arc<K>> {
        self.0.borrow().iter().flat_map(HashMap::values).cloned().collect()
    }

    /// Whether the first list is complete.
    pub fn is_ready(&self) -> bool {
        self.0.borrow().is_some()
    }

    /// Waits until the first list is complete.
    pub async fn wait_until_ready(&self) {
        // The wait cannot fail, because `self` holds the sender, which keeps the channel open.
        let _ = self.0.subscribe().wait_for(Option::is_some).await;
    }
}

impl<K> ObjectStore<K> {
    /// Lets a kind that is not installed count as a complete, empty list. Returns whether the store changed.
    pub(crate) fn mark_kind_missing(&self) -> bool {
        self.0.send_if_modified(|objects| objects.is_none() && objects.replace(HashMap::new()).is_none())
    }

    /// Applies an event and returns whether the store changed. The objects of an incomplete list are
    /// collected in `listed_objects`.
    pub(crate) fn apply_event<T: Resource>(
        &self,
        event: ObjectEvent<T>,
        listed_objects: &mut ObjectsByName<K>,
        convert: impl Fn(T) -> Arc<K>,
    ) -> bool {
        let key = |object: &T| namespaced_name(object.meta());
        match event {
            ObjectEvent::Init => {
                listed_objects.clear();
                return false;
            }
            ObjectEvent::InitApply(object) => {
                listed_objects.insert(key(&object), convert(object));
                return false;
            }
            ObjectEvent::InitDone => drop(self.0.send_replace(Some(std::mem::take(listed_objects)))),
            ObjectEvent::Apply(object) => self.0.send_modify(|objects| {
                objects.get_or_insert_default().insert(key(&object), convert(object));
            }),
            ObjectEvent::Delete(object) => self.0.send_modify(|objects| {
                objects.get_or_insert_default().remove(&key(&object));
            }),
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ConfigMap;

    use super::*;

    fn config_map(name: &str, version: &str) -> ConfigMap {
        let mut map = ConfigMap::default();
        map.metadata.name = Some(name.to_owned());
        map.metadata.resource_version = Some(version.to_owned());
        map
    }

    #[test]
    fn list_replaces_the_objects_when_it_is_complete() {
        let (store, mut listed_objects) = (ObjectStore::default(), ObjectsByName::default());
        let names = |store: &ObjectStore<ConfigMap>| {
            let mut names: Vec<_> = store
                .state()
                .iter()
                .map(|map| {
                    format!(
                        "{}{}",
                        map.metadata.name.as_ref().unwrap(),
                        map.metadata.resource_version.as_ref().unwrap()
                    )
                })
                .collect();
            names.sort();
            names.join(" ")
        };
        let steps = [
            (ObjectEvent::Init, false, "", false),
            (ObjectEvent::InitApply(config_map("a", "1")), false, "", false),
            (ObjectEvent::InitDone, true, "a1", true),
            (ObjectEvent::Apply(config_map("b", "2")), true, "a1 b2", true),
            (ObjectEvent::Apply(config_map("a", "3")), true, "a3 b2", true),
            (ObjectEvent::Delete(config_map("b", "4")), true, "a3", true),
            (ObjectEvent::Init, false, "a3", true),
            (ObjectEvent::InitApply(config_map("x", "5")), false, "a3", true),
            // The list is interrupted and starts again.
            (ObjectEvent::Init, false, "a3", true),
            (ObjectEvent::InitApply(config_map("c", "6")), false, "a3", true),
            (ObjectEvent::InitDone, true, "c6", true),
        ];
        for (event, has_changed, expected, is_ready) in steps {
            let step = format!("{event:?}");
            assert_eq!(store.apply_event(event, &mut listed_objects, Arc::new), has_changed, "{step}");
            assert_eq!((names(&store).as_str(), store.is_ready()), (expected, is_ready), "{step}");
        }
    }
}
