//! Gives a new card the labels and taints that the owner had given to an earlier node of the same name.
//!
//! The transaction that deletes a Node stores them, and the request that registers the next Node adds them. So no pod is
//! scheduled before the node has its taints.

use std::collections::BTreeMap;

use api_client::node::{EXCLUDE_NODE_LABEL, MASTER_LABEL};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use store::{Kv, KvWrite, Precondition};

use super::node_restriction::{NODE_RESTRICTION_DOMAIN, is_same_or_subdomain};
use super::{AdmissionOperation, AdmissionPlugin, MutationRequest, ValidationRequest};
use crate::object::{array_at, ensure_map, map_field_mut, metadata_mut, str_at};
use crate::status::Result;
use crate::storage::ObjectStorage;

const FORMER_NODE_KEY_PREFIX: &str = "/bramble/former-nodes/";
/// Labels and taints in these domains and their subdomains describe the hardware or the state of the old card, or the
/// trust in that card.
const CARD_DOMAINS: [&str; 4] =
    ["node.kubernetes.io", "beta.kubernetes.io", "kubelet.kubernetes.io", NODE_RESTRICTION_DOMAIN];
/// Each kubelet sets these labels. Volumes find their node by the first label.
const KUBELET_LABELS: [&str; 3] = ["kubernetes.io/hostname", "kubernetes.io/os", "kubernetes.io/arch"];

/// What the next node of the same name gets.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct FormerNodeRecord {
    labels: BTreeMap<String, Value>,
    taints: Vec<Value>,
    /// A thief may have changed the Node, so its deletion records nothing.
    is_revoked: bool,
}

impl FormerNodeRecord {
    fn load(kv: &dyn Kv, name: &str) -> Self {
        let record = kv.get(&format!("{FORMER_NODE_KEY_PREFIX}{name}"));
        record.and_then(|record| serde_json::from_slice(&record.value).ok()).unwrap_or_default()
    }

    fn from_node(node: &Value) -> Self {
        let labels = node["metadata"]["labels"].as_object().into_iter().flatten();
        let labels = labels.filter(|(key, _)| is_label_of_owner(node, key));
        let mut taints = array_at(node, "/spec/taints").to_vec();
        taints.retain(|taint| !describes_card(str_at(taint, "/key")));
        Self {
            labels: labels.map(|(key, value)| (key.clone(), value.clone())).collect(),
            taints,
            is_revoked: false,
        }
    }

    /// The write deletes the record if it is empty.
    fn to_write(&self, name: &str) -> KvWrite {
        let value = (*self != Self::default()).then(|| json!(self).to_string().into());
        KvWrite { key: format!("{FORMER_NODE_KEY_PREFIX}{name}"), precondition: Precondition::Any, value }
    }

    /// The values of the new card take precedence.
    fn add_to_node(self, node: &mut Value) {
        for (key, value) in self.labels {
            map_field_mut(metadata_mut(node), "labels").entry(key).or_insert(value);
        }
        for taint in self.taints {
            let mut taints = array_at(node, "/spec/taints").to_vec();
            if !taints.iter().any(|own| own["key"] == taint["key"] && own["effect"] == taint["effect"]) {
                taints.push(taint);
                map_field_mut(ensure_map(node), "spec").insert("taints".to_owned(), taints.into());
            }
        }
    }
}

fn describes_card(key: &str) -> bool {
    let domain = key.split_once('/').map_or("", |(domain, _)| domain);
    CARD_DOMAINS.iter().any(|parent| is_same_or_subdomain(domain, parent))
}

fn is_label_of_owner(node: &Value, key: &str) -> bool {
    let is_set_by_kubelet = array_at(node, "/metadata/managedFields").iter().any(|entry| {
        entry["manager"] == "kubelet"
            && entry["fieldsV1"]["f:metadata"]["f:labels"][format!("f:{key}")].is_object()
    });
    match key {
        // The master sets this label without a value.
        MASTER_LABEL => node["metadata"]["labels"][key] != "",
        EXCLUDE_NODE_LABEL => true,
        // A kubelet cannot add a role from its `config.toml` to an existing Node.
        _ if key.starts_with("node-role.kubernetes.io/") => true,
        _ => !is_set_by_kubelet && !describes_card(key) && !KUBELET_LABELS.contains(&key),
    }
}

/// Returns the write after which the next node of this name gets nothing.
pub fn revoked_node_write(name: &str) -> KvWrite {
    FormerNodeRecord { is_revoked: true, ..FormerNodeRecord::default() }.to_write(name)
}

/// Returns the writes with which a new card takes over the Node object of a dead card. That object is not deleted, because
/// its deletion would start the recovery of volumes that the owner may have restored on the new card.
pub fn replaced_node_writes(kv: &dyn Kv, name: &str) -> Vec<KvWrite> {
    let Some(record) = kv.get(&format!("/registry/core/nodes/{name}")) else { return Vec::new() };
    let mut node: Value = serde_json::from_slice(&record.value).unwrap_or_default();
    // An administrator has prepared this Node for its first card.
    if str_at(&node, "/status/nodeInfo/kubeletVersion").is_empty() {
        return Vec::new();
    }
    let kept = (!FormerNodeRecord::load(kv, name).is_revoked).then(|| FormerNodeRecord::from_node(&node));
    map_field_mut(metadata_mut(&mut node), "labels").retain(|key, _| KUBELET_LABELS.contains(&key.as_str()));
    map_field_mut(ensure_map(&mut node), "spec")
        .retain(|field, _| field != "taints" && field != "unschedulable");
    kept.unwrap_or_default().add_to_node(&mut node);
    let (precondition, value) =
        (Precondition::ModRevision(record.mod_revision), Some(node.to_string().into()));
    vec![
        KvWrite { key: record.key.to_string(), precondition, value },
        FormerNodeRecord::default().to_write(name),
    ]
}

pub(super) struct ReturningNodes;

impl AdmissionPlugin for ReturningNodes {
    fn mutate(&self, storage: &ObjectStorage, request: &mut MutationRequest<'_>) -> Result<()> {
        if let Some(name) = request.context.user.node_name()
            && let Some(node) = request.created_object("", "nodes")
        {
            FormerNodeRecord::load(storage.durable(), name).add_to_node(node);
        }
        Ok(())
    }

    fn validate(&self, storage: &ObjectStorage, request: &mut ValidationRequest<'_>) -> Result<()> {
        let (attributes, name) = (&request.attributes, request.attributes.name());
        if attributes.concerns(AdmissionOperation::Create, "", "nodes") {
            request.writes.push(FormerNodeRecord::default().to_write(name));
        } else if attributes.concerns(AdmissionOperation::Delete, "", "nodes")
            && !FormerNodeRecord::load(storage.durable(), name).is_revoked
        {
            request
                .writes
                .extend(attributes.old_object.map(|node| FormerNodeRecord::from_node(node).to_write(name)));
        }
        Ok(())
    }
}
