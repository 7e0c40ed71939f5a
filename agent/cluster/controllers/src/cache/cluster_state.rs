//! The state of the cluster as the controllers know it: cached objects, and when they were seen to change.
//! One task owns it; reconciles only read it.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use api_client::node::is_node_ready;
use api_client::watch::namespaced_name;
use k8s_openapi::{
    api::{core::v1::Pod, discovery::v1::EndpointSlice},
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time},
};
use kube_core::{DynamicObject, Resource, ResourceExt};
use tokio::time::Instant;

use crate::cache::kind::{KindId, Kinds, Object, TYPED_KIND_COUNT, TypedKind, typed, with_typed_kinds};
use crate::cache::metadata_index::{MetadataEntry, MetadataIndex, ObjectKey};
use crate::cache::relation_index::{Relation, RelationIndex};
use crate::nodes::conditions;
use crate::pod;
use crate::workloads::shared::pod_backoff::{self, PodFailures};

pub(crate) const ACCOUNT_NAME_ANNOTATION: &str = "kubernetes.io/service-account.name";
/// The API server sets this annotation together with the token.
pub(crate) const ACCOUNT_UID_ANNOTATION: &str = "kubernetes.io/service-account.uid";

/// The resource versions of cached objects, by the URL path of their kind and by their UID.
pub type CachedVersions = BTreeMap<String, BTreeMap<String, String>>;

/// The cached objects of one typed kind, by namespace and name.
#[derive(Debug)]
pub(crate) struct Cache<K>(BTreeMap<(String, String), Arc<K>>);

impl<K> Default for Cache<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Resource> Cache<K> {
    pub(crate) fn get(&self, namespace: &str, name: &str) -> Option<&K> {
        self.0.get(&(namespace.to_owned(), name.to_owned())).map(Arc::as_ref)
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &K> {
        self.0.values().map(Arc::as_ref)
    }

    pub(crate) fn all_shared(&self) -> impl Iterator<Item = &Arc<K>> {
        self.0.values()
    }

    pub(crate) fn in_namespace<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = &'a K> {
        self.0
            .range((namespace.to_owned(), String::new())..)
            .take_while(move |((ns, _), _)| ns == namespace)
            .map(|(_, object)| object.as_ref())
    }

    fn insert(&mut self, object: Arc<K>) -> Option<Arc<K>> {
        self.0.insert(namespaced_name(object.meta()), object)
    }

    fn remove(&mut self, namespace: &str, name: &str) -> Option<Arc<K>> {
        self.0.remove(&(namespace.to_owned(), name.to_owned()))
    }
}

impl<K: TypedKind> Cache<K> {
    /// Sets the deletion timestamp of an object. Returns `None` if it already has one: an object with
    /// finalizers can exist for a long time after its deletion was accepted.
    fn mark_deleting(&mut self, namespace: &str, name: &str) -> Option<Diff> {
        let object = self.0.get_mut(&(namespace.to_owned(), name.to_owned()))?;
        if object.meta().deletion_timestamp.is_some() {
            return None;
        }
        let old = K::share(Arc::clone(object));
        Arc::make_mut(object).meta_mut().deletion_timestamp = Some(Time(jiff::Timestamp::now()));
        Some(Diff { old: Some(old), new: Some(K::share(Arc::clone(object))) })
    }
}

/// A change that a list, a watch or the response to a write reported.
#[derive(Debug)]
pub(crate) enum Change {
    /// All objects of a kind at a resource version.
    Listed {
        kind: KindId,
        version: u64,
        objects: Vec<Object>,
    },
    /// An object was created or changed.
    Applied(Object),
    Deleted(Object),
    /// The API accepted a request to delete an object. The object may exist for some time after that.
    DeleteAccepted {
        uid: String,
    },
}

/// One object before and after a change. `None` means that it does not exist.
#[derive(Debug)]
pub(crate) struct Diff {
    pub(crate) old: Option<Object>,
    pub(crate) new: Option<Object>,
}

