//! How controllers are declared: a name, a reconcile function, and the changes after which it runs.

use std::{
    cmp::Ordering,
    fmt,
    hash::{Hash, Hasher},
};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::cache::cluster_state::{ClusterState, Diff};
use crate::cache::kind::{KindId, Object, TypedKind};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileOutcome};
use crate::pod;

/// A controller. Each one is a static next to its reconcile function, and an entry of `CONTROLLERS`.
pub(crate) struct Controller {
    /// Identifies the controller in queues and logs. It is upstream's name, if upstream has this controller.
    pub(crate) name: &'static str,
    /// Reconciles the object with this namespace and name.
    pub(crate) reconcile: fn(&str, &str, &mut ReconcileContext<'_>) -> ReconcileOutcome,
    /// The kind that the controller reconciles: a change of an object causes a reconcile of the same object.
    /// `None` if only `watches` determines what is reconciled.
    pub(crate) kind: Option<KindId>,
    /// The kinds of the objects that the controller creates: a change of an object causes a reconcile of its
    /// owner.
    pub(crate) owns: &'static [KindId],
    /// Other changes after which the controller has to reconcile objects.
    pub(crate) watches: &'static [&'static dyn ChangeMapper],
}

/// Namespace and name of an object to reconcile. Some controllers use uids as names. Those that handle all
/// objects at once use an empty name.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ObjectName {
    pub(crate) namespace: String,
    pub(crate) name: String,
}

/// One object to reconcile, and the controller that does it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct ReconcileKey {
    pub(crate) controller: &'static Controller,
    pub(crate) namespace: String,
    pub(crate) name: String,
}

/// One version of a changed object, from which a [`Watch`] determines what has to be reconciled.
///
/// After an update, a watch gets the old and the new version in turn. An owner or a selector that the object has just
/// left would otherwise never learn of the change.
pub(crate) struct ObjectChange<'a, K> {
    /// If only the metadata of the kind is cached, an old version lacks labels and annotations.
    pub(crate) object: &'a K,
    /// Lets a watch skip updates of fields that it does not read. `None` if the object was created or deleted.
    pub(crate) other_version: Option<&'a K>,
    pub(crate) is_deleted: bool,
    /// The cluster after the change.
    pub(crate) cluster: &'a ClusterState,
}

type NamesToReconcile<K> = fn(&ObjectChange<'_, K>) -> Vec<ObjectName>;

/// Watches a typed kind. The function returns what has to be reconciled after a change.
pub(crate) struct Watch<K>(pub(crate) NamesToReconcile<K>);

/// Watches a kind of which only the metadata is cached.
pub(crate) struct WatchMetadata {
    pub(crate) group: &'static str,
    pub(crate) kind: &'static str,
    pub(crate) map: NamesToReconcile<ObjectMeta>,
}

/// Watches all kinds.
pub(crate) struct WatchAll(pub(crate) NamesToReconcile<Object>);

/// Returns what a controller has to reconcile after a change of an object. Calls the controller's function
/// only for the kinds that it watches.
pub(crate) trait ChangeMapper: Sync {
    fn names_to_reconcile(&self, diff: &Diff, cluster: &ClusterState) -> Vec<ObjectName>;
}

impl<K: TypedKind> ChangeMapper for Watch<K> {
    fn names_to_reconcile(&self, diff: &Diff, cluster: &ClusterState) -> Vec<ObjectName> {
        map_each_version(diff, cluster, K::from_object, self.0)
    }
}

impl ChangeMapper for WatchMetadata {
    fn names_to_reconcile(&self, diff: &Diff, cluster: &ClusterState) -> Vec<ObjectName> {
        let select = |object| match object {
            &Object::Meta(kind, ref meta) if cluster.is_kind(kind, self.group, self.kind) => Some(&**meta),
            _ => None,
        };
        map_each_version(diff, cluster, select, self.map)
    }
}

impl ChangeMapper for WatchAll {
    fn names_to_reconcile(&self, diff: &Diff, cluster: &ClusterState) -> Vec<ObjectName> {
        map_each_version(diff, cluster, Some, self.0)
    }
}

/// `select` returns `None` for an object of a kind that is not watched.
fn map_each_version<'a, K: 'a>(
    diff: &'a Diff,
    cluster: &'a ClusterState,
    select: impl Fn(&'a Object) -> Option<&'a K>,
    map: NamesToReconcile<K>,
) -> Vec<ObjectName> {
    let (old, new) = (diff.old.as_ref().and_then(&select), diff.new.as_ref().and_then(&select));
    let changes = [(old, new), (new, old)].into_iter().filter_map(|(object, other_version)| {
        Some(ObjectChange { object: object?, other_version, is_deleted: new.is_none(), cluster })
    });
    changes.flat_map(|change| map(&change)).collect()
}

impl ObjectName {
    pub(crate) fn new(namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.to_owned(), name: name.to_owned() }
    }

    pub(crate) fn from_metadata(meta: &ObjectMeta) -> Self {
        Self::new(meta.namespace.as_deref().unwrap_or_default(), meta.name.as_deref().unwrap_or_default())
    }

    /// Returns the managing controller of an object, if that controller is of the kind `kind`.
    pub(crate) fn of_managing_controller(meta: &ObjectMeta, kind: &str) -> Option<Self> {
        let owner = pod::controller_of(meta).filter(|owner| owner.kind == kind)?;
        Some(Self::new(meta.namespace.as_deref().unwrap_or_default(), &owner.name))
    }
}

/// Returns the names of objects.
pub(crate) fn names_of<'a, K: TypedKind>(objects: impl IntoIterator<Item = &'a K>) -> Vec<ObjectName> {
    objects.into_iter().map(|object| ObjectName::from_metadata(object.meta())).collect()
}

