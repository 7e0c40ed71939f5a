//! Authorization: decides whether a user may make a request. The decision depends only on the user, the
//! request's attributes and stored objects.
//!
//! Users get permissions from RBAC roles. Nodes also get the permissions that their components need.

pub(crate) mod denied_accounts;
pub(crate) mod rbac;

pub(crate) use rbac::RBAC_GROUP;

use crate::object::{array_at, object_name, str_at};
use crate::status::{Result, Status};
use cluster_settings::{RECORD_NAME, SECRET_NAMESPACE};
use rbac::EscalationError;
use resources::KindDescriptor;
use resources::rules::storage::ephemeral_volume_claim;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The authenticated sender of a request. For a client certificate, the name is its CN and the groups are its
/// O values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    pub name: String,
    pub groups: Vec<String>,
    pub uid: Option<String>,
    /// Details from authentication, such as the pod that a service account token is bound to.
    pub extra: BTreeMap<String, Vec<String>>,
}

impl User {
    /// A superuser, for requests that the cluster makes itself.
    pub fn admin() -> Self {
        Self { name: "system:admin".to_owned(), groups: vec![MASTERS_GROUP.to_owned()], ..Self::default() }
    }

    /// Adds the group of all authenticated users.
    #[must_use]
    pub fn with_authenticated_group(mut self) -> Self {
        if !self.is_in_group(AUTHENTICATED_GROUP) {
            self.groups.push(AUTHENTICATED_GROUP.to_owned());
        }
        self
    }

    /// Returns the user as authentication.k8s.io/v1 UserInfo.
    pub(crate) fn to_user_info(&self) -> Value {
        let mut info = json!({"username": self.name, "groups": self.groups});
        if let Some(uid) = &self.uid {
            info["uid"] = uid.as_str().into();
        }
        if !self.extra.is_empty() {
            info["extra"] = json!(self.extra);
        }
        info
    }

    pub(crate) fn is_in_group(&self, group: &str) -> bool {
        self.groups.iter().any(|g| g == group)
    }

    /// Returns the node's name if the user is a kubelet or another component of a node.
    pub(crate) fn node_name(&self) -> Option<&str> {
        if self.is_in_group(NODES_GROUP) { self.name.strip_prefix("system:node:") } else { None }
    }
}

/// Members of this group may do everything.
pub(crate) const MASTERS_GROUP: &str = "system:masters";
/// Every authenticated user is in this group.
pub(crate) const AUTHENTICATED_GROUP: &str = "system:authenticated";
/// The name of a user who is not authenticated.
pub(crate) const ANONYMOUS_USER: &str = "system:anonymous";
/// Users who are not authenticated are in this group.
pub(crate) const UNAUTHENTICATED_GROUP: &str = "system:unauthenticated";
const NODES_GROUP: &str = "system:nodes";

/// What a request does, as authorization rules see it.
#[derive(Clone, Debug, Default)]
pub(crate) struct RequestAttributes<'a> {
    pub verb: &'a str,
    pub group: &'a str,
    pub plural: &'a str,
    pub subresource: &'a str,
    pub namespace: &'a str,
    pub name: &'a str,
    /// Only for requests that are not for a resource, such as `/metrics`.
    pub path: &'a str,
}

/// Returns a resource with its subresource, such as `pods/log`.
pub(crate) fn resource_with_subresource(plural: &str, subresource: &str) -> String {
    if subresource.is_empty() { plural.to_owned() } else { format!("{plural}/{subresource}") }
}

