//! Decides whether the cluster encrypts the packets of pods, and exchanges the nodes' public keys. Both use annotations of
//! the Node objects, which only the node itself and administrators can change.
//!
//! A cluster begins to encrypt when each node reports handshakes with all others. From then on every node requires
//! encryption, so only the setting `podNetwork.encryption` ends it.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_client::node::is_node_ready;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use k8s_openapi::api::core::v1::Node;
use kube_core::ResourceExt;
use network::{EncryptionMode, EncryptionState, WIREGUARD_PORT, WireGuardKey};
use problem_kinds::{FaultImpact, NodeFault, ObjectFault, ProblemKind, Remedy, RemedyCommand, UpdateImpact};
use resources::rules::pod_encryption::{
    PUBLIC_KEY_ANNOTATION, REQUIRED_ANNOTATION, REQUIRED_BY_DEFAULT, REQUIRED_BY_FILE, TRIAL_ANNOTATION,
    TURN_OFF_ADVICE,
};
use serde_json::{Value, json};

const TRIAL_PASSED: &str = "passed";
const TRIAL_WAITS: &str = "waiting";
const TRIAL_IMPOSSIBLE: &str = "unavailable";

/// The part of this node in the encryption.
#[derive(Debug)]
pub struct PodEncryption {
    node_name: String,
    /// `encrypt_pod_traffic` of this node.
    pub is_configured: bool,
    /// The setting `podNetwork.encryption`.
    pub is_enabled: bool,
    pub have_all_peers_answered: bool,
}

impl PodEncryption {
    pub fn new(node_name: String, is_configured: bool) -> Self {
        Self { node_name, is_configured, is_enabled: true, have_all_peers_answered: false }
    }

    pub fn mode(&self, nodes: &[Arc<Node>]) -> EncryptionMode {
        if self.is_required_by_default(nodes) || !self.configured_nodes(nodes).is_empty() {
            EncryptionMode::Required
        } else if self.is_enabled && self.other_nodes(nodes).next().is_some() {
            EncryptionMode::Standby
        } else {
            EncryptionMode::Off
        }
    }

    fn is_required_by_default(&self, nodes: &[Arc<Node>]) -> bool {
        // A node that has returned to 25db34d3 removes its key, but not the result of its trial.
        let has_passed = |node: &Arc<Node>| {
            has_annotation(node, TRIAL_ANNOTATION, TRIAL_PASSED) && public_key_of_node(node).is_some()
        };
        self.is_enabled
            && (nodes.iter().any(|node| has_annotation(node, REQUIRED_ANNOTATION, REQUIRED_BY_DEFAULT))
                || (nodes.len() > 1 && nodes.iter().all(has_passed)))
    }

    /// The nodes that have `encrypt_pod_traffic`. The annotation of this node may be from an earlier configuration.
    fn configured_nodes(&self, nodes: &[Arc<Node>]) -> Vec<String> {
        let others = self
            .other_nodes(nodes)
            .filter(|node| has_annotation(node, REQUIRED_ANNOTATION, REQUIRED_BY_FILE));
        self.is_configured
            .then(|| self.node_name.clone())
            .into_iter()
            .chain(others.map(|node| node.name_any()))
            .collect()
    }

    /// Returns the patch for this node's object, unless its annotations are up to date.
    pub fn annotation_patch(&self, nodes: &[Arc<Node>], state: &EncryptionState) -> Option<Value> {
        let own_node = nodes.iter().find(|node| node.name_any() == self.node_name)?;
        let (key, trial) = match state {
            EncryptionState::Standby(key) if self.have_all_peers_answered => (Some(key), Some(TRIAL_PASSED)),
            EncryptionState::Standby(key) => (Some(key), Some(TRIAL_WAITS)),
            EncryptionState::Unavailable(_) => (None, Some(TRIAL_IMPOSSIBLE)),
            EncryptionState::On(key) => (Some(key), None),
            EncryptionState::Off | EncryptionState::Failed(_) => (None, None),
        };
        let key = key.map(|key| BASE64.encode(key.0));
        // A cluster that encrypts because of a file continues after that node has left.
        let is_proved = matches!(state, EncryptionState::On(_))
            && nodes.iter().all(|node| public_key_of_node(node).is_some());
        let is_default = self.is_required_by_default(nodes) || (self.is_enabled && is_proved);
        let required =
            self.is_configured.then_some(REQUIRED_BY_FILE).or(is_default.then_some(REQUIRED_BY_DEFAULT));
        let annotations = [
            (REQUIRED_ANNOTATION, required),
            (PUBLIC_KEY_ANNOTATION, key.as_deref()),
            (TRIAL_ANNOTATION, trial),
        ];
        let are_current = annotations
            .iter()
            .all(|(name, value)| own_node.annotations().get(*name).map(String::as_str) == *value);
        (!are_current).then(|| json!({"metadata": {"annotations": BTreeMap::from(annotations)}}))
    }

