//! Checks the tolerations of pods against the taints of nodes.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, Taint, Toleration};

pub const NOT_READY_TAINT: &str = "node.kubernetes.io/not-ready";
pub const UNREACHABLE_TAINT: &str = "node.kubernetes.io/unreachable";
pub const UNSCHEDULABLE_TAINT: &str = "node.kubernetes.io/unschedulable";
pub const MEMORY_PRESSURE_TAINT: &str = "node.kubernetes.io/memory-pressure";
pub const DISK_PRESSURE_TAINT: &str = "node.kubernetes.io/disk-pressure";
pub const PID_PRESSURE_TAINT: &str = "node.kubernetes.io/pid-pressure";
pub const NETWORK_UNAVAILABLE_TAINT: &str = "node.kubernetes.io/network-unavailable";
pub const NO_EXECUTE: &str = "NoExecute";
pub const NO_SCHEDULE: &str = "NoSchedule";
/// The value of the tolerations that the API server adds to pods. No taint has this value, so they delay no failover.
pub const DEFAULT_TOLERATION_VALUE: &str = "until-replaceable";
/// How long a pod stays on a lost node if no other node can take the pod.
pub const DEFAULT_TOLERATION_SECONDS: u32 = 300;

/// How long a pod tolerates a taint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TolerationPeriod {
    NotTolerated,
    For(Duration),
    Forever,
}

/// Returns how long a pod's tolerations let it stay on a node with this taint. The first matching toleration decides.
pub fn toleration_for(pod: &Pod, taint: &Taint) -> TolerationPeriod {
    let Some(toleration) = pod_tolerations(pod).iter().find(|t| tolerates_taint(t, taint)) else {
        return TolerationPeriod::NotTolerated;
    };
    toleration.toleration_seconds.map_or(TolerationPeriod::Forever, |s| {
        TolerationPeriod::For(Duration::from_secs(u64::try_from(s).unwrap_or(0)))
    })
}

pub fn pod_tolerations(pod: &Pod) -> &[Toleration] {
    pod.spec.as_ref().and_then(|spec| spec.tolerations.as_deref()).unwrap_or_default()
}

/// Whether any of these tolerations matches a taint.
pub fn is_taint_tolerated(taint: &Taint, tolerations: &[Toleration]) -> bool {
    tolerations.iter().any(|toleration| tolerates_taint(toleration, taint))
}

fn tolerates_taint(toleration: &Toleration, taint: &Taint) -> bool {
    let key = non_empty(toleration.key.as_ref());
    // A user or a webhook that changes the time of a default toleration expects the new time to apply.
    let is_edited_default = toleration.value.as_deref() == Some(DEFAULT_TOLERATION_VALUE)
        && matches!(key, Some(NOT_READY_TAINT | UNREACHABLE_TAINT))
        && toleration.toleration_seconds != Some(DEFAULT_TOLERATION_SECONDS.into());
    let matches_any_value = toleration.operator.as_deref() == Some("Exists") || is_edited_default;
    non_empty(toleration.effect.as_ref()).is_none_or(|effect| effect == taint.effect)
        && key.is_none_or(|key| key == taint.key)
        && (matches_any_value
            || (key.is_some() && non_empty(toleration.value.as_ref()) == non_empty(taint.value.as_ref())))
}

fn non_empty(text: Option<&String>) -> Option<&str> {
    text.map(String::as_str).filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn tolerations_match_key_value_and_effect() {
        let taint: Taint =
            serde_json::from_value(json!({"key": "k", "value": "v", "effect": "NoExecute"})).unwrap();
        for (toleration, expected) in [
            (json!({"operator": "Exists"}), true),
            (json!({"key": "k", "operator": "Exists"}), true),
            (json!({"key": "k", "value": "v"}), true),
            (json!({"key": "k", "operator": "Equal", "value": "v", "effect": "NoExecute"}), true),
            (json!({"key": "k", "value": "v", "effect": "NoSchedule"}), false),
            (json!({"key": "k", "value": "w"}), false),
            (json!({"key": "k"}), false),
            (json!({"key": "l", "operator": "Exists"}), false),
            (json!({"value": "v"}), false),
        ] {
            let parsed_toleration: Toleration = serde_json::from_value(toleration.clone()).unwrap();
            assert_eq!(is_taint_tolerated(&taint, &[parsed_toleration]), expected, "{toleration}");
        }
    }

    #[test]
    fn first_matching_toleration_applies() {
        let taint = Taint { key: "k".to_owned(), effect: NO_EXECUTE.to_owned(), ..Taint::default() };
        for (tolerations, expected) in [
            (json!([]), TolerationPeriod::NotTolerated),
            (json!([{"operator": "Exists"}]), TolerationPeriod::Forever),
            (
                json!([{"key": "l", "operator": "Exists"}, {"key": "k", "operator": "Exists", "tolerationSeconds": 9},
                    {"key": "k", "operator": "Exists", "tolerationSeconds": 5}]),
                TolerationPeriod::For(Duration::from_secs(9)),
            ),
        ] {
            let pod = json!({"spec": {"containers": [], "tolerations": tolerations}});
            assert_eq!(
                toleration_for(&serde_json::from_value(pod).unwrap(), &taint),
                expected,
                "{tolerations}"
            );
        }
    }
}
