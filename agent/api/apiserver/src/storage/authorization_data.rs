//! Reads the objects on which authorization depends: roles, their bindings and pods.

use k8s_openapi::api::networking::v1::IngressClass;
use resources::rules::ingress_classes::{
    DEFAULT_CERTIFICATE_ANNOTATION, INGRESS_CLASS_ANNOTATION, IngressOwner, is_class_of_nodes,
};
use serde_json::Value;

use super::traefik_secrets::TraefikSecrets;
use super::{ObjectStorage, json_string_finder};
use crate::authorization::{
    AuthorizationData, RBAC_GROUP, User, is_ephemeral_claim_of_pod, volume_references_secret,
};
use crate::object::{array_at, str_at};

impl AuthorizationData for ObjectStorage {
    fn get_pod(&self, namespace: &str, name: &str) -> Option<Value> {
        self.get_object("", "pods", namespace, name)
    }

    fn list_role_bindings(&self, user: &User, namespace: &str) -> Vec<Value> {
        let plural = if namespace.is_empty() { "clusterrolebindings" } else { "rolebindings" };
        let Some(kind) = resources::find_builtin_by_resource(RBAC_GROUP, "v1", plural) else {
            return Vec::new();
        };
        // A subject has the name of a service account without the prefix of its user name.
        let account = user.name.rsplit_once(':').map(|(_, account)| account);
        let names = user.groups.iter().chain([&user.name]).map(String::as_str).chain(account);
        let names: Vec<_> = names.map(json_string_finder).collect();
        self.decode_objects_if(kind, namespace, |json| names.iter().any(|name| name.find(json).is_some()))
            .collect()
    }

    fn get_role(&self, namespace: &str, name: &str) -> Option<Value> {
        let plural = if namespace.is_empty() { "clusterroles" } else { "roles" };
        self.get_object(RBAC_GROUP, plural, namespace, name)
    }

    fn node_references_object(&self, node: &str, namespace: &str, plural: &str, name: &str) -> bool {
        if plural == "volumeattachments" {
            let attachment = self.get_object("storage.k8s.io", plural, "", name);
            return attachment.is_some_and(|attachment| str_at(&attachment, "/spec/nodeName") == node);
        }
        if plural == "persistentvolumes" {
            let volume = self.get_object("", plural, "", name);
            return volume.is_some_and(|volume| self.is_volume_of_pod_on_node(node, &volume));
        }
        self.is_referenced_by_pod_on_node(node, namespace, plural, name)
            || (plural == "secrets" && self.is_secret_of_volume_on_node(node, namespace, name))
    }

    fn ingress_references_secret(&self, namespace: &str, name: &str) -> bool {
        if namespace == "kube-system" && ISSUER_SECRETS.contains(&name) {
            return false;
        }
        if namespace == "kube-system" && name.starts_with(SHARED_CERTIFICATE_PREFIX) {
            // A node starts its watch before the Secret exists. A user's Secret with such a name stays protected.
            let secret = self.get_object("", "secrets", namespace, name);
            if secret.is_none_or(|secret| secret["metadata"]["labels"][ISSUED_CERTIFICATE_LABEL].is_string())
            {
                return true;
            }
        }
        let classes = self.list_ingress_classes();
        // Each node asks for the Secret of each site, so decoding all Ingresses would cost quadratically.
        let ingresses = self.list_objects_with_text(INGRESS_GROUP, "ingresses", namespace, name);
        let mut references =
            ingresses.iter().filter(|ingress| ingress_refers_to_secret(ingress, namespace, name));
        if references.any(|ingress| is_served_by_nodes(ingress, &classes))
            || self.is_secret_of_traefik_object(namespace, name, &classes)
            || classes.iter().any(|class| has_default_certificate(class, namespace, name))
        {
            return true;
        }
        let is_allowed = |gateway: &Value| {
            let own_namespace = str_at(gateway, "/metadata/namespace");
            self.has_gateway_class_of_nodes(gateway)
                && (own_namespace == namespace || self.has_secret_grant(own_namespace, namespace, name))
        };
        self.list_gateway_api_objects("gateways", None)
            .iter()
            .any(|gateway| gateway_refers_to_secret(gateway, namespace, name) && is_allowed(gateway))
    }
}