    /// Says why the cluster does not encrypt yet. All nodes give the same advice. Nodes that are off or wait for their
    /// upgrade need none.
    pub fn find_advice(&self, nodes: &[Arc<Node>]) -> Option<ObjectFault> {
        let names_with = |result: &str| {
            let found = nodes.iter().filter(|node| has_annotation(node, TRIAL_ANNOTATION, result));
            let mut names = Vec::from_iter(found.map(|node| node.name_any()));
            names.sort();
            Some(names.join(", ")).filter(|names| !names.is_empty())
        };
        let can_all_answer =
            nodes.iter().all(|node| is_node_ready(node) && public_key_of_node(node).is_some());
        let (cause, remedy) = match (names_with(TRIAL_IMPOSSIBLE), names_with(TRIAL_WAITS)) {
            _ if self.mode(nodes) != EncryptionMode::Standby => return None,
            (Some(names), _) => (
                format!("WireGuard does not work on {names}"),
                format!(
                    "Use a kernel that has the module wireguard, and keep UDP port {WIREGUARD_PORT} free"
                ),
            ),
            (None, Some(names)) if can_all_answer => (
                format!("encrypted packets do not pass between {names}"),
                format!("Allow UDP port {WIREGUARD_PORT} between the nodes in each firewall"),
            ),
            _ => return None,
        };
        let (kind, name) = (cluster_settings::KIND, cluster_settings::OBJECT_NAME);
        let remedy =
            Remedy::new().advise(remedy).correct_object(format!("Or {TURN_OFF_ADVICE}"), kind, "", name);
        let fault = ObjectFault::new(ProblemKind::EncryptionWaits, kind, "", name)
            .with_explanation(format!("The packets between pods are not encrypted, because {cause}."))
            .with_remedy(remedy);
        Some(fault.with_update_impact(UpdateImpact::Harmless))
    }