impl Diff {
    /// The object after the change, or its last version if it was deleted.
    pub(crate) fn latest(&self) -> Option<&Object> {
        self.new.as_ref().or(self.old.as_ref())
    }
}

/// When a node was seen to change, by the local monotonic clock.
#[derive(Clone, Debug)]
pub(crate) struct NodeHeartbeat {
    /// When the node's lease or the heartbeat in its status last changed.
    pub(crate) last_change: Instant,
    /// The last heartbeat in the node's status. It is only compared with the next one, as the clocks of nodes
    /// may differ.
    pub(crate) reported_time: Option<Time>,
    /// Since when the node has reported that it is not ready. `None` while it reports that it is ready.
    pub(crate) not_ready_since: Option<Instant>,
    /// When each of the node's taints was first seen, by the taint's key and effect.
    taints_first_seen: BTreeMap<(String, String), Instant>,
}

impl NodeHeartbeat {
    pub(crate) fn tainted_since(&self, key: &str, effect: &str) -> Option<Instant> {
        self.taints_first_seen.get(&(key.to_owned(), effect.to_owned())).copied()
    }
}

macro_rules! define_cluster_state {
    ($($cache:ident $kind:ident)*) => {
        /// Everything that the controllers know about the cluster.
        #[derive(Default)]
        pub(crate) struct ClusterState {
            $(pub(crate) $cache: Cache<typed::$kind>,)*
            pub(crate) metadata: MetadataIndex,
            pub(crate) kinds: Option<Kinds>,
            /// When each ready pod was first seen to be ready, by uid.
            pub(crate) ready_since: HashMap<String, Instant>,
            /// Recent failures of pods whose owner replaces them, by the owner's uid and the pod's
            /// `backoff_key`.
            pub(crate) pod_failures: HashMap<(String, String), PodFailures>,
            /// By node name.
            pub(crate) heartbeats: HashMap<String, NodeHeartbeat>,
            /// When heartbeats could be received again after an interruption. No node counts as silent before its
            /// grace period has passed since then.
            pub(crate) monitoring_resumed: Option<Instant>,
            node_monitor_grace: Duration,
            /// The latest time at which a Node can have been deleted: that of the last deletion, or of the last list.
            pub(crate) last_node_deletion: Option<Instant>,
            /// When each event was last seen to change, by uid. A hash table would double its size after hours,
            /// because expired events leave tombstones.
            pub(crate) events_last_seen: BTreeMap<String, Instant>,
            /// For each Secret that still needs a service account token, the name of the service account, by
            /// the Secret's uid. Secrets themselves are not cached.
            pub(crate) missing_tokens: HashMap<String, String>,
            /// Every pod CIDR that was ever requested, by node. A write may have succeeded although its
            /// response was lost.
            pub(crate) cidr_allocations: BTreeMap<String, Vec<ipnet::IpNet>>,
            relations: RelationIndex,
            /// The resource version of the last list of each kind that has been listed.
            list_versions: HashMap<KindId, u64>,
        }

        impl ClusterState {
            /// Adds an object to the cache of its kind. Returns the version that it replaces.
            fn cache_object(&mut self, object: Object) -> Option<Object> {
                match object {
                    $(Object::$kind(object) => self.$cache.insert(object).map(TypedKind::share),)*
                    Object::Meta(..) => None,
                }
            }

            fn uncache_object(&mut self, kind: KindId, namespace: &str, name: &str) -> Option<Object> {
                let old = match kind {
                    $(typed::$kind::KIND => self.$cache.remove(namespace, name).map(TypedKind::share),)*
                    _ => None,
                };
                old.inspect(|old| self.relations.remove(old))
            }

            fn versions_of_kind(&self, kind: KindId) -> BTreeMap<String, String> {
                match kind {
                    $(typed::$kind::KIND => {
                        self.$cache.all().filter_map(|object| object.uid().zip(object.resource_version())).collect()
                    })*
                    _ => {
                        let entries = self.metadata.of_kind(kind);
                        entries.map(|entry| (entry.uid.clone(), entry.resource_version.clone())).collect()
                    }
                }
            }

            fn mark_cached_object_deleting(&mut self, (kind, namespace, name): &ObjectKey) -> Option<Diff> {
                match *kind {
                    $(typed::$kind::KIND => self.$cache.mark_deleting(namespace, name),)*
                    _ => None,
                }
            }
        }
    };
}
with_typed_kinds!(define_cluster_state);

