//! Decides whether the cluster encrypts the packets of pods, and exchanges the nodes' public keys. Both use annotations of
//! the Node objects, which only the node itself and administrators can change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_client::node::is_node_ready;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use k8s_openapi::api::core::v1::Node;
use kube_core::ResourceExt;
use machine_monitor::{FaultImpact, NodeFault, ProblemKind, Remedy, RemedyCommand};
use network::{EncryptionState, WireGuardKey};
use serde_json::{Value, json};

/// Marks a node that has `encrypt_pod_traffic` in its configuration.
const REQUIRED_ANNOTATION: &str = "bramble.io/encrypt-pod-traffic";
/// The public key in base64, as `wg` prints it.
const PUBLIC_KEY_ANNOTATION: &str = "bramble.io/wireguard-public-key";

/// The part of this node in the encryption.
#[derive(Debug)]
pub struct PodEncryption {
    node_name: String,
    /// `encrypt_pod_traffic` of this node.
    pub is_configured: bool,
    /// The other nodes that have the setting. If the last ones have left the cluster, their names remain.
    configured_nodes: BTreeSet<String>,
}

impl PodEncryption {
    pub fn new(node_name: String, is_configured: bool) -> Self {
        Self { node_name, is_configured, configured_nodes: BTreeSet::new() }
    }

    pub fn record_configured_nodes(&mut self, nodes: &[Arc<Node>]) {
        if self.is_required(nodes) {
            self.configured_nodes = self.other_configured_nodes(nodes).map(|node| node.name_any()).collect();
        } else {
            self.configured_nodes.retain(|name| nodes.iter().all(|node| node.name_any() != *name));
        }
    }

    /// All nodes encrypt if one is configured to. The annotation of this node may be from an earlier configuration.
    pub fn is_required(&self, nodes: &[Arc<Node>]) -> bool {
        self.is_configured || self.other_configured_nodes(nodes).next().is_some()
    }

    /// Returns the patch for this node's object, unless its annotations are up to date.
    pub fn annotation_patch(&self, own_node: &Node, state: &EncryptionState) -> Option<Value> {
        let key = match state {
            EncryptionState::On(key) => Some(BASE64.encode(key.0)),
            EncryptionState::Off | EncryptionState::Failed(_) => None,
        };
        let annotations = [
            (REQUIRED_ANNOTATION, self.is_configured.then(|| "true".to_owned())),
            (PUBLIC_KEY_ANNOTATION, key),
        ];
        let are_current =
            annotations.iter().all(|(name, value)| own_node.annotations().get(*name) == value.as_ref());
        (!are_current).then(|| json!({"metadata": {"annotations": BTreeMap::from(annotations)}}))
    }

    /// Says with which nodes the pods of this one cannot exchange packets, or that the encryption has ended unasked.
    pub fn find_fault(&self, nodes: &[Arc<Node>], state: &EncryptionState) -> Option<NodeFault> {
        let own_name = self.is_configured.then_some(&self.node_name);
        let configured_nodes =
            own_name.into_iter().chain(&self.configured_nodes).cloned().collect::<Vec<_>>().join(", ");
        match state {
            EncryptionState::Off if self.is_required(nodes) || configured_nodes.is_empty() => None,
            EncryptionState::Off => Some(NodeFault::new(
                ProblemKind::PodEncryption,
                FaultImpact::Warning,
                format!(
                    "the packets of pods are no longer encrypted, because {configured_nodes} left the cluster"
                ),
                Remedy::new()
                    .correct_file(
                        "Set `encrypt_pod_traffic` in /etc/bramble/config.toml",
                        "/etc/bramble/config.toml",
                    )
                    .then_run("Then restart the agent", "systemctl restart bramble"),
            )),
            EncryptionState::Failed(error) => Some(NodeFault::new(
                ProblemKind::PodEncryption,
                FaultImpact::Pods,
                format!(
                    "packets to the pods of other nodes are dropped, because they cannot be encrypted ({error})"
                ),
                self.failure_remedy(&configured_nodes),
            )),
            EncryptionState::On(_) => {
                let lacks_key = |node: &&Arc<Node>| is_node_ready(node) && public_key_of_node(node).is_none();
                let mut names: Vec<String> =
                    self.other_nodes(nodes).filter(lacks_key).map(|node| node.name_any()).collect();
                names.sort();
                let message =
                    format!("packets to the pods of {} are dropped for lack of a key", names.join(", "));
                let remedy = Remedy::new().inspect(
                    "See why the key is missing",
                    RemedyCommand::new("kube-config info").on_node(names.first()?),
                );
                Some(NodeFault::new(ProblemKind::PodEncryption, FaultImpact::Warning, message, remedy))
            }
        }
    }

