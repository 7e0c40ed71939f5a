//! Chooses the pods to terminate so that a critical pod can run: as few as possible, and Guaranteed pods
//! last.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use scheduler::{AdmissionFailure, pod_requests};

use crate::container::resource_limits::qos_class;

/// The missing amounts by resource name.
type MissingResources = BTreeMap<String, i64>;

/// Returns the pods to terminate, or `None` if all `pods` together do not have the missing resources.
pub fn choose_pods_to_preempt(pods: Vec<Arc<Pod>>, failures: &[AdmissionFailure]) -> Option<Vec<Arc<Pod>>> {
    let missing_resources: MissingResources = failures
        .iter()
        .filter_map(|failure| match failure {
            AdmissionFailure::InsufficientResource { resource, requested, used, capacity } => {
                Some((resource.clone(), requested.saturating_sub(capacity.saturating_sub(*used))))
            }
            AdmissionFailure::Predicate { .. } => None,
        })
        .collect();
    let [mut best_effort, mut burstable, mut guaranteed] = [const { Vec::new() }; 3];
    for pod in pods {
        match qos_class(pod.spec.as_ref()) {
            "Guaranteed" => guaranteed.push(pod),
            "Burstable" => burstable.push(pod),
            _ => best_effort.push(pod),
        }
    }
    // Choose Guaranteed pods only for what remains missing if all other pods are preempted. Then choose
    // Burstable pods in the same way, and BestEffort pods last.
    let still_missing =
        missing_after_preempting(&missing_after_preempting(&missing_resources, &best_effort), &burstable);
    let mut victims = choose_closest_pods(guaranteed, still_missing)?;
    let still_missing =
        missing_after_preempting(&missing_after_preempting(&missing_resources, &best_effort), &victims);
    victims.extend(choose_closest_pods(burstable, still_missing)?);
    let still_missing = missing_after_preempting(&missing_resources, &victims);
    victims.extend(choose_closest_pods(best_effort, still_missing)?);
    Some(victims)
}

fn missing_after_preempting(missing_resources: &MissingResources, pods: &[Arc<Pod>]) -> MissingResources {
    let mut still_missing = missing_resources.clone();
    for pod in pods {
        let requests = pod_requests(pod);
        still_missing
            .iter_mut()
            .for_each(|(name, amount)| *amount -= requests.get(name).copied().unwrap_or(0));
    }
    still_missing.retain(|_, amount| *amount > 0);
    still_missing
}

/// Repeatedly takes the pod that comes closest to the missing resources, until none are missing. Of equally
/// close pods, it takes the smaller one.
fn choose_closest_pods(
    mut pods: Vec<Arc<Pod>>,
    mut missing_resources: MissingResources,
) -> Option<Vec<Arc<Pod>>> {
    let mut victims = Vec::new();
    while !missing_resources.is_empty() {
        let size = |pod: &Pod| {
            let requests = pod_requests(pod);
            ["memory", "cpu"].map(|name| requests.get(name).copied().unwrap_or(0))
        };
        let closest = (0..pods.len()).min_by(|a, b| {
            let (a, b) = (&pods[*a], &pods[*b]);
            distance_to_missing(&missing_resources, a)
                .total_cmp(&distance_to_missing(&missing_resources, b))
                .then_with(|| size(a).cmp(&size(b)))
        })?;
        let pod = pods.swap_remove(closest);
        missing_resources = missing_after_preempting(&missing_resources, std::slice::from_ref(&pod));
        victims.push(pod);
    }
    Some(victims)
}

/// Measures how much would still be missing if `pod` was terminated. All resources have the same weight.
fn distance_to_missing(missing_resources: &MissingResources, pod: &Pod) -> f64 {
    let requests = pod_requests(pod);
    let squared_fractions = missing_resources.iter().map(|(name, amount)| {
        let still_missing = amount.saturating_sub(requests.get(name).copied().unwrap_or(0)).max(0);
        (still_missing as f64 / *amount as f64).powi(2)
    });
    squared_fractions.sum()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod_with_cpu_request(name: &str, cpu: &str, is_guaranteed: bool) -> Arc<Pod> {
        let amounts = json!({"cpu": cpu, "memory": "1Mi"});
        let resources = if is_guaranteed {
            json!({"requests": amounts, "limits": amounts})
        } else {
            json!({"requests": amounts})
        };
        let pod = json!({"metadata": {"name": name}, "spec": {"containers": [{"name": "c", "resources": resources}]}});
        Arc::new(serde_json::from_value(pod).unwrap())
    }

    fn names_of_preempted_pods(pods: Vec<Arc<Pod>>, cpu: i64) -> Option<Vec<String>> {
        let failure = AdmissionFailure::InsufficientResource {
            resource: "cpu".into(),
            requested: cpu,
            used: 4000,
            capacity: 4000,
        };
        let victims = choose_pods_to_preempt(pods, &[failure])?;
        Some(victims.iter().filter_map(|pod| pod.metadata.name.clone()).collect())
    }

    #[test]
    fn few_pods_are_preempted_and_guaranteed_ones_last() {
        let pods = || {
            vec![
                pod_with_cpu_request("small", "500m", false),
                pod_with_cpu_request("fits", "1", false),
                pod_with_cpu_request("large", "2", false),
                pod_with_cpu_request("safe", "1", true),
            ]
        };
        let names = |list: &[&str]| Some(list.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>());
        assert_eq!(names_of_preempted_pods(pods(), 1000), names(&["fits"]));
        assert_eq!(names_of_preempted_pods(pods(), 2400), names(&["large", "small"]));
        assert_eq!(names_of_preempted_pods(pods(), 4000), names(&["safe", "large", "fits"]));
        assert_eq!(names_of_preempted_pods(pods(), 5000), None);
    }
}
