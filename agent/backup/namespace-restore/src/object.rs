//! An object of any kind, as the store has it.

use std::fmt;

use resources::{array_at, str_at};
use serde_json::Value;

/// The group and the plural of a kind. The store calls the group without a name `core`.
pub(crate) type GroupResource<'a> = (&'a str, &'a str);

/// The name of the ResourceQuota that marks an unfinished restore.
pub const MARKER_NAME: &str = resources::rules::failure_texts::UNFINISHED_RESTORE;
/// Marks a claim that has got a backup. A restore of a namespace sets the ID of the snapshot.
pub const RESTORED_ANNOTATION: &str = "bramble.io/restored-backup";
pub(crate) const RBAC_GROUP: &str = "rbac.authorization.k8s.io";
pub(crate) const HELM_GROUP: &str = "helm.cattle.io";
pub(crate) const CLAIMS: GroupResource<'_> = ("core", "persistentvolumeclaims");
pub(crate) const CONFIG_MAPS: GroupResource<'_> = ("core", "configmaps");
pub(crate) const DEFINITIONS: GroupResource<'_> = ("apiextensions.k8s.io", "customresourcedefinitions");
pub(crate) const DEPLOYMENTS: GroupResource<'_> = ("apps", "deployments");
pub(crate) const HELM_CHARTS: GroupResource<'_> = (HELM_GROUP, "helmcharts");
pub(crate) const JOBS: GroupResource<'_> = ("batch", "jobs");
pub(crate) const NAMESPACES: GroupResource<'_> = ("core", "namespaces");
pub(crate) const PODS: GroupResource<'_> = ("core", "pods");
pub(crate) const QUOTAS: GroupResource<'_> = ("core", "resourcequotas");
pub(crate) const REPLICA_SETS: GroupResource<'_> = ("apps", "replicasets");
pub(crate) const SECRETS: GroupResource<'_> = ("core", "secrets");
pub(crate) const SERVICES: GroupResource<'_> = ("core", "services");
pub(crate) const STORAGE_CLASSES: GroupResource<'_> = ("storage.k8s.io", "storageclasses");
pub(crate) const VOLUMES: GroupResource<'_> = ("core", "persistentvolumes");

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StoredKey {
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    pub group: String,
    pub plural: String,
    pub name: String,
}

impl StoredKey {
    pub(crate) fn new((group, plural): GroupResource<'_>, namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.into(), group: group.into(), plural: plural.into(), name: name.into() }
    }

    /// Returns `None` for a record of the store that is not an object.
    pub(crate) fn parse(key: &str) -> Option<Self> {
        match key.strip_prefix("/registry/")?.split('/').collect::<Vec<_>>()[..] {
            [group, plural, name] => Some(Self::new((group, plural), "", name)),
            [group, plural, namespace, name] => Some(Self::new((group, plural), namespace, name)),
            _ => None,
        }
    }

    pub(crate) fn resource(&self) -> GroupResource<'_> {
        (&self.group, &self.plural)
    }

    pub(crate) fn write_order(&self) -> WriteOrder {
        match self.resource() {
            NAMESPACES => WriteOrder::Namespace,
            DEFINITIONS | VOLUMES | ("storage.k8s.io" | "scheduling.k8s.io" | "node.k8s.io", _) => {
                WriteOrder::Definition
            }
            CLAIMS => WriteOrder::Claim,
            ("core", "serviceaccounts") | (RBAC_GROUP, _) => WriteOrder::Account,
            QUOTAS => WriteOrder::Quota,
            PODS => WriteOrder::Pod,
            ("core", _) => WriteOrder::Configuration,
            ("admissionregistration.k8s.io" | "apiregistration.k8s.io", _) | HELM_CHARTS => {
                WriteOrder::NeedsPods
            }
            _ => WriteOrder::Application,
        }
    }
}

/// An object is written after the objects that it may need.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WriteOrder {
    Namespace,
    Definition,
    Claim,
    Account,
    /// An operator would generate new passwords if its resource came before its Secrets.
    Configuration,
    Application,
    /// A quota can be lower than the usage, and would then reject other objects.
    Quota,
    Pod,
    /// A webhook rejects objects until its pods run, and the hooks of a chart are pods.
    NeedsPods,
}

impl fmt::Display for StoredKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.plural, self.name)
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct StateObject {
    pub key: StoredKey,
    pub value: Value,
}

impl StateObject {
    pub(crate) fn is(&self, resource: GroupResource<'_>) -> bool {
        self.key.resource() == resource
    }

    pub(crate) fn text(&self, pointer: &str) -> &str {
        str_at(&self.value, pointer)
    }

    pub(crate) fn uid(&self) -> &str {
        self.text("/metadata/uid")
    }

    pub(crate) fn annotation(&self, name: &str) -> Option<&str> {
        self.value["metadata"]["annotations"][name].as_str()
    }

    pub(crate) fn owners(&self) -> &[Value] {
        array_at(&self.value, "/metadata/ownerReferences")
    }

    pub(crate) fn is_being_deleted(&self) -> bool {
        !self.text("/metadata/deletionTimestamp").is_empty()
    }

    /// The finalizer of a Service only releases an address. Other finalizers can delete data anywhere.
    pub(crate) fn has_risky_finalizer(&self) -> bool {
        !self.is(SERVICES) && !array_at(&self.value, "/metadata/finalizers").is_empty()
    }

    pub(crate) fn is_static_pod(&self) -> bool {
        self.annotation("kubernetes.io/config.mirror").is_some()
    }

    pub(crate) fn is_account_token(&self) -> bool {
        self.is(SECRETS) && self.text("/type") == "kubernetes.io/service-account-token"
    }

    pub(crate) fn is_finished(&self) -> bool {
        match self.key.resource() {
            PODS => matches!(self.text("/status/phase"), "Succeeded" | "Failed"),
            JOBS => array_at(&self.value, "/status/conditions").iter().any(|condition| {
                condition["status"] == "True"
                    && ["Complete", "Failed", "SuccessCriteriaMet", "FailureTarget"]
                        .contains(&str_at(condition, "/type"))
            }),
            _ => false,
        }
    }

    /// The namespace of the Helm release that contains this object, or that this HelmChart installs.
    pub(crate) fn release_namespace(&self) -> Option<&str> {
        match self.text("/spec/targetNamespace") {
            target if self.is(HELM_CHARTS) && !target.is_empty() => Some(target),
            _ => self.annotation("meta.helm.sh/release-namespace"),
        }
    }
}

impl fmt::Display for StateObject {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.text("/kind").to_lowercase(), self.key.name)
    }
}