/// The keys and tokens with which the leader gets certificates. Not even a ReferenceGrant for all Secrets opens them.
const ISSUER_SECRETS: [&str; 6] = [
    "bramble-acme",
    "bramble-acme-external-account",
    "bramble-dns-cloudflare",
    "bramble-dns-duckdns",
    "bramble-dns-rfc2136",
    "bramble-home-ca",
];
/// The crate `certificate-rules` gives this prefix and this label to the certificates that every node serves.
const SHARED_CERTIFICATE_PREFIX: &str = "bramble-tls-";
const ISSUED_CERTIFICATE_LABEL: &str = "bramble.io/certificate";
/// The annotation of an Ingress that names the Secret with its users.
const AUTH_SECRET_ANNOTATION: &str = "nginx.ingress.kubernetes.io/auth-secret";
/// The annotation of an Ingress that names the Secret with the CA of its clients.
const CLIENT_CA_ANNOTATION: &str = "nginx.ingress.kubernetes.io/auth-tls-secret";
const INGRESS_GROUP: &str = "networking.k8s.io";
const GATEWAY_GROUP: &str = "gateway.networking.k8s.io";
/// The controller that runs on the nodes, as GatewayClasses name it.
const GATEWAY_CONTROLLER: &str = "bramble.io/gateway";

impl ObjectStorage {
    pub(crate) fn list_ingress_classes(&self) -> Vec<IngressClass> {
        let classes = self.list_objects(INGRESS_GROUP, "ingressclasses", "").into_iter();
        classes.filter_map(|class| serde_json::from_value(class).ok()).collect()
    }

    fn is_referenced_by_pod_on_node(&self, node: &str, namespace: &str, plural: &str, name: &str) -> bool {
        let Some(kind) = resources::find_builtin_by_resource("", "v1", "pods") else { return false };
        let is_claim = plural == "persistentvolumeclaims";
        let [node_text, name_text, ephemeral_text] = [node, name, "ephemeral"].map(json_string_finder);
        let may_match = |json: &[u8]| {
            node_text.find(json).is_some()
                && (name_text.find(json).is_some() || (is_claim && ephemeral_text.find(json).is_some()))
        };
        // An empty namespace would select the pods of all namespaces.
        !namespace.is_empty()
            && self.decode_objects_if(kind, namespace, may_match).any(|pod| {
                // The node chooses the content of its mirror pods, so their references must not count.
                str_at(&pod, "/spec/nodeName") == node
                    && pod.pointer("/metadata/annotations/kubernetes.io~1config.mirror").is_none()
                    && (resources::pod_references_object(&pod["spec"], plural, name)
                        || (is_claim && is_ephemeral_claim_of_pod(&pod, name)))
            })
    }

    fn is_secret_of_volume_on_node(&self, node: &str, namespace: &str, name: &str) -> bool {
        let volumes = self.list_objects_with_text("", "persistentvolumes", "", name);
        let mut volumes = volumes.iter().filter(|volume| volume_references_secret(volume, namespace, name));
        volumes.any(|volume| self.is_volume_of_pod_on_node(node, volume))
    }

    fn is_volume_of_pod_on_node(&self, node: &str, volume: &Value) -> bool {
        let (namespace, claim) =
            (str_at(volume, "/spec/claimRef/namespace"), str_at(volume, "/spec/claimRef/name"));
        !claim.is_empty()
            && self.is_referenced_by_pod_on_node(node, namespace, "persistentvolumeclaims", claim)
    }

    fn is_secret_of_traefik_object(&self, namespace: &str, name: &str, classes: &[IngressClass]) -> bool {
        let served_ingresses = &|| {
            let mut ingresses = self.list_objects(INGRESS_GROUP, "ingresses", "");
            ingresses.retain(|ingress| is_served_by_nodes(ingress, classes));
            ingresses
        };
        let list_objects = &|prefix: &str| self.list_custom_objects(prefix);
        TraefikSecrets { list_objects, served_ingresses, classes }.is_referenced(namespace, name)
    }

    fn list_custom_objects(&self, prefix: &str) -> Vec<Value> {
        let records = self.durable().list(prefix, None, 0).records;
        records.iter().filter_map(|record| serde_json::from_slice(&record.value).ok()).collect()
    }

