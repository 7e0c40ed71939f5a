//! The writes that a reconcile returns.

use std::{fmt, sync::Arc, time::Duration};

use api_client::{ApiClient, ApiEvent};
use futures::future::BoxFuture;
use ipnet::IpNet;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use problem_kinds::ObjectFault;
use resources::Disruption;
use serde_json::{Value, json};

use crate::cache::cluster_state::{Change, ClusterState};
use crate::cache::kind::{KindId, Object, TypedKind};
use crate::cache::metadata_index::MetadataEntry;
use crate::framework::write_error::ApiWriteError;
use crate::pod;

pub(crate) const FOREGROUND_FINALIZER: &str = "foregroundDeletion";
pub(crate) const ORPHAN_FINALIZER: &str = "orphan";

/// What happens to the dependents of a deleted object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DeletionPropagation {
    Background,
    Foreground,
    Orphan,
}

/// The object to which a write applies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TargetObject {
    pub(crate) kind: KindId,
    pub(crate) namespace: String,
    pub(crate) name: String,
    /// Empty for any object of this name.
    pub(crate) uid: String,
    /// The version on which the decision to write is based. `None` if the object's content does not matter.
    pub(crate) resource_version: Option<String>,
}

impl TargetObject {
    /// Refers to any object of this name.
    pub(crate) fn named(kind: KindId, namespace: &str, name: &str) -> Self {
        let (namespace, name) = (namespace.to_owned(), name.to_owned());
        Self { kind, namespace, name, uid: String::new(), resource_version: None }
    }

    pub(crate) fn with_uid(self, uid: &str) -> Self {
        Self { uid: uid.to_owned(), ..self }
    }

    pub(crate) fn in_any_version(self) -> Self {
        Self { resource_version: None, ..self }
    }

    /// Whether an object of this name has the expected uid and resource version.
    pub(crate) fn matches(&self, uid: Option<&str>, resource_version: Option<&str>) -> bool {
        (self.uid.is_empty() || uid == Some(self.uid.as_str()))
            && self.resource_version.as_deref().is_none_or(|expected| resource_version == Some(expected))
    }

    /// Whether `meta` is that of this object in any version, and its deletion waits for its dependents.
    pub(crate) fn is_in_foreground_deletion(&self, meta: &ObjectMeta) -> bool {
        let has_finalizer = |name: &str| meta.finalizers.iter().flatten().any(|finalizer| finalizer == name);
        meta.uid.as_ref() == Some(&self.uid)
            && has_finalizer(FOREGROUND_FINALIZER)
            && !has_finalizer(ORPHAN_FINALIZER)
    }

    /// Returns a patch of the status that fails for another uid or resource version.
    pub(crate) fn status_patch(&self, status: &Value) -> Value {
        json!({"metadata": {"uid": self.uid, "resourceVersion": self.resource_version}, "status": status})
    }

    pub(crate) fn from_object<K: TypedKind>(object: &K) -> Self {
        let meta = object.meta();
        Self {
            kind: K::KIND,
            namespace: meta.namespace.clone().unwrap_or_default(),
            name: meta.name.clone().unwrap_or_default(),
            uid: meta.uid.clone().unwrap_or_default(),
            resource_version: meta.resource_version.clone(),
        }
    }

    pub(crate) fn from_entry(entry: &MetadataEntry) -> Self {
        Self {
            kind: entry.kind,
            namespace: entry.namespace.clone(),
            name: entry.name.clone(),
            uid: entry.uid.clone(),
            resource_version: Some(entry.resource_version.clone()),
        }
    }
}