impl RequestAttributes<'_> {
    pub fn resource_with_subresource(&self) -> String {
        resource_with_subresource(self.plural, self.subresource)
    }

    /// Returns upstream's message for a request that is not allowed.
    fn denial_message(&self, user: &User) -> String {
        let (user_name, verb) = (&user.name, self.verb);
        if self.plural.is_empty() {
            return format!("User {user_name:?} cannot {verb} path {:?}", self.path);
        }
        let scope = if self.namespace.is_empty() {
            "at the cluster scope".to_owned()
        } else {
            format!("in the namespace {:?}", self.namespace)
        };
        format!(
            "User {user_name:?} cannot {verb} resource {:?} in API group {:?} {scope}",
            self.resource_with_subresource(),
            self.group
        )
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AuthorizationDecision {
    /// The reason in upstream's words, for example which role binding allows the request. It may be empty.
    Allow(String),
    Deny(String),
}

/// The stored objects that [`authorize`] needs.
pub(crate) trait AuthorizationData: Sync {
    fn get_pod(&self, namespace: &str, name: &str) -> Option<Value>;
    /// Reports whether a pod on this node or one of its volumes refers to a Secret, ConfigMap, claim or service
    /// account, whether such a claim is bound to a PersistentVolume, or whether a VolumeAttachment is for this node.
    fn node_references_object(&self, node: &str, namespace: &str, plural: &str, name: &str) -> bool;
    /// Reports whether an Ingress or Gateway that the nodes serve refers to a Secret, or all sites share the Secret.
    fn ingress_references_secret(&self, namespace: &str, name: &str) -> bool;
    /// Returns the RoleBindings of a namespace, or the ClusterRoleBindings if it is empty. Those that do not name the
    /// user or one of its groups may be left out.
    fn list_role_bindings(&self, user: &User, namespace: &str) -> Vec<Value>;
    /// Returns a Role, or a ClusterRole if `namespace` is empty.
    fn get_role(&self, namespace: &str, name: &str) -> Option<Value>;
}

/// Asks the Node authorizer first, and then RBAC.
pub(crate) fn authorize(
    user: &User,
    attributes: &RequestAttributes<'_>,
    facts: &dyn AuthorizationData,
) -> AuthorizationDecision {
    if user.is_in_group(MASTERS_GROUP) {
        return AuthorizationDecision::Allow(String::new());
    }
    let node_decision = user.node_name().map(|node| authorize_node(node, attributes, facts));
    if matches!(node_decision, Some(NodeDecision::Allow)) {
        return AuthorizationDecision::Allow(String::new());
    }
    if let Some(reason) = rbac::rbac_allow_reason(user, attributes, facts) {
        return AuthorizationDecision::Allow(reason);
    }
    let denial = attributes.denial_message(user);
    match node_decision {
        Some(NodeDecision::Deny(Some(message))) => AuthorizationDecision::Deny(message),
        Some(NodeDecision::NoRelationship(message)) => {
            AuthorizationDecision::Deny(format!("{denial}: {message}"))
        }
        Some(NodeDecision::Allow | NodeDecision::Deny(None)) | None => AuthorizationDecision::Deny(denial),
    }
}

/// Whether a user may make a request even without the permissions of nodes.
pub(crate) fn is_allowed_without_node_authorizer(
    user: &User,
    attributes: &RequestAttributes<'_>,
    facts: &dyn AuthorizationData,
) -> bool {
    user.is_in_group(MASTERS_GROUP) || rbac::rbac_allow_reason(user, attributes, facts).is_some()
}

/// Like [`authorize`], but returns a `Forbidden` error.
pub(crate) fn ensure_authorized(
    user: &User,
    attributes: &RequestAttributes<'_>,
    facts: &dyn AuthorizationData,
) -> Result<()> {
    match authorize(user, attributes, facts) {
        AuthorizationDecision::Allow(_) => Ok(()),
        AuthorizationDecision::Deny(message) => {
            Err(Status::forbidden(attributes.group, attributes.plural, attributes.name, &message))
        }
    }
}

/// Rejects a role or binding that grants more permissions than the user has. `old` is its state before an
/// update.
pub(crate) fn check_privilege_escalation(
    user: &User,
    kind: &KindDescriptor,
    object: &Value,
    old: Option<&Value>,
    facts: &dyn AuthorizationData,
) -> Result<()> {
    let is_unchanged = |field: &&str| old.is_some_and(|old| old.pointer(field) == object.pointer(field));
    // Labels count too, because aggregated ClusterRoles select roles by their labels.
    let granting_fields = ["/rules", "/aggregationRule", "/roleRef", "/subjects", "/metadata/labels"];
    if kind.group != rbac::RBAC_GROUP || granting_fields.iter().all(is_unchanged) {
        return Ok(());
    }
    let is_allowed = |attributes: &RequestAttributes<'_>| {
        matches!(authorize(user, attributes, facts), AuthorizationDecision::Allow(_))
    };
    match rbac::check_escalation(user, &kind.plural, object, facts, &is_allowed) {
        Some(EscalationError::MissingPermissions(message)) => {
            Err(Status::forbidden(&kind.group, &kind.plural, object_name(object), &message))
        }
        Some(EscalationError::RoleNotFound { plural, name }) => {
            let role = resources::find_builtin_by_resource(rbac::RBAC_GROUP, "v1", plural)
                .ok_or_else(Status::unknown_resource)?;
            Err(Status::not_found(role, &name))
        }
        None => Ok(()),
    }
}

