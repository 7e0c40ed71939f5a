//! Reads the objects of one kind, and waits on a watch until they meet a condition.

use std::any::TypeId;
use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::time::{Duration, Instant};

use api_client::{ApiClient, RawResourceApi, ResourceApi, convert_json, decode_watch_event};
use futures::StreamExt;
use kube_core::params::{ListParams, WatchParams};
use kube_core::{ApiResource, DynamicObject, GroupVersionKind, NamespaceResourceScope, Resource, WatchEvent};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::cluster::TestCluster;
use crate::waits::poll_with_deadline;

/// A watch through a node that the test has cut off or frozen stays silent, so a silent watch is started again.
const SILENT_WATCH_TIMEOUT: Duration = Duration::from_secs(5);
/// A failed wait prints at most this much of the objects that it saw last.
const PRINTED_CHARACTERS: usize = 20_000;

/// The objects of kind `K` in the test's namespace, as node 1 serves them. All reads wait while the API is unavailable.
#[derive(Clone, Debug)]
pub struct ObjectApi<'a, K> {
    query: ObjectQuery<'a>,
    kind: PhantomData<fn() -> K>,
}

/// The part of [`ObjectApi`] that does not depend on the kind, so that it is compiled once.
#[derive(Clone, Debug)]
struct ObjectQuery<'a> {
    cluster: &'a TestCluster,
    node: usize,
    resource: ApiResource,
    namespace: Option<String>,
    label_selector: Option<String>,
    field_selector: Option<String>,
}

impl TestCluster {
    pub fn api<K>(&self) -> ObjectApi<'_, K>
    where
        K: Resource<DynamicType = (), Scope: 'static>,
    {
        let is_namespaced = TypeId::of::<K::Scope>() == TypeId::of::<NamespaceResourceScope>();
        self.object_api(ApiResource::erase::<K>(&()), is_namespaced.then(|| self.namespace()))
    }

    /// The objects of a custom resource as JSON. A kind without namespaces needs [`ObjectApi::in_all_namespaces`].
    pub fn custom_api(&self, group: &str, version: &str, plural: &str) -> ObjectApi<'_, Value> {
        let kind = GroupVersionKind::gvk(group, version, plural);
        self.object_api(ApiResource::from_gvk_with_plural(&kind, plural), Some(self.namespace()))
    }

    fn object_api<K>(&self, resource: ApiResource, namespace: Option<&str>) -> ObjectApi<'_, K> {
        let namespace = namespace.map(str::to_owned);
        let query = ObjectQuery {
            cluster: self,
            node: 1,
            resource,
            namespace,
            label_selector: None,
            field_selector: None,
        };
        ObjectApi { query, kind: PhantomData }
    }
}

impl<K: DeserializeOwned> ObjectApi<'_, K> {
    /// Asks another node, for example while node 1 is down.
    #[must_use]
    pub fn through_node(mut self, node: usize) -> Self {
        self.query.node = node;
        self
    }

    #[must_use]
    pub fn in_namespace(mut self, namespace: &str) -> Self {
        self.query.namespace = Some(namespace.to_owned());
        self
    }

    #[must_use]
    pub fn in_all_namespaces(mut self) -> Self {
        self.query.namespace = None;
        self
    }

    #[must_use]
    pub fn with_labels(mut self, selector: &str) -> Self {
        self.query.label_selector = Some(selector.to_owned());
        self
    }

    #[must_use]
    pub fn with_fields(mut self, selector: &str) -> Self {
        self.query.field_selector = Some(selector.to_owned());
        self
    }

    /// The objects, sorted by namespace and name.
    #[track_caller]
    pub fn list(&self) -> Vec<K> {
        self.wait_for_list("can be listed", |_| true)
    }

    /// An object that has to exist.
    #[track_caller]
    pub fn get(&self, name: &str) -> K {
        let Some(object) = self.get_opt(name) else {
            panic!("{} {name} does not exist", self.query.resource.kind)
        };
        object
    }

    #[track_caller]
    pub fn get_opt(&self, name: &str) -> Option<K> {
        self.named(name).list().pop()
    }

    /// Waits until an object exists and meets a condition. Returns the version that met the condition.
    #[track_caller]
    pub fn wait_for(&self, name: &str, condition: &str, is_met: impl FnMut(&K) -> bool) -> K {
        self.named(name).wait_for_any(&format!("{name} {condition}"), is_met)
    }

    /// Waits until one of the objects meets a condition, and returns that object.
    #[track_caller]
    pub fn wait_for_any(&self, condition: &str, mut is_met: impl FnMut(&K) -> bool) -> K {
        let mut position = None;
        let mut objects = self.wait_for_list(condition, |objects| {
            position = objects.iter().position(&mut is_met);
            position.is_some()
        });
        objects.swap_remove(position.expect("the wait ended with a matching object"))
    }

    #[track_caller]
    pub fn wait_for_deletion(&self, name: &str) {
        self.named(name).wait_for_list(&format!("{name} is deleted"), <[K]>::is_empty);
    }

    /// Waits until the objects together meet a condition, which is checked after each change.
    #[track_caller]
    pub fn wait_for_list(&self, condition: &str, mut is_met: impl FnMut(&[K]) -> bool) -> Vec<K> {
        let mut objects = Vec::new();
        self.query.watch_until(condition, &mut |json| {
            objects = json.values().map(|object| convert_json(object).expect("a valid object")).collect();
            is_met(&objects)
        });
        objects
    }

    fn named(&self, name: &str) -> Self {
        let mut query = self.query.clone();
        let selectors = query.field_selector.into_iter().chain([format!("metadata.name={name}")]);
        query.field_selector = Some(selectors.collect::<Vec<_>>().join(","));
        Self { query, kind: PhantomData }
    }
}

