//! Explains why a node is not ready.

use api_client::node::node_condition;
use k8s_openapi::api::core::v1::Node;

use super::Diagnosis;

/// Returns `None` if the node works.
pub(crate) fn diagnose_node(node: &Node) -> Option<Diagnosis> {
    let status = |kind| node_condition(node, kind).map_or("", |condition| condition.status.as_str());
    let message = |kind| {
        node_condition(node, kind).and_then(|condition| condition.message.as_deref()).unwrap_or_default()
    };
    match status("Ready") {
        "True" => {}
        "False" => {
            let next_step = "Read `kube-config info` and `journalctl -u bramble` on the node.";
            return Some(
                Diagnosis::new("The node runs, but cannot start pods.", next_step)
                    .with_detail(message("Ready")),
            );
        }
        _ => {
            return Some(Diagnosis::new(
                "The node no longer reports its state. Its pods start on other nodes.",
                "Check its power supply and its network, then `journalctl -u bramble` on the node.",
            ));
        }
    }
    let pressures = [
        (
            "MemoryPressure",
            "The node has little free memory, and evicts pods.",
            "Stop pods, or set `resources.limits.memory` for those that need most: `kubectl top pods -A`.",
        ),
        (
            "DiskPressure",
            "The node has little free disk space, and evicts pods.",
            "Delete volumes and files that are not needed: `du -xh / | sort -h | tail` on the node.",
        ),
        (
            "PIDPressure",
            "The node runs too many processes, and evicts pods.",
            "Look for the pod that starts them: `ps -eLf` on the node.",
        ),
    ];
    let (_, explanation, next_step) = pressures.into_iter().find(|(kind, ..)| status(kind) == "True")?;
    Some(Diagnosis::new(explanation, next_step))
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
            diagnose_node(&serde_json::from_value(node).unwrap())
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