/// The decision of the Node authorizer.
enum NodeDecision {
    Allow,
    /// Has the message of upstream's NodeRestriction plugin, if there is one for this case.
    Deny(Option<String>),
    /// No pod on the node refers to the object. Has the message of upstream's Node authorizer.
    NoRelationship(String),
}

/// Allows what the components of a node need: kubelet, service proxy, DNS and status page. Of the kinds
/// that upstream's nodes cannot list, `NodeProjection` removes the fields that these do not need.
fn authorize_node(node: &str, a: &RequestAttributes<'_>, facts: &dyn AuthorizationData) -> NodeDecision {
    let is_read = ["get", "list", "watch"].contains(&a.verb);
    let is_list = is_read && a.verb != "get" && a.name.is_empty();
    let is_change = ["update", "patch"].contains(&a.verb);
    let is_own_pod =
        || facts.get_pod(a.namespace, a.name).is_some_and(|pod| str_at(&pod, "/spec/nodeName") == node);
    let allow_if = |allowed: bool| if allowed { NodeDecision::Allow } else { NodeDecision::Deny(None) };
    let allow_own = |allowed: bool, message: &str| {
        if allowed {
            NodeDecision::Allow
        } else {
            NodeDecision::Deny(Some(format!("node {node:?} {message}")))
        }
    };
    match (a.group, a.plural, a.subresource) {
        ("apps", "deployments" | "statefulsets" | "daemonsets", "")
        | ("batch", "jobs" | "cronjobs", "")
        | ("", "persistentvolumeclaims", "")
            if is_list =>
        {
            NodeDecision::Allow
        }
        // The kubelet learns from `NotFound` that its pod was deleted.
        ("", "pods", "") if a.verb == "get" => match facts.get_pod(a.namespace, a.name) {
            Some(pod) if str_at(&pod, "/spec/nodeName") != node => no_relationship(node),
            _ => NodeDecision::Allow,
        },
        ("", "pods", "") if a.verb == "create" => NodeDecision::Allow, // The NodeRestriction plugin checks the pod
        ("", "pods", "") if a.verb == "delete" => {
            allow_own(is_own_pod(), "can only delete pods with spec.nodeName set to itself")
        }
        ("", "pods", "eviction") if a.verb == "create" => {
            allow_own(is_own_pod(), "can only evict pods with spec.nodeName set to itself")
        }
        ("", "pods", "status") if is_change => {
            allow_own(is_own_pod(), "can only update pod status for pods with spec.nodeName set to itself")
        }
        // Cluster DNS, the ingress and the image registry run on each node: their settings, and the names of images.
        ("", "configmaps", "")
            if is_read && a.namespace == "kube-system" && SETTINGS_CONFIG_MAPS.contains(&a.name) =>
        {
            NodeDecision::Allow
        }
        ("", "secrets", "") if is_read && (a.namespace, a.name) == (SECRET_NAMESPACE, RECORD_NAME) => {
            NodeDecision::Allow
        }
        (REGISTRY_API_GROUP, "imagerepositories", "") => {
            allow_if(is_read || is_change || ["create", "delete"].contains(&a.verb))
        }
        ("networking.k8s.io", "ingresses" | "ingressclasses", "")
        | (
            "gateway.networking.k8s.io",
            "gatewayclasses" | "gateways" | "httproutes" | "grpcroutes" | "referencegrants",
            "",
        )
        | (
            "traefik.io" | "traefik.containo.us",
            "ingressroutes" | "middlewares" | "serverstransports" | "tlsoptions" | "tlsstores"
            | "traefikservices",
            "",
        )
        | ("apiregistration.k8s.io", "apiservices", "") => allow_if(is_read),
        ("", "configmaps" | "secrets" | "persistentvolumeclaims", "") if is_read => {
            authorize_referenced_object(node, a, facts)
        }
        // Nodes follow the settings of local volumes.
        ("", "persistentvolumes", "") => allow_if(is_read),
        ("node.k8s.io", "runtimeclasses", "") => allow_if(a.verb == "get"),
        // The NodeRestriction plugin checks the fields.
        ("", "persistentvolumeclaims", "status") if is_change => authorize_referenced_object(node, a, facts),
        ("storage.k8s.io", "volumeattachments", "") if a.verb == "get" => {
            authorize_referenced_object(node, a, facts)
        }
        ("storage.k8s.io", "csidrivers", "") => allow_if(is_read),
        ("storage.k8s.io", "csinodes", "") if a.verb == "create" => NodeDecision::Allow, // The NodeRestriction plugin checks the name
        ("storage.k8s.io", "csinodes", "") if is_change || a.verb == "get" => {
            allow_own(a.name == node, "can only access CSINode with the same name as the requesting node")
        }
        ("", "serviceaccounts", "token") if a.verb == "create" => authorize_referenced_object(node, a, facts),
        ("", "pods" | "services" | "namespaces", "") => allow_if(is_read),
        ("", "endpoints", "") => allow_if(a.verb == "get"),
        ("discovery.k8s.io", "endpointslices", "") | ("networking.k8s.io", "networkpolicies", "") => {
            allow_if(is_read)
        }
        ("", "nodes", "") if a.verb == "create" => NodeDecision::Allow, // The NodeRestriction plugin checks the name
        ("", "nodes", "" | "status") if is_change => {
            allow_own(a.name == node, &format!("is not allowed to modify node {:?}", a.name))
        }
        ("", "nodes", "") => allow_if(is_read),
        ("" | "events.k8s.io", "events", "") => allow_if(is_read || is_change || a.verb == "create"),
        ("coordination.k8s.io", "leases", "") if a.namespace == NODE_LEASE_NAMESPACE => match a.verb {
            "create" => NodeDecision::Allow, // The NodeRestriction plugin checks the name
            "get" => allow_if(a.name == node),
            _ if is_change => allow_own(
                a.name == node,
                "can only access node lease with the same name as the requesting node",
            ),
            _ => allow_if(false),
        },
        // The kubelet asks the API server who may use the kubelet's own API.
        ("authentication.k8s.io", "tokenreviews", "")
        | ("authorization.k8s.io", "subjectaccessreviews", "") => allow_if(a.verb == "create"),
        _ => allow_if(false),
    }
}