    fn failure_remedy(&self, configured_nodes: &str) -> Remedy {
        const FILE: &str = "/etc/bramble/config.toml";
        let first_node = self.configured_nodes.first().filter(|_| !self.is_configured);
        let removal = Remedy::new()
            .correct_file(format!("Or remove `encrypt_pod_traffic` from {FILE} on {configured_nodes}"), FILE)
            .then_run("Then restart the agent of each changed node", "systemctl restart bramble")
            .on_node(first_node.unwrap_or(&self.node_name));
        Remedy::new()
            .run("Correct that, and restart the agent", "systemctl restart bramble")
            .followed_by(removal)
    }

    fn other_configured_nodes<'a>(&'a self, nodes: &'a [Arc<Node>]) -> impl Iterator<Item = &'a Arc<Node>> {
        self.other_nodes(nodes).filter(|node| node.annotations().contains_key(REQUIRED_ANNOTATION))
    }

    fn other_nodes<'a>(&'a self, nodes: &'a [Arc<Node>]) -> impl Iterator<Item = &'a Arc<Node>> {
        nodes.iter().filter(|node| node.metadata.name.as_ref() != Some(&self.node_name))
    }
}

/// A Node that is being deleted has no key. Otherwise a finalizer would keep a revoked node connected.
pub fn public_key_of_node(node: &Node) -> Option<WireGuardKey> {
    if node.metadata.deletion_timestamp.is_some() {
        return None;
    }
    let bytes = BASE64.decode(node.annotations().get(PUBLIC_KEY_ANNOTATION)?).ok()?;
    Some(WireGuardKey(bytes.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ready_node(name: &str, annotations: &Value) -> Arc<Node> {
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        let node = json!({"metadata": {"name": name, "annotations": annotations}, "status": status});
        Arc::new(serde_json::from_value(node).unwrap())
    }

    #[test]
    fn one_node_turns_encryption_on_and_off() {
        let encryption = |name: &str, is_configured| PodEncryption::new(name.into(), is_configured);
        let (key, plain_node) =
            (WireGuardKey([7; 32]), ready_node("b", &json!({PUBLIC_KEY_ANNOTATION: "AAAA"})));
        let state = EncryptionState::On(key);
        let patch = encryption("a", true).annotation_patch(&ready_node("a", &json!({})), &state).unwrap();
        let nodes = [ready_node("a", &patch["metadata"]["annotations"]), plain_node];
        assert_eq!(encryption("a", true).annotation_patch(&nodes[0], &state), None);
        assert_eq!(nodes.each_ref().map(|node| public_key_of_node(node)), [Some(key), None]);
        assert!(encryption("b", false).is_required(&nodes));
        let fault = encryption("a", true).find_fault(&nodes, &state).unwrap();
        assert!(fault.is_warning() && fault.message.contains("pods of b are"), "{fault}");
        assert_eq!(encryption("b", false).find_fault(&nodes, &state), None);

        assert!(!encryption("a", false).is_required(&nodes));
        let patch = encryption("a", false).annotation_patch(&nodes[0], &EncryptionState::Off).unwrap();
        assert_eq!(
            patch["metadata"]["annotations"],
            json!({REQUIRED_ANNOTATION: null, PUBLIC_KEY_ANNOTATION: null})
        );
    }

    #[test]
    fn end_of_the_encryption_is_reported_if_its_node_has_left() {
        let configured_node = ready_node("a", &json!({REQUIRED_ANNOTATION: "true"}));
        for (later_nodes, is_reported) in [(vec![ready_node("a", &json!({}))], false), (Vec::new(), true)] {
            let mut encryption = PodEncryption::new("b".into(), false);
            encryption.record_configured_nodes(std::slice::from_ref(&configured_node));
            encryption.record_configured_nodes(&later_nodes);
            let fault = encryption.find_fault(&later_nodes, &EncryptionState::Off);
            assert_eq!(fault.is_some_and(|fault| fault.message.contains("because a left")), is_reported);
        }
    }

    #[test]
    fn node_loses_its_key_when_its_deletion_begins() {
        let mut node = Node::clone(&ready_node("a", &json!({PUBLIC_KEY_ANNOTATION: BASE64.encode([7; 32])})));
        assert!(public_key_of_node(&node).is_some());
        node.metadata.deletion_timestamp = serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap();
        assert_eq!(public_key_of_node(&node), None);
    }
}
