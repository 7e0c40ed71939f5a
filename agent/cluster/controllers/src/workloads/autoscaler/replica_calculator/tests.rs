use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscalerBehavior;
use serde_json::{Value, json};

use super::*;

/// The time at which all pods are measured.
const NOW: &str = "2026-01-01T12:00:00Z";

/// What a test says about a pod: its usage in thousandths, unless it is not measured, and its state.
type TestPod = (Option<i64>, &'static str);

/// Returns a pod that requests one CPU.
fn pod(index: usize, state: &str) -> Pod {
    let ready =
        |status: &str, since: &str| json!([{"type": "Ready", "status": status, "lastTransitionTime": since}]);
    let (phase, start_time, conditions) = match state {
        "ready" => ("Running", "2026-01-01T10:00:00Z", ready("True", "2026-01-01T10:00:05Z")),
        "was ready" => ("Running", "2026-01-01T10:00:00Z", ready("False", "2026-01-01T11:00:00Z")),
        "never ready" => ("Running", "2026-01-01T10:00:00Z", ready("False", "2026-01-01T10:00:05Z")),
        // Within the first five minutes.
        "starting" => ("Running", "2026-01-01T11:59:00Z", ready("False", "2026-01-01T11:59:00Z")),
        "just ready" => ("Running", "2026-01-01T11:59:00Z", ready("True", "2026-01-01T11:59:50Z")),
        "started" => ("Running", "2026-01-01T11:59:00Z", ready("True", "2026-01-01T11:59:10Z")),
        "pending" => ("Pending", "2026-01-01T11:59:00Z", json!([])),
        "failed" | "deleted" => ("Failed", "2026-01-01T10:00:00Z", json!([])),
        _ => panic!("unknown state {state}"),
    };
    let deletion_timestamp = (state == "deleted").then_some(NOW);
    serde_json::from_value(json!({
        "metadata": {"name": format!("p{index}"), "deletionTimestamp": deletion_timestamp},
        "spec": {"containers": [{"name": "main", "resources": {"requests": {"cpu": "1", "memory": "1Gi"}}}]},
        "status": {"phase": phase, "startTime": start_time, "conditions": conditions},
    }))
    .unwrap()
}

fn tolerance(behavior: Value) -> Tolerance {
    let behavior: HorizontalPodAutoscalerBehavior = serde_json::from_value(behavior).unwrap();
    Tolerance::from_behavior(Some(&behavior))
}

/// Returns the proposed replicas and the usage for these pods, all of which count as current replicas.
fn calculate(pods: &[TestPod], target: PodTarget<'_>, tolerance: Tolerance) -> Result<(i32, i64), String> {
    let metric = |value| PodMetric { value, time: NOW.parse().unwrap(), window: Duration::from_secs(15) };
    let metrics =
        pods.iter().enumerate().filter_map(|(i, (value, _))| Some((format!("p{i}"), metric((*value)?))));
    let metrics: PodMetrics = metrics.collect();
    let pods: Vec<Pod> = pods.iter().enumerate().map(|(i, (_, state))| pod(i, state)).collect();
    let replicas = i32::try_from(pods.len()).unwrap();
    let calculator = ReplicaCalculator { pods: &pods, replicas, status_replicas: replicas, tolerance };
    let proposal =
        calculator.calculate_for_pods(&metrics, true, target).map_err(|error| error.to_string())?;
    Ok((proposal.replicas, proposal.utilization.map_or(proposal.usage, i64::from)))
}

fn cpu_percent(percent: i32) -> PodTarget<'static> {
    PodTarget::Utilization { percent, resource: "cpu", container: None }
}

#[test]
fn replicas_follow_cpu_utilization() {
    let default_tolerance = Tolerance::from_behavior(None);
    for (pods, percent, expected) in [
        // 50 % of the requests is 5/3 of the target.
        (&[(Some(300), "ready"), (Some(500), "ready"), (Some(700), "ready")][..], 30, (5, 50)),
        (&[(Some(100), "ready"), (Some(200), "ready"), (Some(300), "ready")], 50, (2, 20)),
        // Up to a tenth above or below the target changes nothing.
        (&[(Some(550), "ready"), (Some(540), "ready")], 50, (2, 54)),
        (&[(Some(460), "ready"), (Some(460), "ready")], 50, (2, 46)),
        (&[(Some(560), "ready"), (Some(560), "ready")], 50, (3, 56)),
        // Pods that have just started may not use more than others, so they count as idle when replicas are added.
        (&[(Some(900), "ready"), (Some(900), "ready"), (Some(5000), "starting")], 30, (6, 90)),
        (&[(Some(900), "ready"), (Some(900), "ready"), (Some(5000), "just ready")], 30, (6, 90)),
        (&[(Some(900), "ready"), (Some(900), "ready"), (None, "pending")], 30, (6, 90)),
        (&[(Some(600), "ready"), (Some(600), "ready"), (Some(5000), "never ready")], 30, (4, 60)),
        // A pod that was ready before, or for a whole measurement, counts.
        (&[(Some(300), "ready"), (Some(900), "was ready")], 30, (4, 60)),
        (&[(Some(300), "ready"), (Some(900), "started")], 30, (4, 60)),
        // Otherwise pods that have not started do not matter.
        (&[(Some(100), "ready"), (Some(100), "ready"), (None, "pending")], 50, (1, 10)),
        // Running pods without metrics count as idle when replicas are added, and as busy when they are removed.
        (&[(Some(900), "ready"), (Some(900), "ready"), (None, "ready")], 30, (6, 90)),
        (&[(Some(100), "ready"), (Some(100), "ready"), (None, "ready")], 50, (3, 10)),
        (&[(Some(10), "ready"), (Some(10), "ready"), (Some(10), "ready"), (None, "ready")], 50, (2, 1)),
        // If the assumption reverses the direction, nothing changes.
        (&[(Some(400), "ready"), (None, "ready"), (None, "ready")], 30, (3, 40)),
        (&[(Some(900), "ready"), (Some(100), "failed"), (Some(100), "deleted")], 90, (3, 90)),
        (&[(Some(1800), "ready"), (Some(1), "failed"), (Some(1), "deleted")], 90, (2, 180)),
    ] {
        let result = calculate(pods, cpu_percent(percent), default_tolerance);
        assert_eq!(result, Ok(expected), "{pods:?}, target {percent} %");
    }
}