    /// Says with which nodes the pods of this one cannot exchange packets.
    pub fn find_fault(&self, nodes: &[Arc<Node>], state: &EncryptionState) -> Option<NodeFault> {
        match state {
            EncryptionState::Off | EncryptionState::Standby(_) | EncryptionState::Unavailable(_) => None,
            EncryptionState::Failed(error) => Some(NodeFault::new(
                ProblemKind::PodEncryption,
                FaultImpact::Pods,
                format!(
                    "packets to the pods of other nodes are dropped, because they cannot be encrypted ({error})"
                ),
                self.failure_remedy(nodes),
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

    fn failure_remedy(&self, nodes: &[Arc<Node>]) -> Remedy {
        const FILE: &str = "/etc/bramble/config.toml";
        let mut remedy =
            Remedy::new().run("Correct that, and restart the agent", "systemctl restart bramble");
        if let names @ [first, ..] = &self.configured_nodes(nodes)[..] {
            let removal = Remedy::new()
                .correct_file(
                    format!("Or remove `encrypt_pod_traffic` from {FILE} on {}", names.join(", ")),
                    FILE,
                )
                .then_run("Then restart the agent of each changed node", "systemctl restart bramble");
            remedy = remedy.followed_by(removal.on_node(first));
        }
        if self.is_required_by_default(nodes) {
            let (kind, name) = (cluster_settings::KIND, cluster_settings::OBJECT_NAME);
            remedy = remedy.correct_object(format!("Or {TURN_OFF_ADVICE}"), kind, "", name);
        }
        remedy
    }

    fn other_nodes<'a>(&'a self, nodes: &'a [Arc<Node>]) -> impl Iterator<Item = &'a Arc<Node>> {
        nodes.iter().filter(|node| node.metadata.name.as_ref() != Some(&self.node_name))
    }
}

fn has_annotation(node: &Node, name: &str, value: &str) -> bool {
    node.annotations().get(name).is_some_and(|own| own == value)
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

    /// Lets each node act on the annotations of the others, until they stay the same. Returns the modes.
    fn settle(nodes: &mut [Arc<Node>], agents: &[(PodEncryption, bool)]) -> Vec<EncryptionMode> {
        for _ in 0..5 {
            for (index, (agent, has_wireguard)) in agents.iter().enumerate() {
                let key = WireGuardKey([index as u8; 32]);
                let state = match (agent.mode(nodes), has_wireguard) {
                    (EncryptionMode::Off, _) => EncryptionState::Off,
                    (EncryptionMode::Standby, true) => EncryptionState::Standby(key),
                    (EncryptionMode::Standby, false) => EncryptionState::Unavailable(String::new()),
                    (EncryptionMode::Required, true) => EncryptionState::On(key),
                    (EncryptionMode::Required, false) => EncryptionState::Failed(String::new()),
                };
                if let Some(mut patch) = agent.annotation_patch(nodes, &state) {
                    let annotations = &mut patch["metadata"]["annotations"];
                    annotations.as_object_mut().unwrap().retain(|_, value| !value.is_null());
                    nodes[index] = ready_node(&agent.node_name, annotations);
                }
            }
        }
        agents.iter().map(|(agent, _)| agent.mode(nodes)).collect()
    }

    fn agent(name: &str) -> (PodEncryption, bool) {
        (PodEncryption { have_all_peers_answered: true, ..PodEncryption::new(name.into(), false) }, true)
    }

    #[test]
    fn cluster_encrypts_after_the_trial_of_all_nodes_and_until_the_owner_ends_it() {
        use EncryptionMode::{Off, Required, Standby};
        let mut nodes = ["a", "b"].map(|name| ready_node(name, &json!({})));
        let advice = |nodes: &[Arc<Node>]| agent("a").0.find_advice(nodes).map(|fault| fault.explanation);
        assert_eq!(settle(&mut nodes[..1], &[agent("a")]), [Off]);
        // The agent of b is not upgraded yet.
        assert_eq!((settle(&mut nodes, &[agent("a")]), advice(&nodes)), (vec![Standby], None));
        let mut agents = [agent("a"), (agent("b").0, false)];
        assert_eq!(settle(&mut nodes, &agents), [Standby; 2]);
        assert!(advice(&nodes).unwrap().ends_with("WireGuard does not work on b."));
        agents[1] = (PodEncryption::new("b".into(), false), true);
        assert_eq!(settle(&mut nodes, &agents), [Standby; 2]);
        assert!(advice(&nodes).unwrap().contains("do not pass between b"));

        agents[1] = agent("b");
        assert_eq!((settle(&mut nodes, &agents), advice(&nodes)), (vec![Required; 2], None));
        assert!(nodes.iter().all(|node| node.annotations().contains_key(REQUIRED_ANNOTATION)));
        agents[1].1 = false;
        assert_eq!(settle(&mut nodes, &agents), [Required; 2]);
        let fault = agents[0].0.find_fault(&nodes, &EncryptionState::On(WireGuardKey([0; 32]))).unwrap();
        assert!(fault.is_warning() && fault.message.contains("pods of b are"), "{fault}");
        assert_eq!(settle(&mut nodes[..1], &agents[..1]), [Required]);

        agents.iter_mut().for_each(|(agent, _)| agent.is_enabled = false);
        assert_eq!(settle(&mut nodes, &agents), [Off; 2]);
        assert!(nodes.iter().all(|node| node.annotations().is_empty()));
    }

    #[test]
    fn encryption_of_one_configured_node_outlives_that_node() {
        let mut nodes = ["a", "b"].map(|name| ready_node(name, &json!({})));
        let agents = [agent("a"), (PodEncryption::new("b".into(), true), true)];
        assert_eq!(settle(&mut nodes, &agents), [EncryptionMode::Required; 2]);
        assert_eq!(settle(&mut nodes[..1], &agents[..1]), [EncryptionMode::Required]);
    }

    #[test]
    fn node_loses_its_key_when_its_deletion_begins() {
        let mut node = Node::clone(&ready_node("a", &json!({PUBLIC_KEY_ANNOTATION: BASE64.encode([7; 32])})));
        assert!(public_key_of_node(&node).is_some());
        node.metadata.deletion_timestamp = serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap();
        assert_eq!(public_key_of_node(&node), None);
    }
}
