//! Finds the Secrets that nodes need for Traefik's objects: certificates, CAs of clients, and users of Middlewares.

use k8s_openapi::api::networking::v1::IngressClass;
use resources::rules::ingress_classes::{
    AdoptedClass, DEFAULT_MIDDLEWARES_ANNOTATION, IngressOwner, is_class_of_nodes,
};
use resources::rules::traefik_middlewares::{
    MIDDLEWARE_GROUPS, MIDDLEWARES_ANNOTATION, TraefikMiddleware, resolve_middlewares,
};
use serde_json::Value;

use crate::object::{array_at, str_at};

const TLS_OPTIONS_ANNOTATION: &str = "traefik.ingress.kubernetes.io/router.tls.options";
/// The TLSOption and the TLSStore with this name apply to all sites.
const DEFAULT_NAME: &str = "default";

/// Reads objects only when they are needed, because most requests are for other Secrets.
pub(super) struct TraefikSecrets<'a> {
    /// Returns the stored objects whose key has a prefix.
    pub list_objects: &'a dyn Fn(&str) -> Vec<Value>,
    /// Returns the Ingresses of all namespaces that the nodes serve.
    pub served_ingresses: &'a dyn Fn() -> Vec<Value>,
    pub classes: &'a [IngressClass],
}

impl TraefikSecrets<'_> {
    pub fn is_referenced(&self, namespace: &str, name: &str) -> bool {
        let is_in_store = |store: &Value| {
            let mut certificates =
                array_at(store, "/spec/certificates").iter().chain([&store["spec"]["defaultCertificate"]]);
            self.is_default(store) && certificates.any(|certificate| certificate["secretName"] == name)
        };
        let is_in_option = |option: &Value| {
            array_at(option, "/spec/clientAuth/secretNames").iter().any(|secret| secret == name)
                && (self.is_default(option) || self.is_tls_option_named(option))
        };
        let prefix = format!("{namespace}/");
        self.ingress_routes(&prefix).iter().any(|route| route["spec"]["tls"]["secretName"] == name)
            || self.list("tlsstores", &prefix).iter().any(is_in_store)
            || self.list("tlsoptions", &prefix).iter().any(is_in_option)
            || self.has_users_of_middleware(namespace, name)
    }

    fn list(&self, plural: &str, prefix: &str) -> Vec<Value> {
        let groups = MIDDLEWARE_GROUPS.iter();
        groups
            .flat_map(|group| (self.list_objects)(&format!("/registry/{group}/{plural}/{prefix}")))
            .collect()
    }

    fn nodes_replace_traefik(&self) -> bool {
        IngressOwner::of_class(AdoptedClass::Traefik.name(), self.classes).is_served_by_nodes()
    }

    fn ingress_routes(&self, prefix: &str) -> Vec<Value> {
        if self.nodes_replace_traefik() { self.list("ingressroutes", prefix) } else { Vec::new() }
    }

    fn is_default(&self, object: &Value) -> bool {
        object["metadata"]["name"] == DEFAULT_NAME && self.nodes_replace_traefik()
    }

    fn is_tls_option_named(&self, option: &Value) -> bool {
        let id = qualified_name(&option["metadata"], "").replace('.', "-");
        let is_option = |name: &str| name.trim().replace('.', "-") == id;
        let is_named = |reference: &Value, owner: &Value| {
            is_option(&qualified_name(reference, str_at(owner, "/metadata/namespace")))
        };
        self.ingress_routes("").iter().any(|route| is_named(&route["spec"]["tls"]["options"], route))
            || (self.served_ingresses)().iter().any(|ingress| {
                let name = annotation(ingress, TLS_OPTIONS_ANNOTATION).trim();
                is_named(&serde_json::json!({"name": name}), ingress)
            })
    }

    /// Whether a Secret has the users of a Middleware that the nodes apply, directly or through chains.
    fn has_users_of_middleware(&self, namespace: &str, name: &str) -> bool {
        let objects = self.list("middlewares", "");
        let middlewares = objects.iter().map(|object| TraefikMiddleware {
            namespace: str_at(object, "/metadata/namespace"),
            name: str_at(object, "/metadata/name"),
            spec: &object["spec"],
        });
        let middlewares: Vec<_> = middlewares.collect();
        let has_secret = |middleware: &TraefikMiddleware<'_>| {
            middleware.namespace == namespace && middleware.spec["basicAuth"]["secret"] == name
        };
        let uses_secret = |references: &str, own_namespace: &str| {
            resolve_middlewares(references, own_namespace, &middlewares).iter().flatten().any(has_secret)
        };
        let is_in_ingress = |ingress: &Value| {
            uses_secret(annotation(ingress, MIDDLEWARES_ANNOTATION), str_at(ingress, "/metadata/namespace"))
        };
        let is_in_route = |route: &Value| {
            let own_namespace = str_at(route, "/metadata/namespace");
            let mut references =
                array_at(route, "/spec/routes").iter().flat_map(|rule| array_at(rule, "/middlewares"));
            references.any(|reference| uses_secret(&qualified_name(reference, own_namespace), own_namespace))
        };
        let is_in_class = |class: &IngressClass| {
            let references =
                class.metadata.annotations.as_ref().and_then(|all| all.get(DEFAULT_MIDDLEWARES_ANNOTATION));
            is_class_of_nodes(class) && references.is_some_and(|references| uses_secret(references, ""))
        };
        middlewares.iter().any(has_secret)
            && (self.classes.iter().any(is_in_class)
                || (self.served_ingresses)().iter().any(is_in_ingress)
                || self.ingress_routes("").iter().any(is_in_route))
    }
}

fn annotation<'a>(object: &'a Value, key: &str) -> &'a str {
    object["metadata"]["annotations"][key].as_str().unwrap_or_default()
}

/// Returns a reference with `name` and `namespace` in the form of annotations: `NAMESPACE-NAME@kubernetescrd`.
fn qualified_name(reference: &Value, own_namespace: &str) -> String {
    match (str_at(reference, "/namespace"), str_at(reference, "/name")) {
        (_, name) if name.contains('@') => name.to_owned(),
        ("", name) => format!("{own_namespace}-{name}@kubernetescrd"),
        (namespace, name) => format!("{namespace}-{name}@kubernetescrd"),
    }
}
