//! The objects of Traefik's kinds, and the references between them.

use std::collections::BTreeMap;
use std::sync::Arc;

use ingress_server::routing::namespaced_name::NamespacedName;
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::networking::v1::IngressClass;
use kube_core::{ApiResource, DynamicObject, GroupVersionKind, ResourceExt};
use resources::encoding::yaml::remove_null_fields;
use resources::rules::ingress_classes::{
    AdoptedClass, CROSS_NAMESPACE_ANNOTATION, INGRESS_CLASS_ANNOTATION, IngressOwner, is_class_of_nodes,
};
use resources::rules::traefik_middlewares::MIDDLEWARE_GROUPS;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

pub(crate) const TRAEFIK_VERSION: &str = "v1alpha1";
/// The end of a reference in the form `NAMESPACE-NAME@kubernetescrd`.
pub(super) const PROVIDER_SUFFIX: &str = "@kubernetescrd";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TraefikKind {
    IngressRoute,
    Middleware,
    TraefikService,
    TlsOption,
    TlsStore,
    ServersTransport,
    IngressRouteTcp,
    IngressRouteUdp,
}

impl TraefikKind {
    pub const ALL: &[Self] = &[
        Self::IngressRoute,
        Self::Middleware,
        Self::TraefikService,
        Self::TlsOption,
        Self::TlsStore,
        Self::ServersTransport,
        Self::IngressRouteTcp,
        Self::IngressRouteUdp,
    ];
    /// The kinds that nodes may read. The last two kinds are only reported, by the leader.
    pub const SERVED: &[Self] = Self::ALL.split_at(Self::ALL.len() - 2).0;

    pub fn name(self) -> &'static str {
        match self {
            Self::IngressRoute => "IngressRoute",
            Self::Middleware => "Middleware",
            Self::TraefikService => "TraefikService",
            Self::TlsOption => "TLSOption",
            Self::TlsStore => "TLSStore",
            Self::ServersTransport => "ServersTransport",
            Self::IngressRouteTcp => "IngressRouteTCP",
            Self::IngressRouteUdp => "IngressRouteUDP",
        }
    }

    pub fn api_resource(self, group: &str) -> ApiResource {
        let kind = GroupVersionKind::gvk(group, TRAEFIK_VERSION, self.name());
        ApiResource::from_gvk_with_plural(&kind, &format!("{}s", self.name().to_lowercase()))
    }
}

#[derive(Debug)]
pub(crate) struct TraefikObject {
    pub kind: TraefikKind,
    pub name: NamespacedName,
    /// True for the API group that only Traefik 2 reads.
    pub is_of_former_group: bool,
    pub reference: ObjectReference,
    pub object: DynamicObject,
}

impl TraefikObject {
    pub fn new(kind: TraefikKind, group: &str, object: DynamicObject) -> Arc<Self> {
        Arc::new(Self {
            kind,
            name: NamespacedName::from_metadata(&object.metadata),
            is_of_former_group: group != MIDDLEWARE_GROUPS[0],
            reference: kube_core::Resource::object_ref(&object, &kind.api_resource(group)),
            object,
        })
    }

    pub fn spec(&self) -> &Value {
        &self.object.data["spec"]
    }

    pub(super) fn parse_spec<T: DeserializeOwned>(&self) -> Result<T, TraefikError> {
        parse_fields(self.spec(), &format!("the {} {}", self.kind.name(), self.name))
    }

    /// Returns the class of an IngressRoute if the nodes do not serve it.
    pub(super) fn unserved_class(&self, classes: &[Arc<IngressClass>]) -> Option<&str> {
        let annotation = self.object.annotations().get(INGRESS_CLASS_ANNOTATION).map(String::as_str);
        let class = self.spec()["ingressClassName"].as_str().or(annotation)?;
        let is_served = ["", AdoptedClass::Traefik.name()].contains(&class)
            || IngressOwner::of_class(class, classes) == IngressOwner::Nodes;
        (!is_served).then_some(class)
    }
}

