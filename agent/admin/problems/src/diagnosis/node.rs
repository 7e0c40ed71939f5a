//! Explains why a node does not run pods, and what that means for its volumes.

use api_client::node::node_condition;
use k8s_openapi::api::core::v1::Node;
use resources::values::time::format_duration_without_years;
use sys::format_size;

use super::Diagnosis;
use crate::text::sanitize_optional_name;

/// The name of the fault that an agent reports for a full disk. Disk pressure has the same cause, and so the same id.
pub const DISK_FULL_CHECK: &str = "disk-full";
/// A diagnosis names this many claims with a copy, and as many without one, so that its text is not truncated.
const MAX_NAMED_CLAIMS: usize = 4;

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

/// A claim whose volume is on a node that is lost.
pub struct StrandedClaim {
    /// `NAMESPACE/NAME`.
    pub name: String,
    pub copy: CopyState,
    pub backup_age_seconds: Option<i64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyState {
    Complete {
        age_seconds: u64,
    },
    /// The node that keeps the copy has sent no report.
    Unknown,
    Missing,
}

/// The claim whose data takes the most space on a disk.
pub struct LargestVolume {
    pub namespace: String,
    pub name: String,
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
    let (symptom, next_step) = match find_node_trouble(node)? {
        NodeTrouble::Silent if is_upgrading => (
            "has not returned from its upgrade yet, so its pods do not run",
            "A restart takes a few minutes. After 15 minutes, switch the node off and on, which starts its previous system.",
        ),
        NodeTrouble::Silent => (
            "no longer reports its state, so its pods do not run",
            "Check its power supply and its network, then `journalctl -u bramble` on the node.",
        ),
        NodeTrouble::NotReady => (
            "runs, but cannot start pods",
            "Read `kube-config info` and `journalctl -u bramble` on the node.",
        ),
        NodeTrouble::MemoryPressure => (
            "has little free memory, and evicts pods",
            "Stop pods, or set `resources.limits.memory` for those that need most: `kubectl top pods -A`.",
        ),
        NodeTrouble::DiskPressure => (
            "has little free disk space, and evicts pods",
            "Delete volumes and files that are not needed. `kube-config volume ls` shows the size of each volume.",
        ),
        NodeTrouble::PidPressure => (
            "runs too many processes, and evicts pods",
            "Look for the pod that starts them: `ps -eLf` on the node.",
        ),
    };
    let name = sanitize_optional_name(node.metadata.name.as_deref());
    let ready = node_condition(node, "Ready").filter(|condition| condition.status == "False");
    let message = ready.and_then(|condition| condition.message.as_deref()).unwrap_or_default();
    Some(Diagnosis::new(format!("The node {name} {symptom}."), next_step).with_detail(message))
}

/// Adds to the diagnosis of a silent node what happens to its pods and volumes.
pub fn diagnose_lost_node(node: Diagnosis, claims: &[StrandedClaim]) -> Diagnosis {
    let Diagnosis { explanation, next_step, .. } = node;
    if claims.is_empty() {
        let consequence = "Controllers replace them on other nodes after a delay, if they can run there.";
        return Diagnosis::new(format!("{explanation} {consequence}"), next_step);
    }
    Diagnosis::new(
        format!("{explanation} Pods with a local volume on this node do not start on other nodes."),
        format!("{next_step} {}", describe_recovery(claims)),
    )
}

pub fn diagnose_removed_node(name: &str, claims: &[StrandedClaim]) -> Diagnosis {
    if claims.is_empty() {
        let explanation = format!("The node {name} is not in the cluster, so its pods do not run.");
        return Diagnosis::new(
            explanation,
            "Wait until they are replaced, or correct `nodeName` in the pods.",
        );
    }
    Diagnosis::new(
        format!(
            "The node {name} is not in the cluster, so pods with a local volume on this node cannot start."
        ),
        format!(
            "Join the node again, or delete the claims that you no longer need. {}",
            describe_recovery(claims)
        ),
    )
}

fn describe_recovery(claims: &[StrandedClaim]) -> String {
    let (mut commands, mut names_without_copy) = (Vec::new(), Vec::new());
    for StrandedClaim { name, copy, backup_age_seconds } in claims {
        let command = format!("`kube-config volume recover {name}`");
        match *copy {
            CopyState::Complete { age_seconds } => {
                let age = format_duration_without_years(i64::try_from(age_seconds).unwrap_or(i64::MAX));
                commands.push(format!("{command} (the copy is {age} old)"));
            }
            CopyState::Unknown if backup_age_seconds.is_some() => commands.push(format!(
                "{command}, or `kube-config volume restore {name}` if the node of the copy is lost too"
            )),
            CopyState::Unknown => commands.push(format!("{command} (the node of the copy has not answered)")),
            CopyState::Missing => match backup_age_seconds.map(format_duration_without_years) {
                Some(age) => {
                    commands.push(format!("`kube-config volume restore {name}` (the backup is {age} old)"))
                }
                None => names_without_copy.push(name.clone()),
            },
        }
    }
    let join_first = |items: &[String]| items[..items.len().min(MAX_NAMED_CLAIMS)].join(", ");
    let mut sentences = Vec::new();
    if !commands.is_empty() {
        sentences.push(format!(
            "If the node does not return, continue on another node: {}.",
            join_first(&commands)
        ));
    }
    if !names_without_copy.is_empty() {
        let names = join_first(&names_without_copy);
        sentences
            .push(format!("There is no copy of {names}, so only the node or a backup file has that data."));
    }
    if commands.len().max(names_without_copy.len()) > MAX_NAMED_CLAIMS {
        sentences.push("`kube-config volume ls` lists the other claims.".to_owned());
    }
    sentences.join(" ")
}

pub fn diagnose_cordoned_node(name: &str) -> Diagnosis {
    Diagnosis::new(
        format!("The node {name} is drained or cordoned, and pods wait that cannot run on another node."),
        format!(
            "When your work on the node is done: `kubectl uncordon {name}`. Pods with a local volume can also move with it: `kube-config volume move NAMESPACE/CLAIM NODE`."
        ),
    )
}

/// Adds to the diagnosis of a full disk which volume has filled it.
pub fn diagnose_full_volume(disk: &Diagnosis, volume: &LargestVolume) -> Diagnosis {
    let LargestVolume { namespace, name, .. } = volume;
    let (data, remedy) = if volume.is_copy {
        let command =
            format!("kubectl annotate pvc -n {namespace} {name} --overwrite bramble.io/copy-node=NODE");
        ("copy", format!("Keep the copy on a node with more space: `{command}`."))
    } else {
        let command = format!("kube-config volume move {namespace}/{name} NODE");
        ("volume", format!("Delete files in the volume, or move it to a node with more space: `{command}`."))
    };
    let (used, size) = (format_size(volume.used_bytes), format_size(volume.disk_bytes));
    Diagnosis::new(
        format!(
            "{} The {data} of the claim {namespace}/{name} uses {used} of the disk's {size}.",
            disk.explanation
        ),
        format!("{remedy} `kube-config volume ls` shows the size of each volume."),
    )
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
