//! HorizontalPodAutoscalers with real load.

use std::time::Instant;

use serde_json::json;
use tests::TestCluster;

const CPU_MANIFESTS: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: worker}
spec:
  replicas: 1
  selector: {matchLabels: {app: worker}}
  template:
    metadata: {labels: {app: worker}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: busybox
        command: [sleep, "1000000"]
        resources: {requests: {cpu: 50m}}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: worker}
spec:
  minReplicas: 1
  maxReplicas: 3
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: worker}
  metrics:
  - type: Resource
    resource: {name: cpu, target: {type: Utilization, averageUtilization: 50}}
  behavior:
    scaleDown: {stabilizationWindowSeconds: 0}
"#;

#[test]
fn load_adds_replicas_and_its_end_removes_them() {
    let cluster = TestCluster::shared("autoscaling", "");
    cluster.write_file("worker.yaml", CPU_MANIFESTS);
    cluster.run(1, "kubectl apply -f worker.yaml");
    cluster.wait_for_deployment("worker", 1);
    let pod = cluster.running_pod_names("app=worker").remove(0);
    let load = "(while [ ! -e /stop ]; do :; done) >/dev/null 2>&1 &";
    cluster.run(1, &format!("kubectl exec {pod} -- sh -c '{load}'"));
    // CPU usage counts when a pod has been ready for a whole measurement.
    cluster.wait_until("three replicas", |cluster| {
        (cluster.running_pod_names("app=worker").len() == 3).then_some(())
    });
    let events = "kubectl get events --field-selector reason=SuccessfulRescale";
    let reason = "reason: cpu resource utilization (percentage of request) above target";
    cluster.wait_for_output(1, events, reason, 10);
    let table = cluster.run(1, "kubectl get hpa worker");
    assert!(table.contains("Deployment/worker") && table.contains("%/50%"), "{table}");

    cluster.run(1, &format!("kubectl exec {pod} -- touch /stop"));
    cluster.wait_until("one replica", |cluster| {
        (cluster.running_pod_names("app=worker").len() == 1).then_some(())
    });
    cluster.wait_for_output(1, events, "reason: All metrics below target", 10);
}

/// Files in `/cache` count as memory of the container that writes them.
const CACHE_DEPLOYMENT: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: cache}
spec:
  replicas: 1
  selector: {matchLabels: {app: cache}}
  template:
    metadata: {labels: {app: cache}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: busybox
        command: [sleep, "1000000"]
        resources: {requests: {memory: 32Mi}}
        volumeMounts: [{name: cache, mountPath: /cache}]
      volumes: [{name: cache, emptyDir: {medium: Memory}}]
"#;

const MEMORY_AUTOSCALER: &str = r"
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: cache}
spec:
  minReplicas: 1
  maxReplicas: 3
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: cache}
  metrics:
  - type: Resource
    resource: {name: memory, target: {type: Utilization, averageUtilization: 50}}
  behavior:
    scaleUp: {policies: [{type: Pods, value: 1, periodSeconds: PERIOD}]}
    scaleDown: {stabilizationWindowSeconds: WINDOW}
";

const SCALE_UP_PERIOD_SECONDS: u64 = 4;
const SCALE_DOWN_WINDOW_SECONDS: u64 = 8;

/// Waits until the autoscaler has set an expected number of replicas for `cache`.
///
/// The controller syncs every 15 seconds, which would hide shorter periods and windows, but also after each change of the
/// spec. So each attempt changes a limit that is too high to have an effect.
fn wait_for_rescale(cluster: &TestCluster, condition: &str, is_expected: impl Fn(u64) -> bool) {
    let mut pod_limit = 100;
    cluster.wait_until(condition, |cluster| {
        pod_limit += 1;
        let policy = json!({"type": "Pods", "value": pod_limit, "periodSeconds": 1});
        let patch = json!({"spec": {"behavior": {"scaleDown": {"policies": [policy]}}}});
        cluster.run(1, &format!("kubectl patch hpa cache --type=merge -p '{patch}'"));
        let replicas = cluster.kubectl_get("deployment cache")["spec"]["replicas"].as_u64()?;
        is_expected(replicas).then_some(())
    });
}

#[test]
fn memory_usage_scales_replicas_within_policy_and_stabilization_window() {
    let cluster = &TestCluster::shared("autoscaling-memory", "");
    cluster.write_file("cache.yaml", CACHE_DEPLOYMENT);
    cluster.run(1, "kubectl apply -f cache.yaml");
    cluster.wait_for_deployment("cache", 1);
    let pod = cluster.running_pod_names("app=cache").remove(0);
    // This is the target usage of four pods.
    cluster.run(1, &format!("kubectl exec {pod} -- dd if=/dev/zero of=/cache/data bs=1048576 count=64"));
    let autoscaler = MEMORY_AUTOSCALER
        .replace("PERIOD", &SCALE_UP_PERIOD_SECONDS.to_string())
        .replace("WINDOW", &SCALE_DOWN_WINDOW_SECONDS.to_string());
    cluster.write_file("autoscaler.yaml", &autoscaler);

    let start = Instant::now();
    cluster.run(1, "kubectl apply -f autoscaler.yaml");
    wait_for_rescale(cluster, "three replicas", |replicas| replicas == 3);
    let seconds = start.elapsed().as_secs();
    assert!(seconds >= SCALE_UP_PERIOD_SECONDS, "two pods were added within {seconds} s");

    cluster.run(1, &format!("kubectl exec {pod} -- rm /cache/data"));
    wait_for_rescale(cluster, "fewer than three replicas", |replicas| replicas < 3);
    // The recommendation that added the third pod was made after the period, and counts for the whole window.
    let seconds = start.elapsed().as_secs();
    assert!(
        seconds >= SCALE_UP_PERIOD_SECONDS + SCALE_DOWN_WINDOW_SECONDS,
        "a pod was removed after {seconds} s"
    );

    let events = "kubectl get events --field-selector reason=SuccessfulRescale";
    let first_step = "New size: 2; reason: memory resource utilization (percentage of request) above target";
    cluster.wait_for_output(1, events, first_step, 30);
}
