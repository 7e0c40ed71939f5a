//! Decides which classes of Ingresses the nodes serve. The ingress and the Node authorizer have to agree on this.
//!
//! The nodes adopt the classes `nginx` and `traefik` while their controller is not installed. A controller counts as
//! installed while it has an IngressClass.

use std::borrow::Borrow;

use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// The controller that the IngressClasses of the nodes name.
pub const INGRESS_CONTROLLER_NAME: &str = "bramble.io/ingress";
/// The deprecated way to set the class of an Ingress.
pub const INGRESS_CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
/// The annotation of an IngressClass that names the Secret for hosts without a certificate, as `NAMESPACE/NAME`.
pub const DEFAULT_CERTIFICATE_ANNOTATION: &str = "bramble.io/default-certificate";
/// The annotation of an IngressClass that names the Middlewares of all sites.
pub const DEFAULT_MIDDLEWARES_ANNOTATION: &str = "bramble.io/default-middlewares";
/// The other annotations of an IngressClass that are settings for all sites.
pub const REDIRECT_ANNOTATION: &str = "bramble.io/redirect-to-https";
pub const TRUSTED_PROXIES_ANNOTATION: &str = "bramble.io/trusted-proxies";
pub const CLASSLESS_INGRESSES_ANNOTATION: &str = "bramble.io/classless-ingresses";
pub const CROSS_NAMESPACE_ANNOTATION: &str = "bramble.io/allow-cross-namespace";
/// The annotation with which an Ingress for Traefik matches its paths as Kubernetes specifies, and its only value.
pub const PATH_MATCHING_ANNOTATION: &str = "bramble.io/path-matching";
pub const KUBERNETES_PATH_MATCHING: &str = "kubernetes";

pub fn ingress_class_name(ingress: &Ingress) -> Option<&str> {
    let annotation = ingress.metadata.annotations.as_ref().and_then(|all| all.get(INGRESS_CLASS_ANNOTATION));
    let name = ingress.spec.as_ref().and_then(|spec| spec.ingress_class_name.as_ref());
    name.or(annotation).map(String::as_str)
}

/// The Ingresses of these classes get the defaults of the controller for which they were written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdoptedClass {
    Nginx,
    Traefik,
}

impl AdoptedClass {
    pub fn of_ingress(ingress: &Ingress) -> Option<Self> {
        Self::from_name(ingress_class_name(ingress)?)
    }

    fn from_name(name: &str) -> Option<Self> {
        [Self::Nginx, Self::Traefik].into_iter().find(|class| class.name() == name)
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Nginx => "nginx",
            Self::Traefik => "traefik",
        }
    }

    /// The controller as its IngressClasses name it.
    fn controller(self) -> &'static str {
        match self {
            Self::Nginx => "k8s.io/ingress-nginx",
            Self::Traefik => "traefik.io/ingress-controller",
        }
    }
}

/// Which controller serves the Ingresses of a class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IngressOwner<'a> {
    Nodes,
    /// The nodes serve them in the place of another controller.
    Adopted(AdoptedClass),
    /// The nodes would adopt the class without the IngressClass of this name.
    Competitor {
        adoptable: AdoptedClass,
        ingress_class: &'a str,
    },
    Other,
}

impl<'a> IngressOwner<'a> {
    pub fn of_class(name: &str, classes: &'a [impl Borrow<IngressClass>]) -> Self {
        let classes = || classes.iter().map(Borrow::<IngressClass>::borrow);
        let has_name = |class: &IngressClass| class.metadata.name.as_deref() == Some(name);
        if classes().any(|class| has_name(class) && is_class_of_nodes(class)) {
            return Self::Nodes;
        }
        // Users switch the ingress off by deleting its IngressClass.
        let Some(adoptable) = AdoptedClass::from_name(name).filter(|_| classes().any(is_class_of_nodes))
        else {
            return Self::Other;
        };
        // Both controllers serve the deprecated annotation with their name, whatever the name of their IngressClass is.
        match classes().find(|class| has_name(class) || controller(class) == Some(adoptable.controller())) {
            Some(class) => Self::Competitor {
                adoptable,
                ingress_class: class.metadata.name.as_deref().unwrap_or_default(),
            },
            None => Self::Adopted(adoptable),
        }
    }

    pub fn is_served_by_nodes(self) -> bool {
        matches!(self, Self::Nodes | Self::Adopted(_))
    }
}

pub fn is_class_of_nodes(class: &IngressClass) -> bool {
    controller(class) == Some(INGRESS_CONTROLLER_NAME)
}

/// Whether a Service belongs to another ingress controller. Charts give their Service and their class the same name label.
pub fn is_service_of_controller(service: &ObjectMeta, class: &IngressClass) -> bool {
    let name_label = |meta: &ObjectMeta| meta.labels.as_ref()?.get("app.kubernetes.io/name").cloned();
    let annotations = class.metadata.annotations.as_ref();
    let release_namespace =
        annotations.and_then(|annotations| annotations.get("meta.helm.sh/release-namespace"));
    !is_class_of_nodes(class)
        && name_label(service) == name_label(&class.metadata).or_else(|| class.metadata.name.clone())
        && release_namespace.is_none_or(|namespace| service.namespace.as_ref() == Some(namespace))
}

fn controller(class: &IngressClass) -> Option<&str> {
    class.spec.as_ref()?.controller.as_deref()
}
