//! Evaluates a job's pod failure policy and its success policy.

use k8s_openapi::api::{
    batch::v1::{JobSpec, PodFailurePolicyOnExitCodesRequirement, PodFailurePolicyRule},
    core::v1::Pod,
};

use super::IndexRanges;
use crate::pod;

/// What the failure of a pod means for its job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FailureAction {
    /// The failure counts towards the backoff limit.
    Count,
    /// The failure does not count.
    Ignore,
    /// The pod's index is not tried again.
    FailIndex,
    /// The whole job has failed, with this message.
    FailJob(String),
}

/// Returns the action of the first rule that matches, or `Count`.
pub(super) fn evaluate_pod_failure_policy(spec: &JobSpec, p: &Pod) -> FailureAction {
    let rules = spec.pod_failure_policy.as_ref().map(|policy| policy.rules.as_slice()).unwrap_or_default();
    for (i, rule) in rules.iter().enumerate() {
        let Some(message) = explain_rule_match(rule, p) else { continue };
        return match rule.action.as_str() {
            "Ignore" => FailureAction::Ignore,
            "FailIndex" => FailureAction::FailIndex,
            "FailJob" => FailureAction::FailJob(format!("{message} matching FailJob rule at index {i}")),
            _ => FailureAction::Count,
        };
    }
    FailureAction::Count
}

/// Returns the position of the first rule of the success policy that the completed indexes meet.
pub(super) fn matching_success_rule(spec: &JobSpec, completed_indexes: &IndexRanges) -> Option<usize> {
    let completions = spec.completions.and_then(|n| u32::try_from(n).ok())?;
    let rules = spec.success_policy.as_ref().map(|policy| policy.rules.as_slice()).unwrap_or_default();
    rules.iter().position(|rule| {
        let matching_indexes = match &rule.succeeded_indexes {
            None => completed_indexes.clone(),
            Some(text) => IndexRanges::parse(text, completions).intersection(completed_indexes),
        };
        let required_count = match (rule.succeeded_count, &rule.succeeded_indexes) {
            (Some(count), _) => usize::try_from(count).unwrap_or(usize::MAX),
            (None, Some(text)) => IndexRanges::parse(text, completions).len(),
            (None, None) => return false,
        };
        matching_indexes.len() > 0 && matching_indexes.len() >= required_count
    })
}

/// Returns a message about why a rule matches the pod, or `None` if it does not match.
fn explain_rule_match(rule: &PodFailurePolicyRule, p: &Pod) -> Option<String> {
    let (namespace, name) =
        (p.metadata.namespace.as_deref().unwrap_or_default(), p.metadata.name.as_deref().unwrap_or_default());
    if let Some(codes) = &rule.on_exit_codes {
        let (container, code) = matching_exit_code(codes, p)?;
        return Some(format!(
            "Container {container} for pod {namespace}/{name} failed with exit code {code}"
        ));
    }
    let pattern = rule.on_pod_conditions.iter().flatten().find(|pattern| {
        let status = pattern.status.as_deref().unwrap_or("True");
        pod::pod_condition(p, &pattern.type_).is_some_and(|c| c.status == status)
    })?;
    Some(format!("Pod {namespace}/{name} has condition {}", pattern.type_))
}

/// Returns the name and the exit code of the first container that the requirement matches.
fn matching_exit_code<'a>(
    codes: &PodFailurePolicyOnExitCodesRequirement,
    p: &'a Pod,
) -> Option<(&'a str, i32)> {
    let status = p.status.as_ref()?;
    let statuses = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
    let exit_codes = statuses.filter_map(|s| {
        let termination = s.state.as_ref()?.terminated.as_ref()?;
        Some((s.name.as_str(), termination.exit_code))
    });
    let is_selected_container =
        |name: &str| codes.container_name.as_deref().is_none_or(|selected_name| selected_name == name);
    exit_codes.filter(|(name, code)| *code != 0 && is_selected_container(name)).find(|(_, code)| {
        let is_listed = codes.values.contains(code);
        if codes.operator == "NotIn" { !is_listed } else { is_listed }
    })
}
