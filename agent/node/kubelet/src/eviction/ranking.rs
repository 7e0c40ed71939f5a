//! Decides the order in which pods are evicted.

use std::cmp::Reverse;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;

use crate::pod::priority::{is_critical_pod, pod_priority};

/// How much a pod uses of the resource that runs out.
#[derive(Clone, Debug)]
pub(crate) struct PodUsage {
    pub(crate) pod: Arc<Pod>,
    pub(crate) used: u64,
    /// Zero for resources that pods cannot request.
    pub(crate) requested: u64,
}

/// Returns the pod to evict, in upstream's order: pods that use more than they requested, then the lowest
/// priority, then the largest usage over the request. Critical pods are never evicted, and neither are pods
/// that use nothing.
pub(crate) fn choose_pod_to_evict(pods: impl IntoIterator<Item = PodUsage>) -> Option<PodUsage> {
    let candidates = pods.into_iter().filter(is_evictable);
    candidates.min_by_key(|usage| {
        let usage_over_request = i128::from(usage.used) - i128::from(usage.requested);
        (usage_over_request <= 0, pod_priority(&usage.pod).unwrap_or(0), Reverse(usage_over_request))
    })
}

/// Returns how much evictions can free at most.
pub(crate) fn evictable_usage(pods: &[PodUsage]) -> u64 {
    pods.iter().filter(|usage| is_evictable(usage)).map(|usage| usage.used).sum()
}

fn is_evictable(usage: &PodUsage) -> bool {
    usage.used > 0 && !is_critical_pod(&usage.pod)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod_usage(name: &str, priority: i32, used: u64, requested: u64) -> PodUsage {
        let pod = json!({"metadata": {"name": name}, "spec": {"containers": [], "priority": priority}});
        PodUsage { pod: Arc::new(serde_json::from_value(pod).unwrap()), used, requested }
    }

    #[test]
    fn pods_are_evicted_in_the_order_of_upstream() {
        let mut pods = vec![
            pod_usage("critical", 2_000_000_000, 900, 0),
            pod_usage("idle", 0, 0, 0),
            pod_usage("within-request", 0, 500, 600),
            pod_usage("close-to-request", 0, 100, 100),
            pod_usage("important-over-request", 10, 400, 10),
            pod_usage("over-request", 0, 300, 200),
            pod_usage("best-effort", 0, 150, 0),
            pod_usage("unimportant-over-request", -5, 20, 10),
        ];
        let mut order = Vec::new();
        while let Some(victim) = choose_pod_to_evict(pods.clone()) {
            let name = victim.pod.metadata.name.clone().unwrap();
            pods.retain(|usage| usage.pod.metadata.name.as_ref() != Some(&name));
            order.push(name);
        }
        let expected_order = [
            "unimportant-over-request",
            "best-effort",
            "over-request",
            "important-over-request",
            "close-to-request",
            "within-request",
        ];
        assert_eq!(order, expected_order);
    }
}
