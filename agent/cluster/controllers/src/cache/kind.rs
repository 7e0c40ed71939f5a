//! The kinds of objects in the cluster. Some are cached as typed objects, all others by their metadata only.

mod list_capacity;

use std::{collections::BTreeMap, sync::Arc};

use api_client::convert_json;
use k8s_openapi::{
    ClusterResourceScope, NamespaceResourceScope, apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube_core::{ApiResource, DynamicObject, Resource};
use serde::de::DeserializeOwned;
use serde_json::Value;

use self::list_capacity::shrink_lists;

/// Index into [`Kinds`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct KindId(pub(crate) usize);

#[derive(Clone, Debug)]
pub(crate) struct KindInfo {
    pub(crate) resource: ApiResource,
    pub(crate) namespaced: bool,
}

/// Every kind in the cluster: first the typed kinds, in the order of the `typed_kinds!` call below, then those
/// that discovery found.
#[derive(Clone, Debug)]
pub(crate) struct Kinds {
    list: Vec<KindInfo>,
    by_name: BTreeMap<(String, String), KindId>,
}

/// A kind of which the complete objects are cached.
pub(crate) trait TypedKind:
    Resource<DynamicType = ()>
    + Clone
    + std::fmt::Debug
    + DeserializeOwned
    + serde::Serialize
    + Send
    + Sync
    + 'static
{
    const KIND: KindId;
    /// Converts the object into an [`Object`] of any kind.
    fn wrap(self) -> Object {
        Self::share(Arc::new(self))
    }
    /// Converts a shared object into an [`Object`] without copying it.
    fn share(this: Arc<Self>) -> Object;
    /// Returns the object, if it is of this kind.
    fn from_object(object: &Object) -> Option<&Self>;
}

/// Whether the objects of a kind are in namespaces.
trait KindScope {
    const IS_NAMESPACED: bool;
}

impl KindScope for NamespaceResourceScope {
    const IS_NAMESPACED: bool = true;
}

impl KindScope for ClusterResourceScope {
    const IS_NAMESPACED: bool = false;
}

macro_rules! typed_kinds {
    ($($cache:ident: $kind:ident in $($module:ident)::+),* $(,)?) => {
        /// The types of the typed kinds.
        pub(crate) mod typed {
            $(pub(crate) use k8s_openapi::$($module::)+$kind;)*
        }

        /// Numbers the typed kinds.
        enum TypedKindIndex { $($kind,)* }

        /// The number of typed kinds. Their ids are the numbers below it.
        pub(crate) const TYPED_KIND_COUNT: usize = [$(TypedKindIndex::$kind),*].len();

        /// A cached object of any kind.
        #[derive(Clone, Debug)]
        pub(crate) enum Object {
            $($kind(Arc<typed::$kind>),)*
            /// The metadata of an object whose kind is not a [`TypedKind`].
            Meta(KindId, Box<ObjectMeta>),
        }

        $(impl TypedKind for typed::$kind {
            const KIND: KindId = KindId(TypedKindIndex::$kind as usize);
            fn share(this: Arc<Self>) -> Object { Object::$kind(this) }
            fn from_object(object: &Object) -> Option<&Self> {
                match object { Object::$kind(o) => Some(o), _ => None }
            }
        })*

        impl Object {
            pub(crate) fn kind(&self) -> KindId {
                match self { $(Self::$kind(_) => typed::$kind::KIND,)* Self::Meta(kind, _) => *kind }
            }

            pub(crate) fn meta(&self) -> &ObjectMeta {
                match self { $(Self::$kind(o) => &o.metadata,)* Self::Meta(_, meta) => meta }
            }

            /// Removes large fields that no controller reads, and unused capacity.
            pub(crate) fn trimmed(mut self) -> Self {
                match &mut self {
                    $(Self::$kind(o) => Arc::make_mut(o).metadata.managed_fields = None,)*
                    Self::Meta(_, meta) => meta.managed_fields = None,
                }
                if let Self::Pod(pod) = &mut self {
                    resources::trim_pod_for_cache(Arc::make_mut(pod));
                }
                shrink_lists(&mut self);
                self
            }

            /// Returns the object as JSON, or `None` if only its metadata is cached: such objects are never
            /// written back.
            pub(crate) fn to_json(&self) -> Option<Value> {
                match self { $(Self::$kind(o) => serde_json::to_value(o.as_ref()).ok(),)* Self::Meta(..) => None }
            }

            /// Converts a response of the API.
            pub(crate) fn parse(kind: KindId, object: DynamicObject) -> Option<Self> {
                let cached_object = match kind {
                    $(typed::$kind::KIND => convert_json::<typed::$kind>(&object).ok().map(TypedKind::wrap),)*
                    _ => Some(Self::Meta(kind, Box::new(object.metadata))),
                };
                cached_object.map(Self::trimmed)
            }

            /// Converts JSON. This is faster than `parse`, which matters in tests that read hundreds of thousands
            /// of objects.
            #[cfg(test)]
            pub(crate) fn from_json(kind: KindId, value: Value) -> Option<Self> {
                let cached_object = match kind {
                    $(typed::$kind::KIND => serde_json::from_value::<typed::$kind>(value).ok().map(TypedKind::wrap),)*
                    _ => serde_json::from_value(value).ok().map(|o: DynamicObject| Self::Meta(kind, Box::new(o.metadata))),
                };
                cached_object.map(Self::trimmed)
            }
        }

        impl Kinds {
            /// Returns only the typed kinds.
            pub(crate) fn typed() -> Self {
                let mut kinds = Self { list: Vec::new(), by_name: BTreeMap::new() };
                $(kinds.push(KindInfo {
                    resource: ApiResource::erase::<typed::$kind>(&()),
                    namespaced: <typed::$kind as k8s_openapi::Resource>::Scope::IS_NAMESPACED,
                });)*
                kinds
            }
        }

        /// Calls a macro with the name of the cache and the type of every typed kind.
        macro_rules! with_typed_kinds { ($callback:ident) => { $callback! { $($cache $kind)* } } }
        pub(crate) use with_typed_kinds;
    };
}

// The kinds of which controllers read more than the metadata. A line contains the name of the cache in the
// cluster state, the type, and its module in `k8s_openapi`. Caches and watches follow from this list.
typed_kinds! {
    pods: Pod in api::core::v1,
    replica_sets: ReplicaSet in api::apps::v1,
    replication_controllers: ReplicationController in api::core::v1,
    deployments: Deployment in api::apps::v1,
    services: Service in api::core::v1,
    endpoints: Endpoints in api::core::v1,
    endpoint_slices: EndpointSlice in api::discovery::v1,
    nodes: Node in api::core::v1,
    namespaces: Namespace in api::core::v1,
    leases: Lease in api::coordination::v1,
    jobs: Job in api::batch::v1,
    daemon_sets: DaemonSet in api::apps::v1,
    controller_revisions: ControllerRevision in api::apps::v1,
    cron_jobs: CronJob in api::batch::v1,
    stateful_sets: StatefulSet in api::apps::v1,
    persistent_volume_claims: PersistentVolumeClaim in api::core::v1,
    disruption_budgets: PodDisruptionBudget in api::policy::v1,
    resource_quotas: ResourceQuota in api::core::v1,
    persistent_volumes: PersistentVolume in api::core::v1,
    storage_classes: StorageClass in api::storage::v1,
    csi_drivers: CSIDriver in api::storage::v1,
    volume_attachments: VolumeAttachment in api::storage::v1,
    cluster_roles: ClusterRole in api::rbac::v1,
    api_services: APIService in kube_aggregator::pkg::apis::apiregistration::v1,
}

impl Kinds {
    /// Adds a kind, unless the list already contains it.
    pub(crate) fn push(&mut self, info: KindInfo) {
        let name = (info.resource.group.clone(), info.resource.kind.clone());
        if !self.by_name.contains_key(&name) {
            self.by_name.insert(name, KindId(self.list.len()));
            self.list.push(info);
        }
    }

    pub(crate) fn get(&self, id: KindId) -> Option<&KindInfo> {
        self.list.get(id.0)
    }

    pub(crate) fn len(&self) -> usize {
        self.list.len()
    }

    pub(crate) fn metadata_only_kinds(&self) -> impl Iterator<Item = (KindId, &KindInfo)> {
        self.list.iter().enumerate().skip(TYPED_KIND_COUNT).map(|(i, info)| (KindId(i), info))
    }

    /// Finds the kind to which an owner reference refers.
    pub(crate) fn find(&self, api_version: &str, kind: &str) -> Option<KindId> {
        let group = api_version.split_once('/').map_or("", |(group, _)| group);
        self.by_name.get(&(group.to_owned(), kind.to_owned())).copied()
    }
}
