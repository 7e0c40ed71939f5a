//! Writes into a state what its nodes had, before a new card starts with that state. The notes are annotations of the
//! namespace `kube-system`, so they are in effect before the first pod, survive a power cut, and reach later nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;

use agent_socket::BackupSnapshot;
use api_client::node::{MASTER_CONFIG_MAP, MASTER_LABEL};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use kube_core::ResourceExt;
use local_volumes::{AWAITED_DATA_PREFIX, awaited_data_annotation};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use store::KvRecord;
use volume_rules::HOSTNAME_LABEL;

use super::host_paths::{POD_PREFIX, VOLUME_PREFIX, find_host_paths, list_allowed_nodes, name_workload};
use super::inventory::{HostPathContent, INVENTORY_STORE_KEY, NodeInventory};
use crate::rules::claims::{hand_made_path, is_included_by_annotation};

pub(crate) const NODE_PREFIX: &str = "/registry/core/nodes/";
pub(super) const NAMESPACE_KEY: &str = "/registry/core/namespaces/kube-system";
const CONFIG_MAP_PREFIX: &str = "/registry/core/configmaps/kube-system/";
const RESTORE_ANNOTATION: &str = "bramble.io/last-restore";
/// A leader of an earlier version does not renew the inventory.
const MAX_INVENTORY_AGE_SECONDS: i64 = 3600;