impl ClusterState {
    pub(crate) fn new(kinds: Kinds, node_monitor_grace: Duration) -> Self {
        Self { kinds: Some(kinds), node_monitor_grace, ..Self::default() }
    }

    /// Whether every typed kind has been listed once. Other kinds may never be listed: their webhook or API
    /// server may be down, and may itself wait for a controller.
    pub(crate) fn has_synced(&self) -> bool {
        (0..TYPED_KIND_COUNT).all(|id| self.list_versions.contains_key(&KindId(id)))
    }

    /// Whether this is the id of the kind with this API group and name.
    pub(crate) fn is_kind(&self, id: KindId, group: &str, name: &str) -> bool {
        let info = self.kinds.as_ref().and_then(|kinds| kinds.get(id));
        info.is_some_and(|info| info.resource.group == group && info.resource.kind == name)
    }

    /// Whether every kind has been listed once, including those of which only the metadata is cached.
    pub(crate) fn has_listed_all_kinds(&self) -> bool {
        self.kinds.as_ref().is_some_and(|kinds| self.list_versions.len() >= kinds.len())
    }

    /// Applies a change and returns the objects that it changed.
    pub(crate) fn apply(&mut self, change: Change, now: Instant) -> Vec<Diff> {
        if matches!(change, Change::Listed { kind: typed::Node::KIND, .. } | Change::Deleted(Object::Node(_)))
        {
            self.last_node_deletion = Some(now);
        }
        match change {
            Change::Listed { kind, version, objects } => self.apply_list(kind, version, objects, now),
            Change::Applied(object) if self.precedes_last_list(&object) => Vec::new(),
            Change::Applied(object) => self.apply_object(object, now),
            Change::Deleted(object) => {
                let was_known = self.metadata.delete(object.kind(), object.meta(), now);
                let (namespace, name) = namespaced_name(object.meta());
                self.forget_object(&object);
                if was_known {
                    vec![Diff {
                        old: self.uncache_object(object.kind(), &namespace, &name).or(Some(object)),
                        new: None,
                    }]
                } else {
                    Vec::new()
                }
            }
            Change::DeleteAccepted { uid } => {
                let key = self.metadata.mark_deleting(&uid);
                key.and_then(|key| self.mark_cached_object_deleting(&key)).into_iter().collect()
            }
        }
    }

    /// The response to a write can arrive after a newer list. If that list lacks the object, no watch reports its
    /// deletion, and the response would keep it in the cache forever.
    fn precedes_last_list(&self, object: &Object) -> bool {
        let version =
            object.meta().resource_version.as_deref().and_then(|version| version.parse::<u64>().ok());
        version
            .zip(self.list_versions.get(&object.kind()))
            .is_some_and(|(version, listed)| version <= *listed)
    }

    /// Returns the objects of each kind that has been listed, as reconciles see them.
    pub(crate) fn cached_versions(&self) -> CachedVersions {
        let describe_kind = |kind: &KindId| {
            let resource = &self.kinds.as_ref()?.get(*kind)?.resource;
            Some((DynamicObject::url_path(resource, None), self.versions_of_kind(*kind)))
        };
        self.list_versions.keys().filter_map(describe_kind).collect()
    }