/// Returns the keys of all controllers that a change may concern, in the order of the controllers.
pub(crate) fn keys_to_reconcile(
    controllers: &[&'static Controller],
    cluster: &ClusterState,
    diff: &Diff,
) -> Vec<ReconcileKey> {
    let keys_of = |controller: &&'static Controller| {
        let controller = *controller;
        let names = controller.objects_to_reconcile(diff, cluster).into_iter();
        names.map(move |ObjectName { namespace, name }| ReconcileKey { controller, namespace, name })
    };
    controllers.iter().flat_map(keys_of).collect()
}

impl ReconcileKey {
    #[cfg(test)]
    pub(crate) fn new(controller: &'static Controller, namespace: &str, name: &str) -> Self {
        Self { controller, namespace: namespace.to_owned(), name: name.to_owned() }
    }

    /// Whether the change deletes the object that this key names, by its kind and name or by its uid.
    pub(crate) fn is_deleted_by(&self, diff: &Diff) -> bool {
        let Diff { old: Some(object), new: None } = diff else { return false };
        object.meta().uid.as_ref() == Some(&self.name)
            || (self.controller.kind == Some(object.kind())
                && ObjectName::from_metadata(object.meta()) == ObjectName::new(&self.namespace, &self.name))
    }

    /// Runs the reconcile function. The reconciled object is the reason for its writes, so the API has to confirm
    /// the cached version before anything is destroyed.
    pub(crate) fn reconcile(&self, cx: &mut ReconcileContext<'_>) -> ReconcileOutcome {
        let mut outcome = (self.controller.reconcile)(&self.namespace, &self.name, cx);
        if let Some(kind) = self.controller.kind
            && outcome.writes.iter().any(ApiWrite::is_destructive)
        {
            outcome.writes.insert(0, ApiWrite::confirm_cached(cx.cluster, kind, &self.namespace, &self.name));
        }
        outcome
    }
}

impl Controller {
    /// Returns what has to be reconciled after a change, without duplicates.
    fn objects_to_reconcile(&self, diff: &Diff, cluster: &ClusterState) -> Vec<ObjectName> {
        let Some(kind) = diff.latest().map(Object::kind) else { return Vec::new() };
        let versions = || diff.old.iter().chain(&diff.new).map(Object::meta);
        let mut names = Vec::new();
        if self.kind == Some(kind) {
            names.extend(versions().map(ObjectName::from_metadata));
        }
        if self.owns.contains(&kind) {
            let info = self.kind.and_then(|kind_id| cluster.kinds.as_ref()?.get(kind_id));
            let owner_kind = info.map_or("", |info| info.resource.kind.as_str());
            names.extend(versions().filter_map(|meta| ObjectName::of_managing_controller(meta, owner_kind)));
        }
        names.extend(self.watches.iter().flat_map(|watch| watch.names_to_reconcile(diff, cluster)));
        names.sort();
        names.dedup();
        names
    }
}

// Two controllers are equal if their names are.

impl fmt::Debug for Controller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

impl PartialEq for Controller {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Eq for Controller {}

impl Hash for Controller {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.name.hash(state);
    }
}

impl PartialOrd for Controller {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Controller {
    fn cmp(&self, other: &Self) -> Ordering {
        self.name.cmp(other.name)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use k8s_openapi::api::{
        apps::v1::ReplicaSet,
        core::v1::{Node, Pod},
    };
    use serde_json::json;
    use tokio::time::Instant;

    use super::*;
    use crate::testing::SimulatedApi;

    static TEST_CONTROLLER: Controller = Controller {
        name: "test-controller",
        reconcile: |_, _, _| ReconcileOutcome::default(),
        kind: Some(ReplicaSet::KIND),
        owns: &[Pod::KIND],
        watches: &[
            &Watch::<Pod>(|change| names_of([change.object])),
            &Watch::<Node>(|_| panic!("this is not a node")),
        ],
    };

    #[test]
    fn change_concerns_old_and_new_owner_and_watched_objects() {
        let cluster = SimulatedApi::new().cluster_state(Instant::now());
        let pod = |owner: &str| -> Option<Object> {
            let owner = json!([{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": owner, "uid": "u", "controller": true}]);
            let pod = json!({"metadata": {"name": "p", "namespace": "d", "ownerReferences": owner}});
            Object::from_json(Pod::KIND, pod)
        };
        let keys_after = |diff: Diff| -> Vec<String> {
            keys_to_reconcile(&[&TEST_CONTROLLER], &cluster, &diff).into_iter().map(|key| key.name).collect()
        };
        assert_eq!(keys_after(Diff { old: pod("a"), new: pod("b") }), ["a", "b", "p"]);
        assert_eq!(keys_after(Diff { old: pod("a"), new: pod("a") }), ["a", "p"]);
        assert_eq!(keys_after(Diff { old: pod("a"), new: None }), ["a", "p"]);
    }

    #[test]
    fn controllers_have_unique_names() {
        let names: BTreeSet<&str> = crate::CONTROLLERS.iter().map(|controller| controller.name).collect();
        assert_eq!(names.len(), crate::CONTROLLERS.len());
    }
}
