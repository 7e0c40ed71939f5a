//! A simulated API server for tests. It stores objects as JSON, and handles versions, generations and
//! deletion like the API.

mod cluster_simulation;
mod fixture;

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use rand::{SeedableRng, rngs::StdRng};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::ControllerManagerConfig;
use crate::cache::cluster_state::{Change, ClusterState};
use crate::cache::kind::{KindId, Kinds, Object, TypedKind};
use crate::cache::metadata_index::ObjectKey;
use crate::framework::controller::ReconcileKey;
use crate::framework::reconcile::{ReconcileContext, ReconcileFailure};
use crate::framework::write::{ApiWrite, DeletionPropagation, ReconcileOutcome, TargetObject};

pub(crate) use fixture::ControllerFixture;

/// The HTTP status code and reason of a failed request.
pub(crate) type ApiStatusError = (u16, &'static str);

pub(crate) struct SimulatedApi {
    pub(crate) kinds: Kinds,
    pub(crate) objects: BTreeMap<ObjectKey, Value>,
    pub(crate) revision: u64,
    /// All changes so far: the kind, the type of the watch event, such as `ADDED`, and the object.
    pub(crate) watch_events: Vec<(KindId, &'static str, Value)>,
}

impl SimulatedApi {
    pub(crate) fn new() -> Self {
        Self { kinds: Kinds::typed(), objects: BTreeMap::new(), revision: 100, watch_events: Vec::new() }
    }

    /// Creates an object, as a user would.
    pub(crate) fn add<K: TypedKind>(&mut self, object: Value) -> K {
        let value = self.create(K::KIND, object).unwrap();
        serde_json::from_value(value).unwrap()
    }

    /// Changes an object in place, as a user or a kubelet would.
    pub(crate) fn edit<K: TypedKind>(&mut self, namespace: &str, name: &str, edit: impl FnOnce(&mut Value)) {
        let key = (K::KIND, namespace.to_owned(), name.to_owned());
        let mut value = self.objects[&key].clone();
        edit(&mut value);
        self.store_object(key, value);
    }

    pub(crate) fn get<K: TypedKind>(&self, namespace: &str, name: &str) -> Option<K> {
        let value = self.objects.get(&(K::KIND, namespace.to_owned(), name.to_owned()))?;
        Some(K::deserialize(value).unwrap())
    }

    pub(crate) fn all<K: TypedKind>(&self) -> Vec<K> {
        let entries = self.objects.iter().filter(|(key, _)| key.0 == K::KIND);
        entries.map(|(_, value)| K::deserialize(value).unwrap()).collect()
    }

    pub(crate) fn create(&mut self, kind: KindId, mut value: Value) -> Result<Value, ApiStatusError> {
        let key = object_key(kind, &value);
        if self.objects.contains_key(&key) {
            return Err((409, "AlreadyExists"));
        }
        let info = self.kinds.get(kind).unwrap();
        value["apiVersion"] = json!(info.resource.api_version);
        value["kind"] = json!(info.resource.kind);
        resources::validation::normalization::normalize_object(&mut value);
        let meta = value["metadata"].as_object_mut().unwrap();
        meta.insert("uid".into(), json!(format!("uid-{}", self.revision + 1)));
        meta.insert("creationTimestamp".into(), json!("2026-01-01T00:00:00Z"));
        meta.insert("generation".into(), json!(1));
        Ok(self.store_object(key, value))
    }

    pub(crate) fn replace(
        &mut self,
        kind: KindId,
        mut value: Value,
        subresource: Option<&str>,
    ) -> Result<Value, ApiStatusError> {
        resources::validation::normalization::normalize_object(&mut value);
        let key = object_key(kind, &value);
        let old = self.objects.get(&key).ok_or((404, "NotFound"))?.clone();
        if value["metadata"]["resourceVersion"] != old["metadata"]["resourceVersion"] {
            return Err((409, "Conflict"));
        }
        let new = match subresource {
            Some("status") => with_field(old, "status", value["status"].clone()),
            Some(_) => with_field(old, "spec", value["spec"].clone()),
            None => with_field(value, "status", old["status"].clone()),
        };
        Ok(self.store_object(key, new))
    }

    pub(crate) fn patch(
        &mut self,
        kind: KindId,
        namespace: &str,
        name: &str,
        patch: &Value,
    ) -> Result<Value, ApiStatusError> {
        let key = (kind, namespace.to_owned(), name.to_owned());
        let old = self.objects.get(&key).ok_or((404, "NotFound"))?.clone();
        let mut new = old.clone();
        apply_merge_patch(&mut new, patch);
        for precondition in ["uid", "resourceVersion"] {
            let (expected, actual) = (&mut new["metadata"][precondition], &old["metadata"][precondition]);
            if !expected.is_null() && *expected != "" && expected != actual {
                return Err((409, "Conflict"));
            }
            expected.clone_from(actual);
        }
        resources::validation::normalization::normalize_object(&mut new);
        Ok(self.store_object(key, new))
    }

    pub(crate) fn delete(
        &mut self,
        target: &TargetObject,
        grace_seconds: Option<u32>,
        propagation: DeletionPropagation,
    ) -> Result<(), ApiStatusError> {
        let key = (target.kind, target.namespace.clone(), target.name.clone());
        let mut value = self.objects.get(&key).ok_or((404, "NotFound"))?.clone();
        if !self.has_object(target) {
            return Err((409, "Conflict"));
        }
        let finalizer = match propagation {
            DeletionPropagation::Background => None,
            DeletionPropagation::Foreground => Some(crate::framework::write::FOREGROUND_FINALIZER),
            DeletionPropagation::Orphan => Some(crate::framework::write::ORPHAN_FINALIZER),
        };
        if let Some(finalizer) = finalizer {
            let list = value["metadata"]["finalizers"].as_array().cloned().unwrap_or_default();
            value["metadata"]["finalizers"] = json!([list, vec![json!(finalizer)]].concat());
        }
        if let Some(seconds) = grace_seconds {
            value["metadata"]["deletionGracePeriodSeconds"] = json!(seconds);
        }
        let is_graceful = is_pod_on_node(&key, &value) && grace_seconds != Some(0);
        value["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:01Z");
        if is_graceful || has_finalizers(&value) {
            self.store_object(key, value);
        } else {
            self.remove(&key);
        }
        Ok(())
    }

    fn has_object(&self, target: &TargetObject) -> bool {
        let object = self.objects.get(&(target.kind, target.namespace.clone(), target.name.clone()));
        object.is_some_and(|o| {
            target.matches(o["metadata"]["uid"].as_str(), o["metadata"]["resourceVersion"].as_str())
        })
    }

    /// Deletes an object, and treats the response like `WriteExecutor`.
    fn execute_delete(
        &mut self,
        target: TargetObject,
        grace_seconds: Option<u32>,
        propagation: DeletionPropagation,
    ) -> Result<Option<Change>, ApiStatusError> {
        match self.delete(&target, grace_seconds, propagation) {
            Err(error @ (409, _)) if target.resource_version.is_some() => Err(error),
            _ => Ok(Some(Change::DeleteAccepted { uid: target.uid })),
        }
    }

    /// Removes an object at once, as the API does when a kubelet has stopped a deleted pod.
    pub(crate) fn remove(&mut self, key: &ObjectKey) {
        if let Some(mut value) = self.objects.remove(key) {
            self.revision += 1;
            value["metadata"]["resourceVersion"] = json!(self.revision.to_string());
            self.watch_events.push((key.0, "DELETED", value));
        }
    }

    fn store_object(&mut self, key: ObjectKey, mut value: Value) -> Value {
        let old = self.objects.get(&key).cloned();
        self.revision += 1;
        value["metadata"]["resourceVersion"] = json!(self.revision.to_string());
        if old.as_ref().is_some_and(|old| old["spec"] != value["spec"]) {
            value["metadata"]["generation"] =
                json!(value["metadata"]["generation"].as_i64().unwrap_or(0) + 1);
        }
        let verb = if old.is_some() { "MODIFIED" } else { "ADDED" };
        self.objects.insert(key.clone(), value.clone());
        let is_deleting = !value["metadata"]["deletionTimestamp"].is_null();
        if is_deleting && !has_finalizers(&value) && !is_pod_on_node(&key, &value) {
            self.remove(&key);
        } else {
            self.watch_events.push((key.0, verb, value.clone()));
        }
        value
    }

    /// Executes writes like `WriteExecutor`, but without a network.
    pub(crate) fn execute(&mut self, writes: Vec<ApiWrite>) -> (Vec<Change>, Result<(), ApiStatusError>) {
        let mut changes = Vec::new();
        for write in writes {
            match self.execute_write(write.after_changes(&changes)) {
                Ok(change) => changes.extend(change),
                Err(error) => return (changes, Err(error)),
            }
        }
        (changes, Ok(()))
    }

    fn execute_write(&mut self, write: ApiWrite) -> Result<Option<Change>, ApiStatusError> {
        let body = |object: &Object| object.to_json().unwrap();
        let (kind, value) = match write {
            ApiWrite::Create { object, .. } => (object.kind(), self.create(object.kind(), body(&object))?),
            ApiWrite::CreateIfAbsent { kind, object, .. } => (kind, self.create(kind, object)?),
            ApiWrite::Update { object: Object::Pod(_), .. }
            | ApiWrite::UpdateStatus { object: Object::Pod(_) } => {
                panic!("cached pods are trimmed and must not be written back")
            }
            ApiWrite::SetPodConditions { target, conditions } => {
                let patch = target.status_patch(&json!({"conditions": conditions}));
                (target.kind, self.patch(target.kind, &target.namespace, &target.name, &patch)?)
            }
            ApiWrite::Update { object, .. } => {
                (object.kind(), self.replace(object.kind(), body(&object), None)?)
            }
            ApiWrite::UpdateStatus { object } => {
                (object.kind(), self.replace(object.kind(), body(&object), Some("status"))?)
            }
            ApiWrite::FinalizeNamespace { object } => {
                (object.kind(), self.replace(object.kind(), body(&object), Some("spec"))?)
            }
            ApiWrite::Patch { target, patch, .. } | ApiWrite::EnsureFields { target, patch } => {
                (target.kind, self.patch(target.kind, &target.namespace, &target.name, &patch)?)
            }
            ApiWrite::Delete { target, grace_seconds, propagation, .. } => {
                return self.execute_delete(target, grace_seconds, propagation);
            }
            ApiWrite::DeletePod { target, status, grace_seconds, .. } => {
                let patch = target.status_patch(&status);
                if let Err(error @ (409, _)) =
                    self.patch(target.kind, &target.namespace, &target.name, &patch)
                {
                    return Err(error);
                }
                return self.execute_delete(
                    target.in_any_version(),
                    grace_seconds,
                    DeletionPropagation::Background,
                );
            }
            ApiWrite::RequireAbsent { target } => {
                return if self.has_object(&target.in_any_version()) {
                    Err((409, "Present"))
                } else {
                    Ok(None)
                };
            }
            ApiWrite::RequireUnchanged { target } => {
                return if self.has_object(&target) { Ok(None) } else { Err((409, "Changed")) };
            }
            ApiWrite::RequireForegroundDeletion { owner } => {
                let object = self.objects.get(&(owner.kind, owner.namespace.clone(), owner.name.clone()));
                let is_waiting = object.is_some_and(|object| {
                    owner.is_in_foreground_deletion(parse_object(owner.kind, object.clone()).meta())
                });
                return if is_waiting { Ok(None) } else { Err((409, "Changed")) };
            }
            ApiWrite::RequireNoDependents { owner } => {
                let references =
                    self.objects.values().filter_map(|o| o["metadata"]["ownerReferences"].as_array());
                let has_dependents =
                    references.flatten().any(|reference| reference["uid"] == owner.uid.as_str());
                return if has_dependents { Err((409, "HasDependents")) } else { Ok(None) };
            }
            ApiWrite::Perform(action) => {
                return match action.simulate(self)? {
                    Some(write) => self.execute_write(write),
                    None => Ok(None),
                };
            }
            ApiWrite::RecordEvent(_) | ApiWrite::DeleteVolumeData { .. } => return Ok(None),
        };
        Ok(Some(Change::Applied(parse_object(kind, value))))
    }

    /// Returns all objects of a kind, as a watch first lists them.
    pub(crate) fn list_objects(&self, kind: KindId) -> Change {
        let entries = self.objects.iter().filter(|(key, _)| key.0 == kind);
        let objects = entries.map(|(_, value)| parse_object(kind, value.clone())).collect();
        Change::Listed { kind, version: self.revision, objects }
    }

    /// Returns a cluster state that contains all objects.
    pub(crate) fn cluster_state(&self, now: Instant) -> ClusterState {
        let mut cluster = ClusterState::new(self.kinds.clone(), test_config().node_monitor_grace);
        for id in 0..self.kinds.len() {
            cluster.apply(self.list_objects(KindId(id)), now);
        }
        assert!(cluster.has_synced());
        cluster
    }
}

/// Reconciles a key once.
pub(crate) fn run_reconcile(
    cluster: &ClusterState,
    key: &ReconcileKey,
    config: &ControllerManagerConfig,
    now: Instant,
    seed: u64,
) -> ReconcileOutcome {
    run_reconcile_after_failure(cluster, key, config, now, seed, None)
}

/// Reconciles a key once, after an attempt that has failed.
pub(crate) fn run_reconcile_after_failure(
    cluster: &ClusterState,
    key: &ReconcileKey,
    config: &ControllerManagerConfig,
    now: Instant,
    seed: u64,
    failure: Option<&ReconcileFailure>,
) -> ReconcileOutcome {
    let mut rng = StdRng::seed_from_u64(seed);
    key.reconcile(&mut ReconcileContext {
        cluster,
        config,
        wall_time: Timestamp::UNIX_EPOCH,
        now,
        rng: &mut rng,
        last_failure: failure,
    })
}

/// Converts a logged watch event to a change.
pub(crate) fn watch_event_to_change(kind: KindId, verb: &str, value: &Value) -> Change {
    let object = parse_object(kind, value.clone());
    if verb == "DELETED" { Change::Deleted(object) } else { Change::Applied(object) }
}

pub(crate) fn test_config() -> ControllerManagerConfig {
    ControllerManagerConfig::new("10.1.0.0/16".parse().unwrap(), 6443)
}

pub(crate) fn parse_object(kind: KindId, value: Value) -> Object {
    Object::from_json(kind, value).unwrap()
}

/// Whether an object is a pod that is bound to a node. It is then only removed once its kubelet has stopped it, or if it
/// was deleted without a grace period.
fn is_pod_on_node(key: &ObjectKey, value: &Value) -> bool {
    key.0 == Pod::KIND
        && !value["spec"]["nodeName"].is_null()
        && value["metadata"]["deletionGracePeriodSeconds"] != json!(0)
}

/// Whether an object has finalizers, which delay its deletion.
fn has_finalizers(value: &Value) -> bool {
    let is_non_empty = |list: &Value| list.as_array().is_some_and(|list| !list.is_empty());
    is_non_empty(&value["metadata"]["finalizers"]) || is_non_empty(&value["spec"]["finalizers"])
}

fn object_key(kind: KindId, value: &Value) -> ObjectKey {
    let string_at =
        |pointer: &str| value.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned();
    (kind, string_at("/metadata/namespace"), string_at("/metadata/name"))
}

fn with_field(mut value: Value, field: &str, content: Value) -> Value {
    value[field] = content;
    value
}

fn apply_merge_patch(target: &mut Value, patch: &Value) {
    let Some(patch) = patch.as_object() else {
        *target = patch.clone();
        return;
    };
    if !target.is_object() {
        *target = json!({});
    }
    for (key, value) in patch {
        if value.is_null() {
            target.as_object_mut().unwrap().remove(key);
        } else {
            apply_merge_patch(&mut target[key.as_str()], value);
        }
    }
}