/// Allows a node to read a single object by name if one of its pods refers to it. Each node serves all Ingresses, and
/// also needs their certificates and passwords.
fn authorize_referenced_object(
    node: &str,
    a: &RequestAttributes<'_>,
    facts: &dyn AuthorizationData,
) -> NodeDecision {
    let is_ingress_secret = || a.plural == "secrets" && facts.ingress_references_secret(a.namespace, a.name);
    if a.name.is_empty() {
        NodeDecision::NoRelationship("No Object name found".to_owned())
    } else if facts.node_references_object(node, a.namespace, a.plural, a.name) || is_ingress_secret() {
        NodeDecision::Allow
    } else {
        no_relationship(node)
    }
}

fn no_relationship(node: &str) -> NodeDecision {
    NodeDecision::NoRelationship(format!("no relationship found between node '{node}' and this object"))
}

/// Reports whether a claim is that of one of the pod's generic ephemeral volumes.
pub(crate) fn is_ephemeral_claim_of_pod(pod: &Value, claim: &str) -> bool {
    let mut volumes = array_at(pod, "/spec/volumes").iter().filter(|volume| volume["ephemeral"].is_object());
    volumes
        .any(|volume| ephemeral_volume_claim(object_name(pod), str_at(volume, "/name")).claim_name == claim)
}

/// Reports whether nodes pass a Secret to the CSI driver of a PersistentVolume.
pub(crate) fn volume_references_secret(volume: &Value, namespace: &str, name: &str) -> bool {
    let fields = ["nodeStageSecretRef", "nodePublishSecretRef", "nodeExpandSecretRef"];
    let mut references = fields.into_iter().map(|field| &volume["spec"]["csi"][field]);
    references.any(|reference| reference["namespace"] == namespace && reference["name"] == name)
}