#[test]
fn replicas_follow_average_value() {
    let default_tolerance = Tolerance::from_behavior(None);
    for (pods, target, expected) in [
        (&[(Some(300), "ready"), (Some(500), "ready")][..], 100, (8, 400)),
        (&[(Some(100), "ready"), (Some(100), "ready")], 200, (1, 100)),
        // A pod without metrics is assumed to be at the target.
        (&[(Some(100), "ready"), (Some(100), "ready"), (None, "ready")], 200, (2, 100)),
        (&[(Some(300), "ready"), (Some(300), "ready"), (None, "ready")], 100, (6, 300)),
    ] {
        let result = calculate(pods, PodTarget::AverageValue(target), default_tolerance);
        assert_eq!(result, Ok(expected), "{pods:?}, target {target}");
    }
}

#[test]
fn tolerance_can_be_set_for_each_direction() {
    let strict = tolerance(json!({"scaleUp": {"tolerance": "0.01"}, "scaleDown": {"tolerance": "300m"}}));
    for (usage, replicas) in [(504, 2), (520, 3), (360, 2), (240, 1)] {
        let pods = [(Some(usage), "ready"), (Some(usage), "ready")];
        let result = calculate(&pods, PodTarget::AverageValue(500), strict);
        assert_eq!(result, Ok((replicas, usage)), "{usage}");
    }
    let pods = [(Some(340), "ready"); 4];
    assert_eq!(calculate(&pods, PodTarget::AverageValue(500), strict), Ok((3, 340)));
    assert_eq!(calculate(&pods[..], PodTarget::AverageValue(480), strict), Ok((4, 340)));
}

#[test]
fn missing_data_is_explained() {
    let default_tolerance = Tolerance::from_behavior(None);
    let error = |pods: &[TestPod], target| calculate(pods, target, default_tolerance).unwrap_err();
    assert_eq!(error(&[], cpu_percent(50)), "no pods returned by selector while calculating replica count");
    assert_eq!(
        error(&[(Some(1), "starting")], cpu_percent(50)),
        "did not receive metrics for targeted pods (pods might be unready)"
    );
    let target = |resource, container| PodTarget::Utilization { percent: 50, resource, container };
    assert_eq!(
        error(&[(Some(1), "ready")], target("gpu", None)),
        "missing request for gpu in container main of Pod p0"
    );
    assert_eq!(
        error(&[(Some(1), "ready")], target("cpu", Some("proxy"))),
        "container proxy not found in Pod p0"
    );
}

#[test]
fn requests_of_containers_sidecars_and_pods_are_known() {
    let request = |spec: Value, container: Option<&str>| {
        let pod: Pod = serde_json::from_value(json!({"metadata": {"name": "p"}, "spec": spec})).unwrap();
        pod_request(&pod, "cpu", container).map_err(|error| error.to_string())
    };
    let container = |name: &str, cpu: &str| json!({"name": name, "resources": {"requests": {"cpu": cpu}}});
    let mut sidecar = container("proxy", "50m");
    sidecar["restartPolicy"] = json!("Always");
    let spec = json!({"containers": [container("a", "100m"), container("b", "200m")],
        "initContainers": [sidecar, container("init", "5")]});
    assert_eq!(request(spec.clone(), None), Ok(350));
    assert_eq!(request(spec.clone(), Some("b")), Ok(200));
    assert_eq!(request(spec.clone(), Some("proxy")), Ok(50));
    let mut spec_with_pod_request = spec;
    spec_with_pod_request["resources"] = json!({"requests": {"cpu": "2"}});
    assert_eq!(request(spec_with_pod_request.clone(), None), Ok(2000));
    assert_eq!(request(spec_with_pod_request, Some("a")), Ok(100));
}

#[test]
fn replicas_follow_shared_values() {
    let pods: Vec<Pod> = ["ready", "ready", "was ready"].iter().enumerate().map(|(i, s)| pod(i, s)).collect();
    let calculator = ReplicaCalculator {
        pods: &pods,
        replicas: 3,
        status_replicas: 3,
        tolerance: Tolerance::from_behavior(None),
    };
    let replicas_for_value = |value| calculator.calculate_for_value(value, 100_000).unwrap().replicas;
    assert_eq!([105_000, 200_000, 20_000].map(replicas_for_value), [3, 4, 1], "two pods are ready");
    let replicas_for_average = |total| calculator.calculate_for_average(total, 10_000).replicas;
    assert_eq!([32_000, 41_000, 9_000].map(replicas_for_average), [3, 5, 1]);
    assert_eq!(calculator.calculate_for_average(41_000, 10_000).usage, 13_667);
}
