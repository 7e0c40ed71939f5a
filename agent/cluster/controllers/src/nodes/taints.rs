//! Taints that the node lifecycle controller sets.

use api_client::node::{failed_self_test, node_condition};
use api_client::taints::{
    DISK_PRESSURE_TAINT, MEMORY_PRESSURE_TAINT, NETWORK_UNAVAILABLE_TAINT, NO_EXECUTE, NO_SCHEDULE,
    NOT_READY_TAINT, PID_PRESSURE_TAINT, UNREACHABLE_TAINT, UNSCHEDULABLE_TAINT,
};
use k8s_openapi::api::core::v1::{Node, Taint};

/// The conditions that keep new pods off a node while they are true, with their taints.
const CONDITION_TAINTS: [(&str, &str); 4] = [
    ("MemoryPressure", MEMORY_PRESSURE_TAINT),
    ("DiskPressure", DISK_PRESSURE_TAINT),
    ("PIDPressure", PID_PRESSURE_TAINT),
    ("NetworkUnavailable", NETWORK_UNAVAILABLE_TAINT),
];

/// Returns the node's taints after replacing those that the node lifecycle controller manages. The new ones are
/// those with `key`, `unschedulable` for a cordoned node, and those of the node's conditions. Returns `None` if
/// nothing changes.
pub(crate) fn update_managed_taints(
    node: &Node,
    key: Option<&str>,
    now: &k8s_openapi::apimachinery::pkg::apis::meta::v1::Time,
) -> Option<Vec<Taint>> {
    let old_taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    let is_cordoned = node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true);
    let condition_taints = CONDITION_TAINTS.into_iter().filter(|(condition, _)| {
        node_condition(node, condition).is_some_and(|condition| condition.status == "True")
    });
    let managed_taints = key.into_iter().flat_map(|key| [(key, NO_SCHEDULE), (key, NO_EXECUTE)]);
    let managed_taints: Vec<_> = managed_taints
        // An older leader removes this taint after a rollback, which it would not do with a taint of a new name.
        .chain(failed_self_test(node).map(|_| (NOT_READY_TAINT, NO_SCHEDULE)))
        .chain(is_cordoned.then_some((UNSCHEDULABLE_TAINT, NO_SCHEDULE)))
        .chain(condition_taints.map(|(_, key)| (key, NO_SCHEDULE)))
        .collect();
    let is_managed = |key: &str| {
        [NOT_READY_TAINT, UNREACHABLE_TAINT, UNSCHEDULABLE_TAINT].contains(&key)
            || CONDITION_TAINTS.iter().any(|(_, managed_key)| *managed_key == key)
    };
    let is_kept =
        |t: &&Taint| !is_managed(&t.key) || managed_taints.contains(&(t.key.as_str(), t.effect.as_str()));
    let mut new_taints: Vec<Taint> = old_taints.iter().filter(is_kept).cloned().collect();
    for (key, effect) in &managed_taints {
        if !new_taints.iter().any(|t| t.key == *key && t.effect == *effect) {
            new_taints.push(Taint {
                key: (*key).to_owned(),
                effect: (*effect).to_owned(),
                time_added: (*effect == NO_EXECUTE).then(|| now.clone()),
                value: None,
            });
        }
    }
    (new_taints != old_taints).then_some(new_taints)
}
