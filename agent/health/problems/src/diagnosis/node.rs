//! Explains why a node does not run pods, and what that means for its volumes.

use api_client::node::node_condition;
use k8s_openapi::api::core::v1::Node;
use problem_kinds::{OwnerInput, PhysicalTask, ProblemSeverity, Remedy, RemedyCommand};
use sys::format_size;
use volume_rules::{CopyState, MAX_NAMED_CLAIMS, StrandedClaim, plan_recovery};

use super::Diagnosis;
use crate::object_key::ObjectKey;
use crate::text::sanitize_optional_name;

const POWER_CYCLE_STEP: &str = "A restart takes a few minutes. After 15 minutes, switch the node off and on, which starts its previous system";
const NETWORK_STEP: &str =
    "If it is on, check its network connection, and that no other device has its address";
const JOIN_STEP: &str = "Join it with the address of a running node. If it needs a token, `kube-config token` on that node prints one";

/// The most serious condition of a node that does not work normally.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeTrouble {
    /// The node has stopped reporting its state.
    Silent,
    NotReady,
    MemoryPressure,
    DiskPressure,
    PidPressure,
}

/// The claim whose data takes the most space on a disk.
pub struct LargestVolume {
    pub claim: ObjectKey,
    pub is_copy: bool,
    pub used_bytes: u64,
    pub disk_bytes: u64,
}

/// Returns `None` if the node works.
pub fn find_node_trouble(node: &Node) -> Option<NodeTrouble> {
    let status = |kind| node_condition(node, kind).map_or("", |condition| condition.status.as_str());
    let pressures = [
        ("DiskPressure", NodeTrouble::DiskPressure),
        ("MemoryPressure", NodeTrouble::MemoryPressure),
        ("PIDPressure", NodeTrouble::PidPressure),
    ];
    match status("Ready") {
        "True" => pressures.into_iter().find(|(kind, _)| status(kind) == "True").map(|(_, trouble)| trouble),
        "False" => Some(NodeTrouble::NotReady),
        _ => Some(NodeTrouble::Silent),
    }
}

/// Returns `None` if the node works.
pub fn diagnose_node(node: &Node, is_upgrading: bool) -> Option<Diagnosis> {
    let name = sanitize_optional_name(node.metadata.name.as_deref());
    let trouble = find_node_trouble(node)?;
    let (symptom, consequence, remedy) = match trouble {
        NodeTrouble::Silent if is_upgrading => (
            "has not returned from its upgrade yet",
            "so its pods count as stopped",
            Remedy::new().physical(POWER_CYCLE_STEP, PhysicalTask::PowerCycle),
        ),
        NodeTrouble::Silent => (
            "no longer reports its state",
            "and the cluster cannot tell why. Its pods count as stopped",
            Remedy::new()
                .physical(format!("If {name} is off, switch it on"), PhysicalTask::PowerOn)
                .physical(NETWORK_STEP, PhysicalTask::CheckNetwork)
                .inspect_agent_log(),
        ),
        NodeTrouble::NotReady => (
            "is not ready",
            "and cannot start pods",
            Remedy::new().inspect("See the faults of the node", "kube-config info").inspect_agent_log(),
        ),
        NodeTrouble::MemoryPressure => (
            "has little free memory",
            "and evicts pods",
            Remedy::new()
                .inspect("See which pods use the most memory", "kubectl top pods -A --sort-by=memory")
                .advise("Stop or move an application of this node. If a pod leaks memory, set its `resources.limits.memory` above its usual need"),
        ),
        NodeTrouble::DiskPressure => (
            "has little free disk space",
            "and evicts pods",
            Remedy::new().inspect("See the size of each volume", "kube-config volume ls").physical(
                format!("Delete your own files on {name} that you no longer need. Leave the agent's files alone"),
                PhysicalTask::FreeDiskSpace,
            ),
        ),
        NodeTrouble::PidPressure => (
            "runs too many processes",
            "and evicts pods",
            Remedy::new().inspect("Look for the program that starts them", "ps -eLf"),
        ),
    };
    let ready = node_condition(node, "Ready").filter(|condition| condition.status == "False");
    let message = ready.and_then(|condition| condition.message.as_deref()).unwrap_or_default();
    let is_down = matches!(trouble, NodeTrouble::Silent | NodeTrouble::NotReady);
    let diagnosis =
        Diagnosis::new(format!("The node {name} {symptom}, {consequence}."), remedy.on_node(&name))
            .with_headline(format!("{name} {symptom}"))
            .with_severity(if is_down { ProblemSeverity::Down } else { ProblemSeverity::AtRisk });
    Some(diagnosis.with_detail(message))
}

/// For a silent node whose agent answers other nodes, so that it has power and a network.
pub fn diagnose_answering_node(name: &str) -> Diagnosis {
    let remedy = Remedy::new().inspect("See the faults of the node", "kube-config info").inspect_agent_log();
    let explanation = format!(
        "The node {name} no longer reports its state, although its agent runs. Its pods count as stopped."
    );
    Diagnosis::new(explanation, remedy.on_node(name))
        .with_headline(format!("{name} no longer reports its state"))
}