/// The objects of both API groups. If both have an object with the same name, that of the current group counts.
#[derive(Debug, Default)]
pub(crate) struct TraefikObjects(BTreeMap<TraefikKind, Vec<Arc<TraefikObject>>>);

impl FromIterator<Arc<TraefikObject>> for TraefikObjects {
    fn from_iter<I: IntoIterator<Item = Arc<TraefikObject>>>(objects: I) -> Self {
        let mut kinds: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for object in objects {
            kinds.entry(object.kind).or_default().push(object);
        }
        for objects in kinds.values_mut() {
            objects.sort_by(|a, b| (&a.name, a.is_of_former_group).cmp(&(&b.name, b.is_of_former_group)));
            objects.dedup_by(|a, b| a.name == b.name);
        }
        Self(kinds)
    }
}

impl TraefikObjects {
    pub fn of_kind(&self, kind: TraefikKind) -> &[Arc<TraefikObject>] {
        self.0.get(&kind).map_or(&[], Vec::as_slice)
    }

    /// The IngressRoutes, IngressRouteTCPs and IngressRouteUDPs.
    pub fn all_routes(&self) -> impl Iterator<Item = &Arc<TraefikObject>> {
        let kinds = [TraefikKind::IngressRoute, TraefikKind::IngressRouteTcp, TraefikKind::IngressRouteUdp];
        kinds.into_iter().flat_map(|kind| self.of_kind(kind))
    }

    /// The IngressRoutes for which the nodes open their ports.
    pub fn served_routes<'a>(
        &'a self,
        classes: &'a [Arc<IngressClass>],
    ) -> impl Iterator<Item = &'a Arc<TraefikObject>> {
        let routes =
            if nodes_replace_traefik(classes) { self.of_kind(TraefikKind::IngressRoute) } else { &[] };
        routes.iter().filter(|route| route.unserved_class(classes).is_none())
    }

    pub fn uses_former_group(&self) -> bool {
        self.0.values().flatten().any(|object| object.is_of_former_group)
    }

    /// `name` is a name in `namespace`, or has the form `NAMESPACE-NAME@kubernetescrd`.
    pub(super) fn find(
        &self,
        kind: TraefikKind,
        namespace: &str,
        name: &str,
    ) -> Result<Arc<TraefikObject>, TraefikError> {
        let objects = self.of_kind(kind).iter();
        if !name.contains('@') {
            let name = NamespacedName::new(namespace, name);
            let found = objects.clone().find(|object| object.name == name);
            return found.cloned().ok_or_else(|| TraefikError::NotFound(kind.name(), name.to_string()));
        }
        let id = name.strip_suffix(PROVIDER_SUFFIX);
        let id =
            id.ok_or_else(|| TraefikError::OtherProvider(kind.name(), name.to_owned()))?.replace('.', "-");
        let has_id =
            |name: &NamespacedName| format!("{}-{}", name.namespace, name.name.replace('.', "-")) == id;
        let mut found: Vec<_> = objects.filter(|object| has_id(&object.name)).collect();
        if found.iter().any(|object| object.name.namespace == namespace) {
            found.retain(|object| object.name.namespace == namespace);
        }
        match found[..] {
            [] => Err(TraefikError::NotFound(kind.name(), name.to_owned())),
            [only] => Ok(only.clone()),
            _ => Err(TraefikError::Ambiguous(kind.name(), name.to_owned())),
        }
    }
}

/// False while Traefik has an IngressClass, and after the user has switched the ingress off.
pub(crate) fn nodes_replace_traefik(classes: &[Arc<IngressClass>]) -> bool {
    IngressOwner::of_class(AdoptedClass::Traefik.name(), classes).is_served_by_nodes()
}