pub(crate) const NODE_LEASE_NAMESPACE: &str = "kube-node-lease";
const SETTINGS_CONFIG_MAPS: [&str; 4] =
    ["bramble-certificates", "bramble-master", "bramble-registry", "coredns-custom"];
const REGISTRY_API_GROUP: &str = "registry.bramble.io";

#[cfg(test)]
mod tests {
    use resources::pod_references_object;

    use super::*;

    fn node_user() -> User {
        User { name: "system:node:n1".into(), groups: vec![NODES_GROUP.into()], ..User::default() }
    }

    fn is_allowed(user: &User, request: &str) -> bool {
        let words: Vec<&str> = request.split(' ').collect();
        let (group, resource) = words[1].split_once('/').unwrap_or(("", words[1]));
        let (plural, subresource) = resource.split_once('+').unwrap_or((resource, ""));
        let (namespace, name) = words.get(2).and_then(|w| w.split_once('/')).unwrap_or(("", ""));
        let attributes =
            RequestAttributes { verb: words[0], group, plural, subresource, namespace, name, path: "" };
        matches!(authorize(user, &attributes, &FakeAuthorizationData), AuthorizationDecision::Allow(_))
    }

    /// Pods named `on-n1` run on the node n1 and refer to objects named `for-n1`.
    struct FakeAuthorizationData;

    impl AuthorizationData for FakeAuthorizationData {
        fn get_pod(&self, _: &str, name: &str) -> Option<Value> {
            Some(json!({"spec": {"nodeName": name.trim_start_matches("on-")}}))
        }

        fn node_references_object(&self, node: &str, _: &str, _: &str, name: &str) -> bool {
            name.strip_prefix("for-") == Some(node)
        }

        fn ingress_references_secret(&self, _: &str, name: &str) -> bool {
            name == "certificate"
        }

        fn list_role_bindings(&self, _: &User, _: &str) -> Vec<Value> {
            Vec::new()
        }

        fn get_role(&self, _: &str, _: &str) -> Option<Value> {
            None
        }
    }

    #[test]
    fn nodes_are_allowed_only_what_their_components_need() {
        for line in [
            "list pods",
            "get pods default/on-n1",
            "watch services",
            "get configmaps default/for-n1",
            "watch secrets default/for-n1",
            "list discovery.k8s.io/endpointslices",
            "watch networking.k8s.io/networkpolicies",
            "create nodes",
            "patch nodes /n1",
            "update nodes+status /n1",
            "patch pods+status default/on-n1",
            "delete pods default/on-n1",
            "create pods+eviction default/on-n1",
            "create events default/x",
            "patch events default/x",
            "update coordination.k8s.io/leases kube-node-lease/n1",
            "list apps/deployments",
            "list apps/statefulsets",
            "watch batch/jobs",
            "list batch/cronjobs",
            "list persistentvolumeclaims",
            "list namespaces",
            "watch configmaps kube-system/bramble-registry",
            "watch configmaps kube-system/coredns-custom",
            "watch secrets kube-system/bramble-settings",
            "list registry.bramble.io/imagerepositories",
            "update registry.bramble.io/imagerepositories /app",
            "watch secrets default/certificate",
            "watch networking.k8s.io/ingresses",
            "watch traefik.io/middlewares",
            "watch traefik.io/traefikservices",
            "list traefik.containo.us/serverstransports",
            "list gateway.networking.k8s.io/httproutes",
            "watch gateway.networking.k8s.io/grpcroutes",
            "get storage.k8s.io/csidrivers /x",
            "update storage.k8s.io/csinodes /n1",
            "get storage.k8s.io/volumeattachments /for-n1",
            "patch persistentvolumeclaims+status default/for-n1",
        ] {
            assert!(is_allowed(&node_user(), line), "{line}");
        }
        for line in [
            "create apps/deployments default/x",
            "get apps/statefulsets default/x",
            "get apps/deployments default/x",
            "list apps/replicasets",
            "update traefik.io/ingressroutes default/x",
            "list endpoints",
            "get pods default/on-n2",
            "get nodes+status /n2",
            "watch batch/jobs default/x",
            "get batch/cronjobs default/x",
            "get persistentvolumeclaims default/for-n2",
            "get configmaps default/x",
            "get configmaps default/bramble-registry",
            "update configmaps kube-system/bramble-registry",
            "deletecollection registry.bramble.io/imagerepositories",
            "get secrets default/for-n2",
            "get secrets default/bramble-settings",
            "update secrets kube-system/bramble-settings",
            "get secrets kube-system/bramble-backup-target",
            "update storage.k8s.io/csinodes /n2",
            "get storage.k8s.io/volumeattachments /for-n2",
            "delete storage.k8s.io/volumeattachments /for-n1",
            "patch persistentvolumeclaims default/for-n1",
            "patch persistentvolumeclaims+status default/for-n2",
            "list secrets default/",
            "update secrets default/certificate",
            "get configmaps default/certificate",
            "update networking.k8s.io/ingresses default/x",
            "list configmaps",
            "create configmaps default/for-n1",
            "patch nodes /n2",
            "update nodes+status /n2",
            "delete nodes /n1",
            "patch pods+status default/on-n2",
            "delete pods default/on-n2",
            "create pods+eviction default/on-n2",
            "patch pods default/on-n1",
            "create secrets default/x",
            "delete events default/x",
            "create pods+exec default/on-n1",
            "update coordination.k8s.io/leases kube-node-lease/n2",
            "get coordination.k8s.io/leases default/n1",
            "delete namespaces /default",
            "create pods+binding default/x",
            "deletecollection pods default/",
        ] {
            assert!(!is_allowed(&node_user(), line), "{line}");
        }
    }