/// Adds to the diagnosis of a silent node what happens to its pods and volumes.
pub fn diagnose_lost_node(name: &str, node: Diagnosis, claims: &[StrandedClaim]) -> Diagnosis {
    let fact = match claims {
        [] => "Controllers replace them on other nodes after a delay, except the pods of StatefulSets.",
        _ => "Pods with a local volume on this node do not start on other nodes.",
    };
    let node = node.with_fact(fact).with_later_steps(plan_recovery(claims));
    // The replacement is offered when no more data waits for its recovery.
    if claims.iter().any(|claim| claim.copy != CopyState::Missing || claim.backup_age_seconds.is_some()) {
        return node;
    }
    let join = RemedyCommand::new("kube-config enable-worker").input(OwnerInput::NodeAddress);
    let mut steps = Remedy::new()
        .physical(
            format!("If {name} no longer boots, keep its card, and write a new card with its name"),
            PhysicalTask::ReplaceCard,
        )
        .then_run(JOIN_STEP, join)
        .on_node(name);
    if claims.is_empty() {
        steps = steps.run(
            "Only if the node is off and will not return, remove it",
            ObjectKey::node(name).kubectl_command("delete"),
        );
    }
    node.with_later_steps(steps)
}

pub fn diagnose_removed_node(name: &str, claims: &[StrandedClaim]) -> Diagnosis {
    let (consequence, step) = match claims {
        [] => {
            ("its pods do not run", "Wait until they are replaced, or correct `nodeName` in their workloads")
        }
        _ => (
            "pods with a local volume on this node cannot start",
            "If the node still works, restart it or join it again",
        ),
    };
    let remedy = Remedy::new().advise(step).followed_by(plan_recovery(claims));
    Diagnosis::new(format!("The node {name} is not in the cluster, so {consequence}."), remedy)
        .with_headline(format!("{name} is not in the cluster"))
}

fn move_command(claim: &ObjectKey, target: &str) -> RemedyCommand {
    RemedyCommand::new("kube-config volume move").arg(claim).arg(target)
}

/// `claims` have their volumes on the node, and `target` can take them.
pub fn diagnose_cordoned_node(name: &str, claims: &[ObjectKey], target: Option<&str>) -> Diagnosis {
    let mut remedy = Remedy::new().run(
        "When your work on the node is done, allow pods again",
        RemedyCommand::new("kubectl uncordon").arg(name),
    );
    if let Some(target) = target {
        for claim in claims.iter().take(MAX_NAMED_CLAIMS) {
            remedy = remedy
                .run(format!("Or move {claim} and its pods to another node"), move_command(claim, target));
        }
    }
    Diagnosis::new(
        format!("The node {name} is drained or cordoned, and pods wait that cannot run on another node."),
        remedy,
    )
    .with_headline(format!("{name} is cordoned"))
    .with_severity(ProblemSeverity::AtRisk)
}

/// Adds to the diagnosis of a full disk which volume is the largest. `target` has room for that volume.
pub fn diagnose_full_volume(disk: Diagnosis, volume: &LargestVolume, target: Option<&str>) -> Diagnosis {
    let claim = &volume.claim;
    let steps = match target {
        Some(target) if volume.is_copy => Remedy::new().run(
            "Keep the copy on a node with more space",
            claim.kubectl_command("annotate --overwrite").arg(format!("bramble.io/copy-node={target}")),
        ),
        Some(target) => {
            Remedy::new().run("Move the volume to a node with more space", move_command(claim, target))
        }
        None => Remedy::new(),
    };
    let data = if volume.is_copy { "copy" } else { "volume" };
    let (used, size) = (format_size(volume.used_bytes), format_size(volume.disk_bytes));
    disk.with_fact(format!("The {data} of the claim {claim} uses {used} of the disk's {size}."))
        .with_later_steps(steps)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn each_condition_of_a_node_has_an_explanation() {
        let explain = |conditions: &[(&str, &str)]| {
            let conditions: Vec<_> = conditions
                .iter()
                .map(|(kind, status)| json!({ "type": kind, "status": status, "message": "no network" }))
                .collect();
            let node = json!({ "metadata": { "name": "pi" }, "status": { "conditions": conditions } });
            diagnose_node(&serde_json::from_value(node).unwrap(), false)
        };
        for (conditions, expected) in [
            (&[("Ready", "Unknown")][..], "no longer reports"),
            (&[][..], "no longer reports"),
            (&[("Ready", "False")][..], "cannot start pods"),
            (&[("Ready", "True"), ("MemoryPressure", "True")][..], "little free memory"),
            (&[("Ready", "True"), ("DiskPressure", "True")][..], "little free disk space"),
            (&[("Ready", "True"), ("PIDPressure", "True")][..], "too many processes"),
        ] {
            let diagnosis = explain(conditions).unwrap();
            assert!(diagnosis.explanation.contains(expected), "{conditions:?}: {diagnosis:?}");
            assert!(!diagnosis.next_step.is_empty());
        }
        assert_eq!(explain(&[("Ready", "True"), ("MemoryPressure", "False")]), None);
        assert_eq!(explain(&[("Ready", "False")]).unwrap().detail, "no network");
    }
}
