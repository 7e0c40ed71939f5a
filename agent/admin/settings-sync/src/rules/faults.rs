//! The problems with settings.

use std::collections::BTreeSet;

use cluster_settings::{ANONYMOUS_FIELD, KIND, OBJECT_NAME, SettingValues, describe_fields, top_level_name};
use machine_monitor::{ObjectFault, UpdateImpact};
use serde_json::json;

use super::node_values::{
    NodeAnswer, NodeAnswers, NodeSettingsReport, describe_file_key, find_differing_fields, resolve,
};
use crate::record::SettingsRecord;

const EDIT_COMMAND: &str = "`kubectl edit clustersettings cluster`";

/// An upgrade reveals differences that have existed before, so these faults must not stop the upgrade.
fn new_fault(node: Option<&str>, reason: &str, explanation: String, next_step: String) -> ObjectFault {
    let (kind, name) = node.map_or((KIND, OBJECT_NAME), |node| ("Node", node));
    let fault = ObjectFault::new(kind, "", name, reason);
    ObjectFault { explanation, next_step, update_impact: UpdateImpact::Harmless, ..fault }
}

fn describe_file_keys<'a>(fields: impl IntoIterator<Item = &'a String>) -> String {
    let keys: BTreeSet<String> = fields.into_iter().map(|field| describe_file_key(field)).collect();
    Vec::from_iter(keys).join(", ")
}

/// `subject` is a word such as `backups`.
pub(crate) fn describe_failure(subject: &str, error: &str) -> ObjectFault {
    let explanation = format!("The settings for {subject} cannot be applied.");
    let next_step =
        format!("`kubectl get clustersettings` shows the cause, and {EDIT_COMMAND} changes the settings.");
    ObjectFault { detail: error.to_owned(), ..new_fault(None, "SettingsNotApplied", explanation, next_step) }
}

/// Why the services of a node have started without the cluster's values for a top-level field.
pub(crate) struct StartFailure {
    pub name: &'static str,
    pub error: String,
}

/// The faults that a node sees without the leader.
pub(crate) fn find_node_faults(
    node: &str,
    spec: &SettingValues,
    report: &NodeSettingsReport,
    start_failure: Option<&StartFailure>,
) -> Vec<ObjectFault> {
    let mut faults = Vec::new();
    let conflicts =
        spec.select(|field| report.file.contains_key(field) && report.file.get(field) != spec.get(field));
    if !conflicts.is_empty() {
        let explanation = format!(
            "config.toml of {node} contradicts the cluster's settings in {}. The stricter value applies to access, and \
             otherwise the value of the file.",
            describe_file_keys(conflicts.keys())
        );
        let next_step = format!(
            "Remove these keys from /etc/bramble/config.toml on {node} and type `systemctl restart bramble`, or type {EDIT_COMMAND}."
        );
        let fault = new_fault(Some(node), "SettingsConflict", explanation, next_step);
        faults.push(ObjectFault { detail: format!("the cluster has {}", conflicts.to_json()), ..fault });
    }
    let waiting = find_differing_fields(&resolve(spec, &report.file), &report.in_effect);
    let is_lasting =
        |failure: &&StartFailure| waiting.iter().any(|field| top_level_name(field) == failure.name);
    if let Some(StartFailure { name, error }) = start_failure.filter(is_lasting) {
        let explanation = format!("{node} has started without spec.{name}, which it cannot apply.");
        let next_step = format!(
            "`journalctl -u bramble` on {node} shows the cause. Type {EDIT_COMMAND}, and restart the agent."
        );
        let fault = new_fault(Some(node), "SettingsNotApplied", explanation, next_step);
        faults.push(ObjectFault { detail: error.clone(), ..fault });
    } else if !waiting.is_empty() {
        let explanation = format!("{node} still uses the earlier value of {}.", describe_fields(&waiting));
        let next_step = format!("Type `systemctl restart bramble` on {node}. Its containers keep running.");
        faults.push(new_fault(Some(node), "SettingsNeedRestart", explanation, next_step));
    }
    faults
}

/// The faults that only the leader sees.
pub(crate) fn find_cluster_faults(record: &SettingsRecord, nodes: &NodeAnswers) -> Vec<ObjectFault> {
    let mut faults = Vec::from_iter(find_differing_files(&record.spec, nodes));
    if !record.overruled.is_empty() {
        let explanation = format!(
            "A command and the object ClusterSettings have both changed {}. The value of the object applies.",
            describe_fields(record.overruled.keys())
        );
        let next_step = format!(
            "Repeat the command, or type {EDIT_COMMAND}. Any change of the settings ends this problem."
        );
        let fault = new_fault(None, "SettingsConflict", explanation, next_step);
        faults.push(ObjectFault {
            detail: format!("the command has set {}", record.overruled.to_json()),
            ..fault
        });
    }
    let is_closed = record.spec.get(ANONYMOUS_FIELD) == Some(&json!(false));
    for (node, answer) in nodes {
        if is_closed && *answer == (NodeAnswer::EarlierVersion { has_open_page: true }) {
            let explanation = format!(
                "{node} shows its status page to everyone, because its agent has an earlier version."
            );
            let next_step = format!(
                "Upgrade {node}, or set `status_page.anonymous = false` in its /etc/bramble/config.toml and restart its agent."
            );
            faults.push(new_fault(Some(node), "StatusPageOpen", explanation, next_step));
        }
    }
    faults
}

/// Nodes may use different registries, but the other keys have to be the same on all nodes.
fn find_differing_files(spec: &SettingValues, nodes: &NodeAnswers) -> Option<ObjectFault> {
    let is_compared = |field: &str| !spec.contains_key(field) && top_level_name(field) != "registries";
    let mut files = nodes
        .iter()
        .filter_map(|(node, answer)| Some((node, resolve(spec, &answer.report()?.file).select(is_compared))));
    let (first_node, first) = files.next()?;
    let (other_node, other) = files.find(|(_, values)| *values != first)?;
    let fields = find_differing_fields(&first, &other);
    let explanation =
        format!("config.toml of {first_node} and of {other_node} differ in {}.", describe_file_keys(&fields));
    let next_step = format!("Type {EDIT_COMMAND}, and set {} for all nodes.", describe_fields(&fields));
    Some(new_fault(None, "SettingsDiffer", explanation, next_step))
}
