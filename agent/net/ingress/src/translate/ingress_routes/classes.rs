//! Decides by their class which Ingresses this controller serves, and reads the settings of its classes.

use std::sync::Arc;

use api_client::object_reference;
use ingress_server::routing::namespaced_name::NamespacedName;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use resources::rules::ingress_classes::{
    AdoptedClass, DEFAULT_CERTIFICATE_ANNOTATION, IngressOwner, ingress_class_name, is_class_of_nodes,
};

use crate::translate::routing_builder::RoutingBuilder;

pub(crate) const DEFAULT_CLASS_ANNOTATION: &str = "ingressclass.kubernetes.io/is-default-class";
/// The reason of the only event that is not a warning.
pub(crate) const ADOPTED_CLASS_REASON: &str = "ClassAdopted";
pub(crate) const OTHER_CONTROLLER_REASON: &str = "ClassOfOtherController";

/// An Ingress without a class belongs to the default class. One to which a competitor has given an address is
/// [`IngressOwner::Other`], because that controller is certainly installed.
pub(crate) fn ingress_owner<'a>(ingress: &Ingress, classes: &'a [Arc<IngressClass>]) -> IngressOwner<'a> {
    if ingress.metadata.deletion_timestamp.is_some() {
        return IngressOwner::Other;
    }
    let Some(name) = ingress_class_name(ingress) else {
        // The newest default class counts, as for new Ingresses.
        let defaults = classes.iter().filter(|class| is_default_class(class));
        let newest = defaults.max_by_key(|class| &class.metadata.creation_timestamp);
        let is_own = newest.is_some_and(|class| is_class_of_nodes(class));
        return if is_own { IngressOwner::Nodes } else { IngressOwner::Other };
    };
    let balancer = ingress.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let has_address =
        balancer.and_then(|balancer| balancer.ingress.as_ref()).is_some_and(|all| !all.is_empty());
    match IngressOwner::of_class(name, classes) {
        IngressOwner::Competitor { .. } if has_address => IngressOwner::Other,
        owner => owner,
    }
}

/// Tells the Ingresses of the classes `nginx` and `traefik` whether this controller serves them.
pub(crate) fn report_other_classes<'a>(
    builder: &mut RoutingBuilder<'_>,
    ingresses: impl IntoIterator<Item = &'a Arc<Ingress>>,
    classes: &[Arc<IngressClass>],
) {
    for ingress in ingresses {
        let (reason, message) = match ingress_owner(ingress, classes) {
            IngressOwner::Adopted(class) => {
                let global_rules = match class {
                    AdoptedClass::Nginx => "whitelist-source-range or global-auth-url in its ConfigMap",
                    AdoptedClass::Traefik => "middlewares of entry points",
                };
                let message = format!(
                    "Bramble serves this Ingress, because no controller for the class {} is installed. If you install \
                     one, its IngressClass ends this. Access rules in the settings of that controller, such as \
                     {global_rules}, do not apply: set them as annotations of the Ingress or of the IngressClass bramble",
                    class.name()
                );
                (ADOPTED_CLASS_REASON, message)
            }
            IngressOwner::Competitor { adoptable, ingress_class } => {
                let message = format!(
                    "the IngressClass {ingress_class} leaves this Ingress to another controller. If that controller is \
                     not installed, let Bramble serve the class {}: kubectl delete ingressclass {ingress_class}",
                    adoptable.name()
                );
                (OTHER_CONTROLLER_REASON, message)
            }
            IngressOwner::Nodes | IngressOwner::Other => continue,
        };
        builder.report_problem(&object_reference(&**ingress), reason, message);
    }
}

/// Reports the classes of this controller that have parameters. Their Ingresses are served.
pub(crate) fn report_class_parameters(builder: &mut RoutingBuilder<'_>, classes: &[Arc<IngressClass>]) {
    for class in classes.iter().filter(|class| is_class_of_nodes(class)) {
        let Some(parameters) = class.spec.as_ref().and_then(|spec| spec.parameters.as_ref()) else {
            continue;
        };
        let message = format!(
            "spec.parameters is not supported, so the {} {} has no effect: use annotations of the Ingresses",
            parameters.kind, parameters.name
        );
        builder.report_problem(&object_reference(&**class), "UnsupportedParameters", message);
    }
}

/// Reads the certificate that an IngressClass of this controller names for hosts without one.
pub(crate) fn add_default_certificate(builder: &mut RoutingBuilder<'_>, classes: &[Arc<IngressClass>]) {
    for class in classes.iter().filter(|class| is_class_of_nodes(class)) {
        let annotations = class.metadata.annotations.as_ref();
        let Some(value) = annotations.and_then(|all| all.get(DEFAULT_CERTIFICATE_ANNOTATION)) else {
            continue;
        };
        let object = object_reference(&**class);
        let name = value
            .trim()
            .split_once('/')
            .filter(|(namespace, name)| !namespace.is_empty() && !name.is_empty());
        let problem = match name {
            None => format!("is {value:?}, but has to name a Secret as NAMESPACE/NAME"),
            Some(_) if builder.hosts.default_certificate.is_some() => {
                "has no effect, because another IngressClass has it too: remove one of them".to_owned()
            }
            Some((namespace, name)) => {
                match builder.certificate(&object, &NamespacedName::new(namespace, name)) {
                    Ok(certificate) => builder.hosts.default_certificate = Some(certificate),
                    Err(problem) => builder.report_secret_problem(&object, &problem),
                }
                continue;
            }
        };
        let message = format!("the annotation {DEFAULT_CERTIFICATE_ANNOTATION} {problem}");
        builder.report_problem(&object, "InvalidAnnotation", message);
    }
}

pub(crate) fn is_default_class(class: &IngressClass) -> bool {
    let annotations = class.metadata.annotations.as_ref();
    annotations.and_then(|all| all.get(DEFAULT_CLASS_ANNOTATION)).is_some_and(|value| value == "true")
}
