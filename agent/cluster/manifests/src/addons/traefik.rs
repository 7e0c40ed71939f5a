//! The definitions of Traefik's kinds in its current and its former API group. The API stores each spec without
//! validation. Events of the routes say what is wrong.

use resources::rules::traefik_middlewares::MIDDLEWARE_GROUPS;
use serde_json::{Value, json};

/// The kinds with their descriptions.
const KINDS: [(&str, &str); 8] = [
    ("IngressRoute", "Rules that lead HTTP requests through Middlewares to Services."),
    ("IngressRouteTCP", "Not served: use a Service of the type LoadBalancer."),
    ("IngressRouteUDP", "Not served: use a Service of the type LoadBalancer."),
    (
        "Middleware",
        "A step for the requests of IngressRoutes, and of Ingresses that name it as NAMESPACE-NAME@kubernetescrd in the \
         annotation traefik.ingress.kubernetes.io/router.middlewares.",
    ),
    ("ServersTransport", "Says whether the certificate of an application is verified."),
    (
        "TLSOption",
        "Client certificates and TLS versions of hosts. The name default applies to all other hosts.",
    ),
    ("TLSStore", "With the name default, the certificates for hosts that have none of their own."),
    ("TraefikService", "Splits the requests of a route among Services by weight."),
];

pub(super) fn traefik_definitions() -> Value {
    let items =
        MIDDLEWARE_GROUPS.map(|group| KINDS.map(|(kind, description)| definition(group, kind, description)));
    json!({"apiVersion": "v1", "kind": "List", "items": items.as_flattened()})
}

/// Everything except `versions` has to equal Traefik's own definition, so that Helm can replace it without a conflict.
fn definition(group: &str, kind: &str, description: &str) -> Value {
    let singular = kind.to_lowercase();
    let schema = json!({"description": description, "type": "object", "required": ["spec"], "properties": {
        "apiVersion": {"type": "string"}, "kind": {"type": "string"}, "metadata": {"type": "object"},
        "spec": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}});
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{singular}s.{group}")},
        "spec": {"group": group, "scope": "Namespaced",
            "names": {"kind": kind, "listKind": format!("{kind}List"), "plural": format!("{singular}s"), "singular": singular},
            "versions": [{"name": "v1alpha1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]}})
}