/// A path that had data when the cluster was saved.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AwaitedData {
    pub path: PathBuf,
    pub nodes: BTreeSet<String>,
    pub users: BTreeSet<String>,
    pub is_on_separate_disk: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct FormerNode {
    pub labels: BTreeMap<String, String>,
    /// In the form of `kubectl taint`.
    pub taints: Vec<String>,
    pub loaded_images: Vec<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct LastRestore {
    pub state: BackupSnapshot,
    pub restoring_node: String,
    /// The former node whose settings, labels and static pods the restoring node gets.
    pub predecessor: String,
    /// The former node that had the default manifests directory.
    pub master: String,
    pub nodes: BTreeMap<String, FormerNode>,
    /// As `NAMESPACE/NAME`.
    pub pods_without_controller: Vec<String>,
}

#[derive(Default)]
pub(crate) struct RestoreNotes {
    pub last_restore: Option<LastRestore>,
    pub awaited: Vec<AwaitedData>,
}

impl RestoreNotes {
    pub(crate) fn parse(annotations: &BTreeMap<String, String>) -> Self {
        let awaited = annotations.iter().filter(|(name, _)| name.starts_with(AWAITED_DATA_PREFIX));
        Self {
            last_restore: annotations
                .get(RESTORE_ANNOTATION)
                .and_then(|text| serde_json::from_str(text).ok()),
            awaited: awaited.filter_map(|(_, text)| serde_json::from_str(text).ok()).collect(),
        }
    }
}

pub(crate) fn annotate_state(
    records: &mut [KvRecord],
    state: &BackupSnapshot,
    own_name: &str,
) -> LastRestore {
    let nodes: Vec<Node> = parse_records(records, NODE_PREFIX).collect();
    let mut inventory: NodeInventory = parse_records(records, INVENTORY_STORE_KEY)
        .find(|inventory: &NodeInventory| (state.time - inventory.time).abs() < MAX_INVENTORY_AGE_SECONDS)
        .unwrap_or_default();
    let master = nodes.iter().find(|node| node.labels().contains_key(MASTER_LABEL)).or(nodes.first());
    let predecessor = nodes.iter().find(|node| node.name_any() == own_name).or(master);
    let describe_node = |node: &Node| {
        let survey = inventory.nodes.entry(node.name_any()).or_default().clone().unwrap_or_default();
        let mut labels = node.labels().clone();
        labels.retain(|name, _| !is_automatic_label(name));
        (
            node.name_any(),
            FormerNode { labels, taints: list_taints_of_owner(node), loaded_images: survey.loaded_images },
        )
    };
    let restore = LastRestore {
        state: state.clone(),
        restoring_node: own_name.to_owned(),
        predecessor: predecessor.map(Node::name_any).unwrap_or_default(),
        master: master.map(Node::name_any).unwrap_or_default(),
        nodes: nodes.iter().map(describe_node).collect(),
        pods_without_controller: parse_records::<Pod>(records, POD_PREFIX)
            .filter(|pod| pod.owner_references().is_empty())
            .filter(|pod| pod.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Running"))
            .map(|pod| name_workload(&pod.metadata))
            .collect(),
    };
    let awaited = list_awaited_data(records, &inventory);
    edit_record(records, NAMESPACE_KEY, |namespace| {
        let annotations = &mut namespace["metadata"]["annotations"];
        annotations[RESTORE_ANNOTATION] = json!(restore).to_string().into();
        for data in awaited {
            annotations[awaited_data_annotation(&data.path)] = json!(data).to_string().into();
        }
    });
    keep_registry_names(records, &nodes);
    move_volumes(records, &restore);
    hand_over_manifests(records, &restore);
    restore
}

pub(crate) fn list_taints_of_owner(node: &Node) -> Vec<String> {
    let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    taints
        .filter(|taint| !taint.key.starts_with("node.kubernetes.io/"))
        .map(|taint| format!("{}={}:{}", taint.key, taint.value.as_deref().unwrap_or_default(), taint.effect))
        .collect()
}

fn is_automatic_label(name: &str) -> bool {
    name == MASTER_LABEL
        || ["hostname", "arch", "os"].iter().any(|end| name.ends_with(&format!("kubernetes.io/{end}")))
}

fn list_awaited_data(records: &[KvRecord], inventory: &NodeInventory) -> Vec<AwaitedData> {
    let paths = find_host_paths(|prefix| {
        records.iter().filter(|record| record.key.starts_with(prefix)).cloned().collect()
    });
    let awaited = paths.into_iter().map(|(path, usage)| {
        let nodes = inventory.locate(&path, &usage);
        let is_on_separate_disk =
            nodes.iter().any(|node| inventory.content(node, &path) == HostPathContent::DataOnSeparateDisk);
        AwaitedData { path, nodes, users: usage.users, is_on_separate_disk }
    });
    awaited.filter(|data| !data.nodes.is_empty()).collect()
}

/// Pods name the registry by the name or the address of a node.
fn keep_registry_names(records: &mut [KvRecord], nodes: &[Node]) {
    let mut names = BTreeSet::new();
    for node in nodes {
        names.extend([node.name_any(), format!("{}.local", node.name_any())]);
        let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        names.extend(addresses.filter_map(|entry| entry.address.parse().ok()).map(|address| match address {
            IpAddr::V4(address) => address.to_string(),
            IpAddr::V6(address) => format!("[{address}]"),
        }));
    }
    edit_record(records, &format!("{CONFIG_MAP_PREFIX}{}", registry::SETTINGS_CONFIG_MAP), |settings| {
        let aliases = &mut settings["data"]["aliases"];
        names.extend(aliases.as_str().unwrap_or_default().split_whitespace().map(str::to_owned));
        *aliases = Vec::from_iter(names).join(" ").into();
    });
}

/// The disk of a hand-made volume may have survived, and may return with its old board or on the restoring node. A node
/// affinity cannot be changed later, so a volume without a backup gets both nodes. Volumes with the same path on
/// several nodes would share one directory on the restoring node, so only the volume of its predecessor moves.
fn move_volumes(records: &mut [KvRecord], restore: &LastRestore) {
    let own_name = restore.restoring_node.as_str();
    let volumes: Vec<PersistentVolume> = parse_records(records, VOLUME_PREFIX).collect();
    for volume in &volumes {
        let is_hand_made = hand_made_path(volume).is_some();
        let nodes = list_allowed_nodes(volume);
        let has_twin = is_hand_made
            && volumes.iter().any(|other| {
                hand_made_path(other) == hand_made_path(volume) && list_allowed_nodes(other) != nodes
            });
        let is_taken_over = |node: &String| {
            if has_twin { *node == restore.predecessor } else { restore.nodes.contains_key(node) }
        };
        if !nodes.iter().any(is_taken_over) || nodes.iter().any(|node| node == own_name) {
            continue;
        }
        edit_record(records, &format!("{VOLUME_PREFIX}{}", volume.name_any()), |object| {
            let terms = object
                .pointer_mut("/spec/nodeAffinity/required/nodeSelectorTerms")
                .and_then(Value::as_array_mut);
            let requirements = terms
                .into_iter()
                .flatten()
                .filter_map(|term| term.get_mut("matchExpressions")?.as_array_mut());
            for requirement in requirements
                .flatten()
                .filter(|entry| entry["key"] == HOSTNAME_LABEL && entry["operator"] == "In")
            {
                let kept_nodes = nodes.iter().filter(|_| is_hand_made && !is_included_by_annotation(volume));
                requirement["values"] = kept_nodes.map(String::as_str).chain([own_name]).collect();
            }
        });
    }
}

/// Without the master's list of applied files, the restoring node would apply each file again, and thereby undo the
/// changes that the owner has made with kubectl. A state up to release 25db34d3 has no record that names this list.
fn hand_over_manifests(records: &mut [KvRecord], restore: &LastRestore) {
    if records.iter().any(|record| record.key.strip_prefix(CONFIG_MAP_PREFIX) == Some(MASTER_CONFIG_MAP)) {
        return;
    }
    for source in ["manifests", "static"] {
        let [old_name, new_name] =
            [&restore.master, &restore.restoring_node].map(|node| format!("bramble-{source}-{node}"));
        let [old_key, new_key] = [&old_name, &new_name].map(|name| format!("{CONFIG_MAP_PREFIX}{name}"));
        if records.iter().all(|record| *record.key != *new_key)
            && let Some(record) = records.iter_mut().find(|record| *record.key == *old_key)
        {
            record.key = new_key.as_str().into();
            edit_record(records, &new_key, |inventory| inventory["metadata"]["name"] = new_name.into());
        }
    }
    records.sort_by(|a, b| a.key.cmp(&b.key));
}

pub(super) fn parse_records<T: DeserializeOwned>(
    records: &[KvRecord],
    prefix: &str,
) -> impl Iterator<Item = T> {
    let records = records.iter().filter(move |record| record.key.starts_with(prefix));
    records.filter_map(|record| serde_json::from_slice(&record.value).ok())
}

fn edit_record(records: &mut [KvRecord], key: &str, edit: impl FnOnce(&mut Value)) {
    if let Some(record) = records.iter_mut().find(|record| *record.key == *key)
        && let Ok(mut object) = serde_json::from_slice(&record.value)
    {
        edit(&mut object);
        record.value = object.to_string().into();
    }
}