/// Objects by namespace and name.
type ObjectMap = BTreeMap<(String, String), Value>;

impl ObjectQuery<'_> {
    #[track_caller]
    fn watch_until(&self, condition: &str, is_met: &mut dyn FnMut(&ObjectMap) -> bool) {
        let result = poll_with_deadline(|deadline| {
            let (mut objects, revision) = self.list()?;
            if is_met(&objects) {
                return Ok(());
            }
            let mut events = self.watch(&revision)?;
            while Instant::now() < deadline {
                let line = self.cluster.connections.run_with_timeout(SILENT_WATCH_TIMEOUT, events.next());
                let Some(Some(Ok(line))) = line else { break };
                match decode_watch_event(&line) {
                    Some(Ok(WatchEvent::Added(object) | WatchEvent::Modified(object))) => {
                        objects.insert(object_key(&object), object)
                    }
                    Some(Ok(WatchEvent::Deleted(object))) => objects.remove(&object_key(&object)),
                    Some(Ok(WatchEvent::Bookmark(_))) => continue,
                    Some(Ok(WatchEvent::Error(_)) | Err(_)) | None => break,
                };
                if is_met(&objects) {
                    return Ok(());
                }
            }
            Err(describe_objects(objects))
        });
        if let Err(last_state) = result {
            self.cluster.fail_wait(&format!("{}: {condition}", self.resource.plural), &last_state);
        }
    }

    /// Returns the objects and their resourceVersion.
    fn list(&self) -> Result<(ObjectMap, String), String> {
        let params = ListParams {
            label_selector: self.label_selector.clone(),
            field_selector: self.field_selector.clone(),
            ..ListParams::default()
        };
        let send = |client| async move { self.raw_api(client).list(&params).await };
        let body = self.cluster.connections.request(self.node, send)?;
        let list: Value = serde_json::from_slice(&body).expect("the API answers with JSON");
        let objects = list["items"].as_array().into_iter().flatten();
        let revision = list["metadata"]["resourceVersion"].as_str().unwrap_or_default();
        Ok((objects.map(|object| (object_key(object), object.clone())).collect(), revision.to_owned()))
    }

    fn watch(&self, revision: &str) -> Result<api_client::EventLines, String> {
        let params = WatchParams {
            label_selector: self.label_selector.clone(),
            field_selector: self.field_selector.clone(),
            ..WatchParams::default()
        };
        let send = |client| async move { self.raw_api(client).watch(&params, revision).await };
        self.cluster.connections.request(self.node, send)
    }

    fn raw_api(&self, client: ApiClient) -> RawResourceApi {
        match &self.namespace {
            Some(namespace) => {
                ResourceApi::<DynamicObject>::namespaced_with(client, namespace, &self.resource)
            }
            None => ResourceApi::all_with(client, &self.resource),
        }
        .to_raw()
    }
}

fn object_key(object: &Value) -> (String, String) {
    let field = |name: &str| object["metadata"][name].as_str().unwrap_or_default().to_owned();
    (field("namespace"), field("name"))
}

fn describe_objects(objects: ObjectMap) -> String {
    let mut text = format!("the last {} objects:\n", objects.len());
    for mut object in objects.into_values() {
        object["metadata"]["managedFields"].take();
        text += &format!("{object}\n");
    }
    text.chars().take(PRINTED_CHARACTERS).collect()
}