    #[test]
    fn masters_are_allowed_everything_and_unknown_users_nothing() {
        let stranger = User { name: "eve".into(), ..User::default() };
        assert!(is_allowed(&User::admin(), "delete nodes /n1"));
        assert!(!is_allowed(&stranger, "list pods"));
        // A node also has to be in the group `system:nodes`.
        let without_group = User { name: "system:node:n1".into(), ..User::default() };
        assert!(!is_allowed(&without_group, "list pods"));
    }

    #[test]
    fn denial_message_matches_upstream() {
        let stranger = User { name: "eve".into(), ..User::default() };
        let attributes = RequestAttributes {
            verb: "list",
            plural: "pods",
            namespace: "default",
            ..RequestAttributes::default()
        };
        let status = ensure_authorized(&stranger, &attributes, &FakeAuthorizationData).unwrap_err();
        assert_eq!(
            status.message,
            r#"pods is forbidden: User "eve" cannot list resource "pods" in API group "" in the namespace "default""#
        );
    }

    #[test]
    fn object_references_are_found_in_all_fields() {
        let spec = json!({
            "imagePullSecrets": [{"name": "pull"}],
            "volumes": [{"name": "a", "secret": {"secretName": "vol"}}, {"name": "b", "configMap": {"name": "map"}},
                {"name": "c", "projected": {"sources": [{"secret": {"name": "pro"}}, {"configMap": {"name": "promap"}}]}}],
            "containers": [{"name": "x", "envFrom": [{"secretRef": {"name": "from"}}, {"configMapRef": {"name": "frommap"}}],
                "env": [{"name": "y", "valueFrom": {"secretKeyRef": {"name": "key", "key": "k"}}}]}],
            "initContainers": [{"env": [{"valueFrom": {"configMapKeyRef": {"name": "keymap", "key": "k"}}}]}],
        });
        for name in ["pull", "vol", "pro", "from", "key"] {
            assert!(
                pod_references_object(&spec, "secrets", name)
                    && !pod_references_object(&spec, "configmaps", name),
                "{name}"
            );
        }
        for name in ["map", "promap", "frommap", "keymap"] {
            assert!(
                pod_references_object(&spec, "configmaps", name)
                    && !pod_references_object(&spec, "secrets", name),
                "{name}"
            );
        }
        for name in ["x", "a", "k", ""] {
            assert!(
                !pod_references_object(&spec, "secrets", name)
                    && !pod_references_object(&spec, "configmaps", name),
                "{name}"
            );
        }
    }
}