    fn apply_list(&mut self, kind: KindId, version: u64, objects: Vec<Object>, now: Instant) -> Vec<Diff> {
        let listed_names: HashSet<_> = objects.iter().map(|o| namespaced_name(o.meta())).collect();
        let missing_keys = self.metadata.find_missing(kind, version, &listed_names);
        let mut diffs: Vec<Diff> =
            missing_keys.iter().filter_map(|key| self.remove_missing(key, now)).collect();
        diffs.extend(objects.into_iter().flat_map(|object| self.apply_object(object, now)));
        self.list_versions.insert(kind, version);
        diffs
    }

    fn remove_missing(&mut self, key: &ObjectKey, now: Instant) -> Option<Diff> {
        let entry = self.metadata.remove_missing(key, now)?;
        Some(self.remove_object(&entry))
    }

    /// Removes an object whose deletion no watch has reported.
    fn remove_object(&mut self, entry: &MetadataEntry) -> Diff {
        let old = self.uncache_object(entry.kind, &entry.namespace, &entry.name);
        let old = old.unwrap_or_else(|| entry.to_object());
        self.forget_object(&old);
        Diff { old: Some(old), new: None }
    }

    /// Returns the EndpointSlices with the label of a service.
    pub(crate) fn slices_of_service<'a>(
        &'a self,
        namespace: &'a str,
        name: &str,
    ) -> impl Iterator<Item = &'a EndpointSlice> {
        let relation = Relation::SliceOfService { namespace: namespace.to_owned(), name: name.to_owned() };
        self.related_objects(&self.endpoint_slices, &relation)
    }

    /// Returns the pods whose managing controller has this uid.
    pub(crate) fn pods_of_controller(
        &self,
        namespace: &str,
        uid: &str,
    ) -> impl Iterator<Item = &Pod> + use<'_> {
        let relation = Relation::PodOfController { namespace: namespace.to_owned(), uid: uid.to_owned() };
        self.related_objects(&self.pods, &relation)
    }

    pub(crate) fn pods_without_controller(&self, namespace: &str) -> impl Iterator<Item = &Pod> + use<'_> {
        self.related_objects(&self.pods, &Relation::PodWithoutController { namespace: namespace.to_owned() })
    }

    /// Returns the pods that the controller with this uid may release or adopt.
    pub(crate) fn claimable_pods(&self, namespace: &str, uid: &str) -> impl Iterator<Item = &Pod> + use<'_> {
        self.pods_of_controller(namespace, uid).chain(self.pods_without_controller(namespace))
    }

    pub(crate) fn pods_on_node(&self, node: &str) -> impl Iterator<Item = &Pod> + use<'_> {
        self.related_objects(&self.pods, &Relation::PodOnNode(node.to_owned()))
    }

    fn related_objects<'a, K>(
        &'a self,
        cache: &'a Cache<K>,
        relation: &Relation,
    ) -> impl Iterator<Item = &'a K> + use<'a, K> {
        self.relations.get(relation).into_iter().flatten().filter_map(|key| cache.0.get(key)).map(Arc::as_ref)
    }

    /// If the object replaces another object of the same name, the result is a deletion and a creation.
    fn apply_object(&mut self, object: Object, now: Instant) -> Vec<Diff> {
        let Ok(mut old_entry) = self.metadata.apply(object.kind(), object.meta()) else { return Vec::new() };
        let predecessor = old_entry.take_if(|entry| Some(&entry.uid) != object.meta().uid.as_ref());
        let deletion = predecessor.map(|entry| self.remove_object(&entry));
        self.record_observed_times(&object, now);
        self.record_missing_token(&object);
        let old = self.cache_object(object.clone()).or_else(|| old_entry.map(|entry| entry.to_object()));
        old.iter().for_each(|old| self.relations.remove(old));
        self.relations.add(&object);
        deletion.into_iter().chain([Diff { old, new: Some(object) }]).collect()
    }

    /// Records when a pod became ready, a node last reported, and an event last changed.
    fn record_observed_times(&mut self, object: &Object, now: Instant) {
        match object {
            Object::Pod(pod) => {
                let Some(uid) = pod.metadata.uid.clone() else { return };
                self.record_pod_termination(pod, now);
                if pod::is_pod_ready(pod) {
                    self.ready_since.entry(uid).or_insert(now);
                } else {
                    self.ready_since.remove(&uid);
                }
            }
            Object::Lease(lease) => {
                if let (Some(conditions::LEASE_NAMESPACE), Some(name)) =
                    (lease.metadata.namespace.as_deref(), &lease.metadata.name)
                {
                    self.record_heartbeat(name, now);
                }
            }
            Object::Node(node) => {
                let Some(name) = &node.metadata.name else { return };
                let is_ready = is_node_ready(node);
                // A fault of all nodes ends node by node, so the pods of the other nodes get their full time again.
                if is_ready && self.heartbeats.values().all(|other| other.not_ready_since.is_some()) {
                    self.heartbeats.values_mut().for_each(|other| other.not_ready_since = Some(now));
                }
                let reported_heartbeat = conditions::last_reported_heartbeat(node);
                if reported_heartbeat.is_some()
                    && self.node_heartbeat(name, now).reported_time != reported_heartbeat
                {
                    self.record_heartbeat(name, now).reported_time = reported_heartbeat;
                }
                let heartbeat = self.node_heartbeat(name, now);
                heartbeat.not_ready_since =
                    if is_ready { None } else { heartbeat.not_ready_since.or(Some(now)) };
                let keys = node
                    .spec
                    .iter()
                    .flat_map(|s| s.taints.iter().flatten())
                    .map(|t| (t.key.clone(), t.effect.clone()));
                let first_seen_times = keys
                    .map(|key| (key.clone(), heartbeat.taints_first_seen.get(&key).copied().unwrap_or(now)));
                heartbeat.taints_first_seen = first_seen_times.collect();
            }
            Object::Meta(kind, meta) if self.is_kind(*kind, "", "Event") => {
                if let Some(uid) = &meta.uid {
                    self.events_last_seen.insert(uid.clone(), now);
                }
            }
            _ => {}
        }
    }

    fn record_missing_token(&mut self, object: &Object) {
        let Object::Meta(kind, meta) = object else { return };
        let Some(uid) = meta.uid.as_ref().filter(|_| self.is_kind(*kind, "", "Secret")) else { return };
        match account_of_missing_token(meta) {
            Some(account) => drop(self.missing_tokens.insert(uid.clone(), account.to_owned())),
            None => drop(self.missing_tokens.remove(uid)),
        }
    }

    /// Counts a failed pod when it is first seen to have ended. A successful pod resets the count.
    fn record_pod_termination(&mut self, pod: &Pod, now: Instant) {
        let Some(termination) = pod_backoff::pod_termination(pod) else { return };
        let meta = &pod.metadata;
        let old_pod = self
            .pods
            .get(meta.namespace.as_deref().unwrap_or_default(), meta.name.as_deref().unwrap_or_default())
            .filter(|old| old.metadata.uid == meta.uid);
        if old_pod.is_some_and(|old| pod_backoff::pod_termination(old).is_some()) {
            return;
        }
        let key = (termination.owner_uid.to_owned(), termination.backoff_key.to_owned());
        // Until all kinds are listed, it is unknown when a pod was rejected. Pods that are rejected during a
        // backoff were created together and count once.
        let is_waiting =
            || !pod_backoff::remaining_rejection_backoff(self.pod_failures.get(&key), now).is_zero();
        if termination.backoff_key == pod_backoff::REJECTED_PODS_BACKOFF_KEY
            && (!self.has_synced() || is_waiting())
        {
            return;
        }
        if termination.succeeded {
            self.pod_failures.remove(&key);
        } else {
            let failures = PodFailures::with_another_failure(self.pod_failures.get(&key), &termination, now);
            self.pod_failures.insert(key, failures);
        }
    }

    /// If no node at all has reported for a whole grace period, the fault was on this machine or in its network.
    fn record_heartbeat(&mut self, node: &str, now: Instant) -> &mut NodeHeartbeat {
        let last_of_all = self.heartbeats.values().map(|heartbeat| heartbeat.last_change).max();
        if last_of_all.is_some_and(|last| now.saturating_duration_since(last) >= self.node_monitor_grace) {
            self.monitoring_resumed = Some(now);
        }
        let heartbeat = self.node_heartbeat(node, now);
        heartbeat.last_change = now;
        heartbeat
    }

    fn node_heartbeat(&mut self, node: &str, now: Instant) -> &mut NodeHeartbeat {
        self.heartbeats.entry(node.to_owned()).or_insert(NodeHeartbeat {
            last_change: now,
            reported_time: None,
            not_ready_since: None,
            taints_first_seen: BTreeMap::new(),
        })
    }

    /// Removes what was recorded about a deleted object.
    fn forget_object(&mut self, object: &Object) {
        let meta = object.meta();
        if let Some(uid) = &meta.uid {
            self.ready_since.remove(uid);
            self.events_last_seen.remove(uid);
            self.missing_tokens.remove(uid);
            if matches!(
                object,
                Object::Job(_)
                    | Object::DaemonSet(_)
                    | Object::ReplicaSet(_)
                    | Object::ReplicationController(_)
                    | Object::StatefulSet(_)
            ) {
                self.pod_failures.retain(|(owner, _), _| owner != uid);
            }
        }
        // The pods of a deleted Job end after the Job, and have then been counted as failures again.
        if let Some(owner) = pod::controller_of(meta).filter(|owner| self.metadata.get(&owner.uid).is_none())
        {
            self.pod_failures.retain(|(uid, _), _| *uid != owner.uid);
        }
        if let (Object::Node(_), Some(name)) = (object, &meta.name) {
            self.heartbeats.remove(name);
            self.cidr_allocations.remove(name);
        }
    }
}