/// What the translations of Ingresses and IngressRoutes share.
#[derive(Debug, Default)]
pub(crate) struct TraefikContext {
    pub objects: Arc<TraefikObjects>,
    allows_cross_namespace: bool,
    pub tls_hosts: Vec<TlsHost>,
}

/// A host that an Ingress or IngressRoute serves with TLS.
#[derive(Debug)]
pub(crate) struct TlsHost {
    pub host: String,
    pub owner: ObjectReference,
    /// The reference to a TLSOption, or `None` for the default.
    pub option: Option<NamespacedName>,
}

impl TraefikContext {
    pub fn new(objects: Arc<TraefikObjects>, classes: &[Arc<IngressClass>]) -> Self {
        let allows_cross_namespace = classes.iter().filter(|class| is_class_of_nodes(class)).any(|class| {
            class.annotations().get(CROSS_NAMESPACE_ANNOTATION).is_some_and(|value| value.trim() == "true")
        });
        Self { objects, allows_cross_namespace, tls_hosts: Vec::new() }
    }

    /// Completes a reference of an object in `own_namespace`. `namespace` is empty if the reference has none.
    pub(super) fn check_reference(
        &self,
        own_namespace: &str,
        namespace: &str,
        name: &str,
    ) -> Result<NamespacedName, TraefikError> {
        let target = NamespacedName::new(if namespace.is_empty() { own_namespace } else { namespace }, name);
        match (name.ends_with(PROVIDER_SUFFIX), target.namespace == own_namespace) {
            _ if self.allows_cross_namespace => Ok(target),
            (true, _) => Err(TraefikError::CrossNamespace(target.name)),
            (false, false) => Err(TraefikError::CrossNamespace(target.to_string())),
            (false, true) => Ok(target),
        }
    }
}

/// A reference to a Middleware, TLSOption or TLSStore.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ReferenceSpec {
    pub name: String,
    pub namespace: String,
}

/// Why an object of Traefik cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TraefikError {
    #[error("the {0} {1} does not exist")]
    NotFound(&'static str, String),
    #[error("{1} is part of Traefik's own configuration: create a {0}, and refer to it")]
    OtherProvider(&'static str, String),
    #[error("{1} can mean more than one {0}: rename one of them")]
    Ambiguous(&'static str, String),
    #[error(
        "the reference {0} can lead to another namespace. To allow that, like allowCrossNamespace in Traefik, run: kubectl \
         annotate ingressclass bramble {CROSS_NAMESPACE_ANNOTATION}=true"
    )]
    CrossNamespace(String),
    #[error("{subject} has a field that is invalid or not supported: {reason}")]
    InvalidField { subject: String, reason: String },
    /// The text is the whole message.
    #[error("{0}")]
    Unusable(String),
    #[error("a Secret was not read yet")]
    UnreadSecret,
}

/// `subject` names the fields in the error.
pub(super) fn parse_fields<T: DeserializeOwned>(fields: &Value, subject: &str) -> Result<T, TraefikError> {
    let mut fields = if fields.is_null() { Value::Object(Default::default()) } else { fields.clone() };
    // Templates of charts leave keys without values. With the definitions of Traefik, the API drops them.
    remove_null_fields(&mut fields);
    serde_json::from_value(fields).map_err(|error| TraefikError::InvalidField {
        subject: subject.to_owned(),
        reason: error.to_string(),
    })
}

/// Splits the fields that a spec does not declare into those in `harmless`, which have no effect, and an error.
pub(super) fn ignored_fields<'a>(
    fields: &'a BTreeMap<String, Value>,
    harmless: &[&str],
    subject: &str,
) -> Result<Vec<&'a str>, TraefikError> {
    match fields.keys().find(|field| !harmless.contains(&field.as_str())) {
        Some(field) => Err(TraefikError::InvalidField { subject: subject.to_owned(), reason: field.clone() }),
        None => Ok(fields.keys().map(String::as_str).collect()),
    }
}