/// A write to the API. Writes are executed in order until one fails. Adjacent creates and deletes run at the
/// same time.
#[derive(Clone, Debug)]
pub(crate) enum ApiWrite {
    Create {
        object: Object,
        success_event: Option<ApiEvent>,
        failure_event: Option<ApiEvent>,
    },
    /// Creates an object of a kind of which only the metadata is cached, unless it already exists.
    CreateIfAbsent {
        kind: KindId,
        namespace: String,
        object: Value,
    },
    /// Replaces an object, unless it has changed since it was read.
    Update {
        object: Object,
        success_event: Option<ApiEvent>,
    },
    /// Replaces an object's status, unless the object has changed since it was read.
    UpdateStatus {
        object: Object,
    },
    /// Replaces a pod's conditions, unless the pod has changed since it was read. Cached pods are trimmed, so `Update` and
    /// `UpdateStatus` would remove fields from them.
    SetPodConditions {
        target: TargetObject,
        conditions: Vec<PodCondition>,
    },
    /// Applies a JSON merge patch. It should contain the resource version from which it was computed.
    Patch {
        target: TargetObject,
        patch: Value,
        success_event: Option<ApiEvent>,
    },
    /// Merges `patch` into an object, unless the API says that the object already has these values. This is
    /// for kinds of which only the metadata is cached.
    EnsureFields {
        target: TargetObject,
        patch: Value,
    },
    /// Deletes an object, unless it differs from `target` in its uid or resource version.
    Delete {
        target: TargetObject,
        grace_seconds: Option<u32>,
        propagation: DeletionPropagation,
        success_event: Option<ApiEvent>,
        failure_event: Option<ApiEvent>,
    },
    /// Merges `status` into a pod's status, and then deletes the pod, unless it has changed since it was read.
    DeletePod {
        target: TargetObject,
        status: Value,
        grace_seconds: Option<u32>,
        success_event: Option<ApiEvent>,
    },
    /// Fails if the API says that an object with this name and uid exists, so that the writes that follow are
    /// skipped.
    RequireAbsent {
        target: TargetObject,
    },
    /// Fails unless the API has this version of the object, so that the writes that follow are skipped.
    RequireUnchanged {
        target: TargetObject,
    },
    /// Fails unless the API has this owner in foreground deletion, so that the writes that follow are skipped. Its
    /// version does not matter, because its status changes with each dependent.
    RequireForegroundDeletion {
        owner: TargetObject,
    },
    /// Fails if the API has an object that refers to this owner, so that the writes that follow are skipped.
    RequireNoDependents {
        owner: TargetObject,
    },
    /// Asks a node to delete the directory of a local volume.
    DeleteVolumeData {
        node: String,
        volume: String,
    },
    /// Removes the finalizer `kubernetes` from a namespace.
    FinalizeNamespace {
        object: Object,
    },
    RecordEvent(ApiEvent),
    /// Performs an action that only one controller needs.
    Perform(Arc<dyn ReconcileAction>),
}

/// I/O of a single controller, such as a request to a server other than the API. The reconcile describes it,
/// and the executor performs it, so that reconciles stay pure functions.
///
/// If it fails, the writes that follow are skipped, and the next reconcile gets the reason as `last_failure`.
pub(crate) trait ReconcileAction: fmt::Debug + Send + Sync {
    /// Performs the action. Returns a write that depends on its result, if there is one.
    fn perform<'a>(&'a self, client: &'a ApiClient)
    -> BoxFuture<'a, Result<Option<ApiWrite>, ApiWriteError>>;

    /// Does the same on the simulated API of the tests.
    #[cfg(test)]
    fn simulate(
        &self,
        api: &crate::testing::SimulatedApi,
    ) -> Result<Option<ApiWrite>, crate::testing::ApiStatusError>;
}

impl ApiWrite {
    pub(crate) fn create(object: impl TypedKind) -> Self {
        Self::Create { object: object.wrap(), success_event: None, failure_event: None }
    }

    pub(crate) fn update(object: impl TypedKind) -> Self {
        Self::Update { object: object.wrap(), success_event: None }
    }

    pub(crate) fn update_status(object: impl TypedKind) -> Self {
        Self::UpdateStatus { object: object.wrap() }
    }

    pub(crate) fn delete(target: TargetObject) -> Self {
        Self::Delete {
            target,
            grace_seconds: None,
            propagation: DeletionPropagation::Background,
            success_event: None,
            failure_event: None,
        }
    }

    /// Deletes an object without waiting for a kubelet that may never respond.
    pub(crate) fn force_delete(target: TargetObject) -> Self {
        Self::Delete {
            target,
            grace_seconds: Some(0),
            propagation: DeletionPropagation::Background,
            success_event: None,
            failure_event: None,
        }
    }

    /// Deletes a pod and records the disruption in its status. `force` is for a pod that no kubelet will
    /// stop: its phase becomes Failed.
    pub(crate) fn delete_pod(
        pod: &Pod,
        disruption: Option<&Disruption>,
        force: bool,
        now: Timestamp,
        success_event: Option<ApiEvent>,
    ) -> Self {
        let mut status = json!({});
        // The status of a finished pod stays as it is.
        if !pod::is_pod_finished(pod) {
            if force {
                status["phase"] = json!("Failed");
            }
            if let Some(disruption) = disruption {
                status["conditions"] = json!([disruption.to_pod_condition(pod.metadata.generation, now)]);
            }
        }
        Self::DeletePod {
            target: TargetObject::from_object(pod),
            status,
            grace_seconds: force.then_some(0),
            success_event,
        }
    }

