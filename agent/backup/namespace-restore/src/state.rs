//! The objects in one state of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use resources::encoding::yaml::write_document;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::error::{NamespaceRestoreError, Result};
use crate::object::{
    CLAIMS, CONFIG_MAPS, GroupResource, MARKER_NAME, NAMESPACES, QUOTAS, SECRETS, SERVICES, StateObject,
    StoredKey,
};

/// Objects are parsed on demand, because a parsed state needs several times the memory of its text.
pub struct ClusterObjects(BTreeMap<StoredKey, Bytes>);

impl ClusterObjects {
    /// Takes the store's keys with their decrypted values.
    pub fn new(records: Vec<(String, Bytes)>) -> Self {
        Self(records.into_iter().filter_map(|(key, value)| Some((StoredKey::parse(&key)?, value))).collect())
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &StoredKey> {
        self.0.keys()
    }

    /// Returns `None` if the object is absent or unreadable.
    pub(crate) fn get(&self, key: &StoredKey) -> Option<StateObject> {
        let value: Value = serde_json::from_slice(self.0.get(key)?).ok()?;
        value["metadata"].is_object().then(|| StateObject { key: key.clone(), value })
    }

    pub(crate) fn find(
        &self,
        resource: GroupResource<'_>,
        namespace: &str,
        name: &str,
    ) -> Option<StateObject> {
        self.get(&StoredKey::new(resource, namespace, name))
    }

    pub(crate) fn select(
        &self,
        is_selected: impl Fn(&StoredKey) -> bool,
    ) -> impl Iterator<Item = StateObject> {
        self.keys().filter(move |key| is_selected(key)).filter_map(|key| self.get(key))
    }

    /// Leaves out the objects that cannot be parsed. `namespace` is empty for a cluster-scoped kind.
    pub fn parse_all<T: DeserializeOwned>(
        &self,
        resource: GroupResource<'_>,
        namespace: &str,
    ) -> impl Iterator<Item = T> {
        let objects = self.select(move |key| key.resource() == resource && key.namespace == namespace);
        objects.filter_map(|object| serde_json::from_value(object.value).ok())
    }

    pub fn list_namespaces(&self) -> Vec<String> {
        self.list_names(NAMESPACES)
    }

    pub fn list_nodes(&self) -> Vec<String> {
        self.list_names(("core", "nodes"))
    }

    fn list_names(&self, resource: GroupResource<'_>) -> Vec<String> {
        self.keys().filter(|key| key.resource() == resource).map(|key| key.name.clone()).collect()
    }

    /// Whether the cluster or an operator creates the object from other objects.
    pub(crate) fn is_derived(&self, object: &StateObject) -> bool {
        let StoredKey { namespace, name, .. } = &object.key;
        let is_owned_by = |kind: &str| object.owners().iter().any(|owner| owner["kind"] == kind);
        let is_api_service = namespace == "default" && name == "kubernetes";
        match object.key.resource() {
            ("core" | "events.k8s.io", "events") | ("coordination.k8s.io", _) => true,
            SERVICES | ("core", "endpoints") | ("discovery.k8s.io", _) if is_api_service => true,
            CONFIG_MAPS if name == "kube-root-ca.crt" || name == "bramble-home-ca.crt" => true,
            QUOTAS if name == MARKER_NAME => true,
            ("core", "endpoints") => self
                .find(SERVICES, namespace, name)
                .is_some_and(|service| service.value["spec"]["selector"].is_object()),
            // An operator would create these objects again, but with other passwords and without their data.
            SECRETS | CONFIG_MAPS | CLAIMS => is_owned_by("Pod") || is_owned_by("HelmChart"),
            _ => object.is_static_pod() || object.owners().iter().any(|owner| owner["controller"] == true),
        }
    }

    /// Returns documents for `kubectl apply`. `selector` is `KIND` or `KIND/NAME`. Without a selector, the documents lack
    /// derived objects and finished Jobs.
    pub fn format_yaml(&self, namespace: Option<&str>, selector: Option<&str>) -> Result<String> {
        let is_in_scope = |key: &&StoredKey| {
            namespace.is_none_or(|name| {
                key.namespace == name || (key.resource() == NAMESPACES && key.name == name)
            })
        };
        let mut keys: Vec<&StoredKey> = self.keys().filter(is_in_scope).collect();
        if keys.is_empty() {
            return Err(list_choices("namespaces", self.list_namespaces()));
        }
        if let Some(selector) = selector {
            keys = self.apply_selector(keys, selector)?;
        }
        keys.sort_by_key(|key| key.write_order());
        let mut text = String::new();
        for key in keys {
            let object = self.get(key).ok_or_else(|| NamespaceRestoreError::Unreadable(key.to_string()))?;
            if selector.is_some() || !(self.is_derived(&object) || object.is_finished()) {
                text += "---\n";
                text += &write_document(&object.to_manifest())
                    .map_err(|error| NamespaceRestoreError::Yaml(error.into()))?;
            }
        }
        Ok(text)
    }

    fn apply_selector<'a>(&self, keys: Vec<&'a StoredKey>, selector: &str) -> Result<Vec<&'a StoredKey>> {
        let (kind, name) =
            selector.split_once('/').map_or((selector, None), |(kind, name)| (kind, Some(name)));
        let is_of_kind = |key: &&StoredKey| {
            let kind = kind.strip_suffix(&format!(".{}", key.group)).unwrap_or(kind);
            key.plural.eq_ignore_ascii_case(kind)
                || self.get(key).is_some_and(|object| object.text("/kind").eq_ignore_ascii_case(kind))
        };
        let resources: BTreeSet<_> =
            keys.iter().copied().filter(is_of_kind).map(StoredKey::resource).collect();
        let (keys, others): (Vec<_>, Vec<_>) =
            keys.into_iter().partition(|key| resources.contains(&key.resource()));
        if keys.is_empty() {
            return Err(list_choices("kinds", others.iter().map(|key| key.plural.clone())));
        }
        let (keys, others): (Vec<_>, Vec<_>) =
            keys.into_iter().partition(|key| name.is_none_or(|name| key.name == name));
        if keys.is_empty() {
            return Err(list_choices("names", others.iter().map(|key| key.name.clone())));
        }
        Ok(keys)
    }
}

fn list_choices(subject: &str, choices: impl IntoIterator<Item = String>) -> NamespaceRestoreError {
    NamespaceRestoreError::NoSuchObject(format!(
        "{subject}: {}",
        Vec::from_iter(BTreeSet::from_iter(choices)).join(", ")
    ))
}