    fn has_gateway_class_of_nodes(&self, gateway: &Value) -> bool {
        let name = &gateway["spec"]["gatewayClassName"];
        self.list_gateway_api_objects("gatewayclasses", None).iter().any(|class| {
            class["metadata"]["name"] == *name && class["spec"]["controllerName"] == GATEWAY_CONTROLLER
        })
    }

    /// Returns the objects of a kind of the Gateway API, in one namespace or in all.
    fn list_gateway_api_objects(&self, plural: &str, namespace: Option<&str>) -> Vec<Value> {
        let namespace = namespace.map(|namespace| format!("{namespace}/")).unwrap_or_default();
        self.list_custom_objects(&format!("/registry/{GATEWAY_GROUP}/{plural}/{namespace}"))
    }

    /// Reports whether a ReferenceGrant lets Gateways of another namespace use a Secret.
    fn has_secret_grant(&self, gateway_namespace: &str, namespace: &str, name: &str) -> bool {
        self.list_gateway_api_objects("referencegrants", Some(namespace)).iter().any(|grant| {
            let mut sources = array_at(grant, "/spec/from").iter();
            let mut targets = array_at(grant, "/spec/to").iter();
            sources.any(|from| {
                from["group"] == GATEWAY_GROUP
                    && from["kind"] == "Gateway"
                    && from["namespace"] == gateway_namespace
            }) && targets.any(|to| to["kind"] == "Secret" && (to["name"].is_null() || to["name"] == name))
        })
    }
}

fn ingress_refers_to_secret(ingress: &Value, namespace: &str, name: &str) -> bool {
    let own_prefix = format!("{namespace}/");
    let annotations = [AUTH_SECRET_ANNOTATION, CLIENT_CA_ANNOTATION].into_iter();
    let mut secrets =
        annotations.filter_map(|key| ingress["metadata"]["annotations"][key].as_str()).map(str::trim);
    secrets.any(|secret| secret.strip_prefix(&own_prefix).unwrap_or(secret) == name)
        || array_at(ingress, "/spec/tls").iter().any(|tls| tls["secretName"] == name)
}

/// Whether the class of an Ingress belongs to the nodes. One without a class can belong to them.
fn is_served_by_nodes(ingress: &Value, classes: &[IngressClass]) -> bool {
    let annotation = &ingress["metadata"]["annotations"][INGRESS_CLASS_ANNOTATION];
    let name = ingress["spec"]["ingressClassName"].as_str().or(annotation.as_str());
    name.is_none_or(|name| IngressOwner::of_class(name, classes).is_served_by_nodes())
}

fn has_default_certificate(class: &IngressClass, namespace: &str, name: &str) -> bool {
    let secret = class.metadata.annotations.as_ref().and_then(|all| all.get(DEFAULT_CERTIFICATE_ANNOTATION));
    is_class_of_nodes(class)
        && secret.and_then(|secret| secret.trim().split_once('/')) == Some((namespace, name))
}

fn gateway_refers_to_secret(gateway: &Value, namespace: &str, name: &str) -> bool {
    let own_namespace = str_at(gateway, "/metadata/namespace");
    let listeners = array_at(gateway, "/spec/listeners").iter();
    let mut references = listeners.flat_map(|listener| array_at(listener, "/tls/certificateRefs"));
    references.any(|reference| {
        reference["name"] == name && reference["namespace"].as_str().unwrap_or(own_namespace) == namespace
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn secrets_of_ingresses_and_gateways_are_found() {
        let ingress = json!({"metadata": {"annotations": {AUTH_SECRET_ANNOTATION: "shop/users", CLIENT_CA_ANNOTATION: "ca\n"}},
            "spec": {"tls": [{"secretName": "certificate"}]}});
        for (name, expected) in
            [("users", true), ("ca", true), ("certificate", true), ("shop/users", false), ("other", false)]
        {
            assert_eq!(ingress_refers_to_secret(&ingress, "shop", name), expected, "{name}");
        }
        let references = json!([{"name": "a"}, {"name": "b", "namespace": "other"}]);
        let gateway = json!({"metadata": {"namespace": "shop"},
            "spec": {"listeners": [{}, {"tls": {"certificateRefs": references}}]}});
        for (namespace, name, expected) in
            [("shop", "a", true), ("shop", "b", false), ("other", "b", true), ("other", "a", false)]
        {
            assert_eq!(gateway_refers_to_secret(&gateway, namespace, name), expected, "{namespace}/{name}");
        }
    }
}