    /// Fails unless the cache is right about the object of this name: about its version, or that it does not exist.
    pub(crate) fn confirm_cached(cluster: &ClusterState, kind: KindId, namespace: &str, name: &str) -> Self {
        match cluster.metadata.get_by_name(kind, namespace, name) {
            Some(entry) => Self::RequireUnchanged { target: TargetObject::from_entry(entry) },
            None => Self::RequireAbsent { target: TargetObject::named(kind, namespace, name) },
        }
    }

    /// Whether the write deletes something or can lead to a deletion: by a change of owners or of replicas.
    pub(crate) fn is_destructive(&self) -> bool {
        match self {
            Self::Delete { .. } | Self::DeletePod { .. } | Self::DeleteVolumeData { .. } => true,
            Self::Patch { patch, .. } => ["/metadata/ownerReferences", "/spec/replicas"]
                .iter()
                .any(|field| patch.pointer(field).is_some()),
            _ => false,
        }
    }

    /// Makes a deletion expect the version that an earlier write of the same reconcile has produced. That write had
    /// the cached version as its own precondition.
    pub(crate) fn after_changes(mut self, changes: &[Change]) -> Self {
        if let Self::Delete { target, .. } | Self::DeletePod { target, .. } = &mut self {
            let written_object = changes.iter().rev().find_map(|change| match change {
                Change::Applied(object) if object.meta().uid.as_ref() == Some(&target.uid) => Some(object),
                _ => None,
            });
            if let Some(object) = written_object {
                target.resource_version.clone_from(&object.meta().resource_version);
            }
        }
        self
    }

    /// Patches an object's metadata, unless the object has changed since `resource_version`.
    pub(crate) fn patch_metadata(
        target: TargetObject,
        resource_version: Option<&str>,
        mut metadata: Value,
    ) -> Self {
        if let (Some(map), Some(version)) = (metadata.as_object_mut(), resource_version) {
            map.insert("resourceVersion".to_owned(), json!(version));
            map.insert("uid".to_owned(), json!(target.uid));
        }
        Self::Patch { target, patch: json!({ "metadata": metadata }), success_event: None }
    }

    /// Removes a finalizer, unless the object has changed since it was read.
    pub(crate) fn remove_finalizer(entry: &MetadataEntry, finalizer: &str) -> Self {
        let remaining_finalizers: Vec<&String> =
            entry.finalizers.iter().filter(|f| *f != finalizer).collect();
        let metadata = json!({ "finalizers": remaining_finalizers });
        Self::patch_metadata(TargetObject::from_entry(entry), Some(&entry.resource_version), metadata)
    }
}

/// The result of a reconcile.
#[derive(Debug, Default)]
pub(crate) struct ReconcileOutcome {
    pub(crate) writes: Vec<ApiWrite>,
    /// Reconcile the key again after this long, even if nothing changes.
    pub(crate) requeue_after: Option<Duration>,
    /// Pod CIDRs that the writes request, by node. They are stored before the writes are sent.
    pub(crate) cidr_allocations: Vec<(String, Vec<IpNet>)>,
    /// Set if the writes are delayed while another client keeps undoing them. The event reports that.
    pub(crate) rewrite_warning: Option<ApiEvent>,
    /// Users see this fault until a reconcile of the same key returns none.
    pub(crate) fault: Option<Box<ObjectFault>>,
}

impl ReconcileOutcome {
    pub(crate) fn new(writes: Vec<ApiWrite>) -> Self {
        Self { writes, ..Self::default() }
    }

    /// Delays the writes if another client keeps undoing them. `object` then gets an event with `message`.
    pub(crate) fn with_rewrite_backoff(
        mut self,
        component: &str,
        object: &impl TypedKind,
        message: &str,
    ) -> Self {
        if !self.writes.is_empty() {
            self.rewrite_warning =
                Some(ApiEvent::warning(component, object, "ControllerConflict", message.to_owned()));
        }
        self
    }

    /// Requests another reconcile after this long, unless an earlier one is already requested.
    pub(crate) fn requeue_within(&mut self, delay: Duration) {
        self.requeue_after = Some(self.requeue_after.map_or(delay, |old_delay| old_delay.min(delay)));
    }
}
