//! What each node had at the last backup, and which of that data the backup lacks. The leader stores the inventory before
//! it exports the state, so a restore knows what is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use problem_kinds::{ObjectFault, ProblemKind, Remedy, UpdateImpact};
use serde::{Deserialize, Serialize};
use volume_rules::BACKUP_ANNOTATION;

use super::host_paths::{HostPathUse, HostPaths};
use crate::rules::failure::{BackupFailure, RUN_COMMAND};

pub(crate) const INVENTORY_STORE_KEY: &str = "/bramble/backup-inventory";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum HostPathContent {
    Empty,
    Data,
    DataOnSeparateDisk,
    #[serde(other)]
    Unknown,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct NodeSurvey {
    pub paths: BTreeMap<PathBuf, HostPathContent>,
    pub loaded_images: Vec<String>,
    pub has_registry_content: bool,
}

impl NodeSurvey {
    pub(crate) fn has_images(&self) -> bool {
        self.has_registry_content || !self.loaded_images.is_empty()
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct NodeInventory {
    /// In seconds since 1970.
    pub time: i64,
    /// `None` for a node that is off, has an earlier version, or joined with `--no-vote`.
    pub nodes: BTreeMap<String, Option<NodeSurvey>>,
    /// Each text names a path, its nodes and its users.
    pub unsaved_paths: Vec<String>,
    /// Why the files of a node were not saved.
    pub failures: BTreeMap<String, BackupFailure>,
}

impl NodeInventory {
    pub(crate) fn content(&self, node: &str, path: &Path) -> HostPathContent {
        let content = self.nodes.get(node).and_then(|survey| survey.as_ref()?.paths.get(path));
        content.copied().unwrap_or(HostPathContent::Unknown)
    }

    /// Returns the nodes that have data in a path, or may have.
    pub(crate) fn locate(&self, path: &Path, usage: &HostPathUse) -> BTreeSet<String> {
        let nodes = self.nodes.keys().filter(|node| usage.nodes.is_empty() || usage.nodes.contains(*node));
        nodes.filter(|node| self.content(node, path) != HostPathContent::Empty).cloned().collect()
    }

    pub(crate) fn record_unsaved_paths(&mut self, paths: &HostPaths) {
        for (path, usage) in paths.iter().filter(|(_, usage)| usage.needs_warning) {
            let mut nodes = self.locate(path, usage);
            for (parent, volume) in
                paths.iter().filter(|(parent, volume)| volume.is_included && path.starts_with(parent))
            {
                let saved_nodes = self.locate(parent, volume);
                nodes.retain(|node| saved_nodes.len() > 1 || !saved_nodes.contains(node));
            }
            if !nodes.is_empty() {
                self.unsaved_paths.push(describe_path(path, &nodes, &usage.users));
            }
        }
    }

    fn has_images(&self) -> bool {
        self.nodes.values().flatten().any(NodeSurvey::has_images)
    }

    /// These gaps neither fail a backup nor hold back an update, because backups have worked without this data.
    pub(crate) fn list_faults(&self, saves_images: Option<bool>) -> Vec<ObjectFault> {
        let fault = |kind, explanation: &str| {
            ObjectFault::of_cluster(kind)
                .with_explanation(explanation)
                .with_update_impact(UpdateImpact::Harmless)
        };
        let mut faults = Vec::new();
        if !self.unsaved_paths.is_empty() {
            let remedy = Remedy::new()
                .inspect("List the directories", "kube-config auto-backup")
                .advise("Move the data into claims.")
                .advise(format!("If a workload needs no backup, annotate it with `{BACKUP_ANNOTATION}=off`."))
                .then_run("Then make a backup", RUN_COMMAND);
            let explanation = "Pods keep data in hostPath volumes, which backups do not include.";
            let fault = fault(ProblemKind::HostPathNotSaved, explanation).with_remedy(remedy);
            faults.push(fault.with_detail(self.unsaved_paths.join("; ")));
        }
        if saves_images.is_none() && self.has_images() {
            let explanation =
                "Backups do not include the images of the cluster's registry and of kube-config load.";
            let remedy = Remedy::new()
                .run(
                    "If the target has room, include the images",
                    "kube-config auto-backup enable --images on",
                )
                .run("Otherwise leave them out", "kube-config auto-backup enable --images off");
            faults.push(fault(ProblemKind::ImagesNotSaved, explanation).with_remedy(remedy));
        }
        if let Some((node, failure)) = self.failures.first_key_value() {
            let explanation = format!("The files and images of {node} were not backed up");
            faults.push(
                failure.complete_fault(fault(ProblemKind::NodeFilesNotSaved, &explanation), RUN_COMMAND),
            );
        }
        faults
    }

    pub(crate) fn describe_unsaved(&self, saves_images: Option<bool>) -> Vec<String> {
        let paths = self.unsaved_paths.iter().map(|path| {
            format!("the hostPath {path}. Move the data into a claim, or annotate the workload with {BACKUP_ANNOTATION}=off")
        });
        let silent_nodes = self.nodes.iter().filter(|(_, survey)| survey.is_none()).map(|(node, _)| {
            format!("the files and images of {node}, which is off, needs an upgrade or joined with --no-vote")
        });
        let failures =
            self.failures.iter().map(|(node, failure)| format!("the files and images of {node}: {failure}"));
        let images = (saves_images != Some(true) && self.has_images()).then(|| {
            "the images of the cluster's registry and of `kube-config load`. `kube-config auto-backup enable --images on` includes them".to_owned()
        });
        paths.chain(silent_nodes).chain(failures).chain(images).collect()
    }
}

pub(crate) fn join_names<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    Vec::from_iter(names.into_iter().map(String::as_str)).join(", ")
}

pub(crate) fn describe_path(path: &Path, nodes: &BTreeSet<String>, users: &BTreeSet<String>) -> String {
    format!("{} of {} on {}", path.to_string_lossy().escape_debug(), join_names(users), join_names(nodes))
}
