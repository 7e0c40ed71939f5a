//! The problems with settings.

use std::collections::BTreeSet;

use cluster_settings::{ANONYMOUS_FIELD, KIND, OBJECT_NAME, SettingValues, describe_fields, top_level_name};
use machine_monitor::{ObjectFault, ProblemKind, Remedy, UpdateImpact};
use serde_json::json;

use super::node_values::{
    NodeAnswer, NodeAnswers, NodeSettingsReport, describe_file_key, find_differing_fields, resolve,
};
use crate::record::SettingsRecord;

const CONFIG_FILE: &str = "/etc/bramble/config.toml";
const RESTART_COMMAND: &str = "systemctl restart bramble";

/// An upgrade reveals differences that have existed before, so these faults must not stop the upgrade.
fn new_fault(node: Option<&str>, problem: ProblemKind, explanation: String, remedy: Remedy) -> ObjectFault {
    let (kind, name) = node.map_or((KIND, OBJECT_NAME), |node| ("Node", node));
    ObjectFault::new(problem, kind, "", name)
        .with_explanation(explanation)
        .with_remedy(remedy.on_node(node.unwrap_or_default()))
        .with_update_impact(UpdateImpact::Harmless)
}

fn edit_settings(instruction: &str) -> Remedy {
    let text = format!("{instruction} with `kubectl edit clustersettings {OBJECT_NAME}`.");
    Remedy::new().correct_object(text, KIND, "", OBJECT_NAME)
}

fn describe_file_keys<'a>(fields: impl IntoIterator<Item = &'a String>) -> String {
    let keys: BTreeSet<String> = fields.into_iter().map(|field| describe_file_key(field)).collect();
    Vec::from_iter(keys).join(", ")
}

/// `subject` is a word such as `backups`.
pub(crate) fn describe_failure(subject: &str, error: &str) -> ObjectFault {
    let explanation = format!("The settings for {subject} cannot be applied.");
    let remedy = Remedy::new()
        .inspect("See the cause", "kubectl get clustersettings")
        .followed_by(edit_settings("Correct the settings"));
    new_fault(None, ProblemKind::SettingsNotApplied, explanation, remedy).with_detail(error)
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
        let remedy = Remedy::new()
            .correct_file(format!("Remove these keys from {CONFIG_FILE} on {node}."), CONFIG_FILE)
            .then_run("Then restart the agent", RESTART_COMMAND)
            .followed_by(edit_settings("If the file is right, change the cluster's settings instead"));
        let fault = new_fault(Some(node), ProblemKind::SettingsConflict, explanation, remedy);
        faults.push(fault.with_detail(format!("the cluster has {}", conflicts.to_json())));
    }
    let waiting = find_differing_fields(&resolve(spec, &report.file), &report.in_effect);
    let is_lasting =
        |failure: &&StartFailure| waiting.iter().any(|field| top_level_name(field) == failure.name);
    if let Some(StartFailure { name, error }) = start_failure.filter(is_lasting) {
        let explanation = format!("{node} has started without spec.{name}, which it cannot apply.");
        let remedy = Remedy::new()
            .inspect_agent_log()
            .followed_by(edit_settings(&format!("Correct spec.{name}")))
            .advise("The agent tries again at its next start.");
        let fault = new_fault(Some(node), ProblemKind::SettingsNotApplied, explanation, remedy);
        faults.push(fault.with_detail(error));
    } else if !waiting.is_empty() {
        let explanation = format!("{node} still uses the earlier value of {}.", describe_fields(&waiting));
        let remedy = Remedy::new().run("Restart the agent, whose containers keep running", RESTART_COMMAND);
        faults.push(new_fault(Some(node), ProblemKind::SettingsNeedRestart, explanation, remedy));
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
        let remedy = edit_settings("Repeat the command, or set the value")
            .advise("Any change of the settings ends this problem.");
        let fault = new_fault(None, ProblemKind::SettingsConflict, explanation, remedy);
        faults.push(fault.with_detail(format!("the command has set {}", record.overruled.to_json())));
    }
    let is_closed = record.spec.get(ANONYMOUS_FIELD) == Some(&json!(false));
    for (node, answer) in nodes {
        if is_closed && *answer == (NodeAnswer::EarlierVersion { has_open_page: true }) {
            let explanation = format!(
                "{node} shows its status page to everyone, because its agent has an earlier version."
            );
            let correction =
                format!("Upgrade {node}, or set `status_page.anonymous = false` in its {CONFIG_FILE}.");
            let remedy = Remedy::new()
                .correct_file(correction, CONFIG_FILE)
                .then_run("Then restart its agent", RESTART_COMMAND);
            faults.push(new_fault(Some(node), ProblemKind::StatusPageOpen, explanation, remedy));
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
    let remedy = edit_settings(&format!("Set {} for all nodes", describe_fields(&fields)));
    Some(new_fault(None, ProblemKind::SettingsDiffer, explanation, remedy))
}
