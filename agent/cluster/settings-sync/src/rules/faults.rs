//! The problems with settings.

use cluster_settings::{KIND, OBJECT_NAME};
use problem_kinds::{ObjectFault, ProblemKind, Remedy, UpdateImpact};

/// An update is not the cause of these faults, so they must not stop it.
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

/// `subject` is a word such as `backups`.
pub(crate) fn describe_failure(subject: &str, error: &str) -> ObjectFault {
    let explanation = format!("The settings for {subject} cannot be applied.");
    let remedy = Remedy::new()
        .inspect("See the cause", "kubectl get clustersettings")
        .followed_by(edit_settings("Correct the settings"));
    new_fault(None, ProblemKind::SettingsNotApplied, explanation, remedy).with_detail(error)
}

pub(crate) fn describe_undone_edit(subject: &str, published_object: &str) -> ObjectFault {
    let explanation = format!(
        "An edit of {published_object} was undone, because the settings for {subject} come from the object ClusterSettings."
    );
    let remedy =
        edit_settings("Make the change").advise("This problem ends with the next change, or after an hour.");
    new_fault(None, ProblemKind::SettingsEditUndone, explanation, remedy)
}

/// `name` is the top-level field whose values the node's services have started without.
pub(crate) fn describe_start_failure(node: &str, name: &str, error: &str) -> ObjectFault {
    let explanation = format!("{node} has started without spec.{name}, which it cannot apply.");
    let remedy = Remedy::new()
        .inspect_agent_log()
        .followed_by(edit_settings(&format!("Correct spec.{name}")))
        .advise("The agent tries again after a change, and at its next start.");
    new_fault(Some(node), ProblemKind::SettingsNotApplied, explanation, remedy).with_detail(error)
}
