//! Caches all objects of one kind.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

use api_client::watch::{ObjectEvent, namespaced_name};
use kube_core::Resource;

pub(crate) type NamespacedName = (String, String);

/// All objects of one kind, as a watch reports them, or the part of each that the scheduler needs.
pub(crate) struct ObjectCache<T> {
    objects: BTreeMap<NamespacedName, Arc<T>>,
    initial_list: HashSet<NamespacedName>,
    pub(crate) has_synced: bool,
}

impl<T> Default for ObjectCache<T> {
    fn default() -> Self {
        Self { objects: BTreeMap::new(), initial_list: HashSet::new(), has_synced: false }
    }
}

impl<K: Resource> ObjectCache<K> {
    pub(crate) fn apply_event(&mut self, event: ObjectEvent<K>) {
        self.apply_event_with(event, Some);
    }
}

impl<T> ObjectCache<T> {
    /// Caches what `convert` returns for each object, and nothing for `None`.
    pub(crate) fn apply_event_with<K: Resource>(
        &mut self,
        event: ObjectEvent<K>,
        convert: impl Fn(K) -> Option<T>,
    ) {
        match event {
            ObjectEvent::Init => self.initial_list.clear(),
            ObjectEvent::InitApply(object) => {
                let key = namespaced_name(object.meta());
                self.initial_list.insert(key.clone());
                self.set(key, convert(object));
            }
            ObjectEvent::InitDone => {
                let listed_keys = std::mem::take(&mut self.initial_list);
                self.objects.retain(|key, _| listed_keys.contains(key));
                self.has_synced = true;
            }
            ObjectEvent::Apply(object) => self.set(namespaced_name(object.meta()), convert(object)),
            ObjectEvent::Delete(object) => self.set(namespaced_name(object.meta()), None),
        }
    }

    fn set(&mut self, key: NamespacedName, value: Option<T>) {
        match value {
            Some(value) => drop(self.objects.insert(key, Arc::new(value))),
            None => drop(self.objects.remove(&key)),
        }
    }

    pub(crate) fn get(&self, namespace: &str, name: &str) -> Option<&T> {
        self.objects.get(&(namespace.to_owned(), name.to_owned())).map(AsRef::as_ref)
    }

    pub(crate) fn get_shared(&self, namespace: &str, name: &str) -> Option<Arc<T>> {
        self.objects.get(&(namespace.to_owned(), name.to_owned())).cloned()
    }

    pub(crate) fn all(&self) -> Vec<Arc<T>> {
        self.objects.values().cloned().collect()
    }
}