/// Returns the name of the service account for which a Secret still needs a token.
fn account_of_missing_token(secret: &ObjectMeta) -> Option<&str> {
    let annotations = secret.annotations.as_ref()?;
    let account = annotations.get(ACCOUNT_NAME_ANNOTATION)?;
    (!annotations.contains_key(ACCOUNT_UID_ANNOTATION)).then_some(account)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn failures_are_kept_only_as_long_as_their_job_or_its_pods() {
        let (mut cluster, now) = (ClusterState::default(), Instant::now());
        let job = json!({"metadata": {"name": "job", "uid": "job", "resourceVersion": "1"}});
        let job = Object::from_json(typed::Job::KIND, job).unwrap();
        for (change, name, expected) in
            [(Change::Applied(job.clone()), "a", 1), (Change::Deleted(job), "b", 0)]
        {
            cluster.apply(change, now);
            let pod = json!({"status": {"phase": "Failed"}, "metadata": {
                "name": name, "uid": name, "resourceVersion": "2", "finalizers": ["batch.kubernetes.io/job-tracking"],
                "ownerReferences": [{"apiVersion": "batch/v1", "kind": "Job", "name": "job", "uid": "job", "controller": true}],
            }});
            let pod = Object::from_json(Pod::KIND, pod).unwrap();
            cluster.apply(Change::Applied(pod.clone()), now);
            cluster.apply(Change::Deleted(pod), now);
            assert_eq!(cluster.pod_failures.len(), expected);
        }
    }

    #[test]
    fn late_response_does_not_add_an_object_that_a_newer_list_lacks() {
        let (mut cluster, now) = (ClusterState::default(), Instant::now());
        cluster.apply(Change::Listed { kind: Pod::KIND, version: 12, objects: Vec::new() }, now);
        for (version, is_cached) in [("10", false), ("13", true)] {
            let pod = json!({"metadata": {"name": "p", "uid": version, "resourceVersion": version}});
            cluster.apply(Change::Applied(Object::from_json(Pod::KIND, pod).unwrap()), now);
            assert_eq!(cluster.pods.get("", "p").is_some(), is_cached);
        }
    }
}
