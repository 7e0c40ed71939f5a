//! Finds the paths of nodes in which applications may keep data.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{PersistentVolume, PodSpec};
use kube_core::ObjectMeta;
use local_volumes::is_application_path;
use serde::Deserialize;
use serde_json::Value;
use store::KvRecord;
use volume_rules::{BACKUP_ANNOTATION, HOSTNAME_LABEL};

use crate::rules::claims::{hand_made_path, is_included_by_annotation};

pub(crate) const POD_PREFIX: &str = "/registry/core/pods/";
pub(crate) const VOLUME_PREFIX: &str = "/registry/core/persistentvolumes/";
/// Each prefix with the position of the pod in its objects. A workload also has data while it has no pod.
const POD_SOURCES: [(&str, &str); 5] = [
    (POD_PREFIX, ""),
    ("/registry/apps/deployments/", "/spec/template"),
    ("/registry/apps/statefulsets/", "/spec/template"),
    ("/registry/apps/daemonsets/", "/spec/template"),
    ("/registry/batch/cronjobs/", "/spec/jobTemplate/spec/template"),
];

#[derive(Clone, Debug, Default)]
pub(crate) struct HostPathUse {
    /// The workloads and claims, as `NAMESPACE/NAME`.
    pub users: BTreeSet<String>,
    /// The nodes that may have the data. Without a pod or a node affinity, the set is empty.
    pub nodes: BTreeSet<String>,
    /// Volumes on different nodes can have the same path.
    pub nodes_of_claims: BTreeMap<String, BTreeSet<String>>,
    /// True if a pod writes to the path without a claim, and has not opted out of backups.
    pub needs_warning: bool,
    /// True if the annotation of a PersistentVolume includes the path in backups.
    pub is_included: bool,
}

pub(crate) type HostPaths = BTreeMap<PathBuf, HostPathUse>;

/// `list` returns the records of the store whose keys have a prefix.
pub(crate) fn find_host_paths(list: impl Fn(&str) -> Vec<KvRecord>) -> HostPaths {
    let (mut paths, mut claim_nodes) = (HostPaths::new(), BTreeMap::<String, BTreeSet<String>>::new());
    let (mut warned_users, mut opted_out_users) = (Vec::new(), BTreeSet::new());
    for (prefix, pointer) in POD_SOURCES {
        for record in list(prefix) {
            let object: Value = serde_json::from_slice(&record.value).unwrap_or_default();
            let pod = object.pointer(pointer).unwrap_or(&Value::Null);
            let metadata = ObjectMeta::deserialize(&object["metadata"]).unwrap_or_default();
            let (spec, user) =
                (PodSpec::deserialize(&pod["spec"]).unwrap_or_default(), name_workload(&metadata));
            let annotations =
                [&object, pod].map(|object| &object["metadata"]["annotations"][BACKUP_ANNOTATION]);
            if annotations.iter().any(|value| matches!(value.as_str(), Some("off" | "false"))) {
                opted_out_users.insert(user.clone());
            }
            for (path, is_writable) in list_mounted_paths(&spec) {
                let entry = paths.entry(path.to_owned()).or_default();
                entry.users.insert(user.clone());
                entry.nodes.extend(spec.node_name.clone());
                warned_users.extend(is_writable.then(|| (path.to_owned(), user.clone())));
            }
            for claim in
                spec.volumes.iter().flatten().filter_map(|volume| volume.persistent_volume_claim.as_ref())
            {
                let name =
                    format!("{}/{}", metadata.namespace.as_deref().unwrap_or_default(), claim.claim_name);
                claim_nodes.entry(name).or_default().extend(spec.node_name.clone());
            }
        }
    }
    for (path, user) in warned_users {
        paths.entry(path).or_default().needs_warning |= !opted_out_users.contains(&user);
    }
    for record in list(VOLUME_PREFIX) {
        let volume: PersistentVolume = serde_json::from_slice(&record.value).unwrap_or_default();
        let path = hand_made_path(&volume).filter(|path| is_application_path(path));
        let (Some(path), Some(claim)) = (path, name_claim(&volume)) else { continue };
        let entry = paths.entry(path.to_owned()).or_default();
        let nodes_of_pods = claim_nodes.remove(&claim).filter(|nodes| !nodes.is_empty());
        let nodes = nodes_of_pods.unwrap_or_else(|| list_allowed_nodes(&volume).into_iter().collect());
        entry.nodes.extend(nodes.clone());
        entry.nodes_of_claims.insert(claim.clone(), nodes);
        entry.users.insert(claim);
        entry.is_included |= is_included_by_annotation(&volume);
    }
    paths
}

/// Also returns whether a container can write to the path.
fn list_mounted_paths(spec: &PodSpec) -> impl Iterator<Item = (&Path, bool)> {
    spec.volumes.iter().flatten().filter_map(|volume| {
        let source = volume.host_path.as_ref()?;
        let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
        let mounts = containers.flat_map(|container| container.volume_mounts.iter().flatten());
        let path = Path::new(&source.path);
        let is_data = is_application_path(path)
            && !matches!(source.type_.as_deref(), Some("Socket" | "CharDevice" | "BlockDevice"))
            && !["/log", "/logs", ".log", ".sock"]
                .iter()
                .any(|end| source.path.trim_end_matches('/').ends_with(end));
        let is_writable = mounts
            .filter(|mount| mount.name == volume.name)
            .map(|mount| mount.read_only != Some(true))
            .max()?;
        is_data.then_some((path, is_writable))
    })
}

/// Returns the same `NAMESPACE/NAME` for a workload and for its pods.
pub(crate) fn name_workload(metadata: &ObjectMeta) -> String {
    let name_of_owner = metadata.owner_references.iter().flatten().find_map(|owner| {
        match (owner.kind.as_str(), owner.name.rsplit_once('-')) {
            ("ReplicaSet", Some((deployment, _))) => Some(deployment),
            ("Job", Some((cron_job, minute))) if minute.parse::<u32>().is_ok() => Some(cron_job),
            ("ReplicaSet" | "Job" | "StatefulSet" | "DaemonSet", _) => Some(owner.name.as_str()),
            _ => None,
        }
    });
    let name = name_of_owner.or(metadata.name.as_deref()).unwrap_or_default();
    format!("{}/{name}", metadata.namespace.as_deref().unwrap_or_default())
}

fn name_claim(volume: &PersistentVolume) -> Option<String> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    Some(format!("{}/{}", claim.namespace.as_ref()?, claim.name.as_ref()?))
}

/// The list is empty if the volume's node affinity names no node.
pub(crate) fn list_allowed_nodes(volume: &PersistentVolume) -> Vec<String> {
    let selector = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    let terms = selector.into_iter().flat_map(|selector| &selector.node_selector_terms);
    terms
        .flat_map(|term| term.match_expressions.iter().flatten())
        .filter(|requirement| requirement.key == HOSTNAME_LABEL && requirement.operator == "In")
        .flat_map(|requirement| requirement.values.clone().unwrap_or_default())
        .collect()
}
