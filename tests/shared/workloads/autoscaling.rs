//! HorizontalPodAutoscalers with real load.

use k8s_openapi::api::autoscaling::v2::{HorizontalPodAutoscaler, HorizontalPodAutoscalerStatus};
use kube_core::ResourceExt;
use tests::TestCluster;
use tests::pods::apply_manifest;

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
        resources: {requests: {cpu: 20m}, limits: {cpu: 200m}}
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

#[track_caller]
fn wait_for_autoscaler(
    cluster: &TestCluster,
    name: &str,
    condition: &str,
    is_met: impl Fn(&HorizontalPodAutoscalerStatus) -> bool,
) -> HorizontalPodAutoscalerStatus {
    let autoscalers = cluster.api::<HorizontalPodAutoscaler>();
    let autoscaler = autoscalers.wait_for(name, condition, |a| a.status.as_ref().is_some_and(&is_met));
    autoscaler.status.expect("the wait ended with a status")
}

#[track_caller]
fn wait_for_rescale_event(cluster: &TestCluster, name: &str, message_end: &str) {
    cluster.wait_for_event_message(name, "SuccessfulRescale", |message| message.ends_with(message_end));
}

#[test]
fn load_adds_replicas_and_its_end_removes_them() {
    let cluster = &TestCluster::shared("autoscaling", "");
    apply_manifest(cluster, CPU_MANIFESTS);
    let pod = cluster.wait_for_ready_pods("app=worker", 1)[0].name_any();
    let load = "(while [ ! -e /stop ]; do :; done) >/dev/null 2>&1 &";
    cluster.run(1, &format!("kubectl exec {pod} -- sh -c '{load}'"));
    // CPU usage counts when a pod has been ready for a whole measurement.
    cluster.wait_for_ready_pods("app=worker", 3);
    wait_for_rescale_event(
        cluster,
        "worker",
        "cpu resource utilization (percentage of request) above target",
    );
    wait_for_autoscaler(cluster, "worker", "reports its metric", |status| {
        status.desired_replicas == 3 && status.current_metrics.iter().flatten().any(|m| m.resource.is_some())
    });
    let table = cluster.run(1, "kubectl get hpa worker");
    assert!(table.contains("Deployment/worker") && table.contains("%/50%"), "{table}");

    cluster.run(1, &format!("kubectl exec {pod} -- touch /stop"));
    cluster.wait_for_ready_pods("app=worker", 1);
    wait_for_rescale_event(cluster, "worker", "reason: All metrics below target");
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

/// The period and the window are longer than the test.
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
    scaleUp: {policies: [{type: Pods, value: 1, periodSeconds: 1800}]}
    scaleDown: {stabilizationWindowSeconds: 3600}
";

#[test]
fn memory_usage_scales_replicas_within_policy_and_stabilization_window() {
    let cluster = &TestCluster::shared("autoscaling-memory", "");
    let wait_for_reason = |reason: &str| {
        wait_for_autoscaler(
            cluster,
            "cache",
            &format!("has two replicas and the reason {reason}"),
            |status| {
                let mut conditions = status.conditions.iter().flatten();
                status.current_replicas == Some(2) && conditions.any(|c| c.reason.as_deref() == Some(reason))
            },
        )
    };
    apply_manifest(cluster, CACHE_DEPLOYMENT);
    let pod = cluster.wait_for_ready_pods("app=cache", 1)[0].name_any();
    // This is the target usage of four pods.
    cluster.run(1, &format!("kubectl exec {pod} -- dd if=/dev/zero of=/cache/data bs=1048576 count=64"));
    apply_manifest(cluster, MEMORY_AUTOSCALER);
    let first_step = "New size: 2; reason: memory resource utilization (percentage of request) above target";
    wait_for_rescale_event(cluster, "cache", first_step);
    assert_eq!(wait_for_reason("ScaleUpLimit").desired_replicas, 2);

    cluster.run(1, &format!("kubectl exec {pod} -- rm /cache/data"));
    assert_eq!(wait_for_reason("ScaleDownStabilized").desired_replicas, 2);
    let patch = r#"{"spec": {"behavior": {"scaleDown": {"stabilizationWindowSeconds": 0}}}}"#;
    cluster.run(1, &format!("kubectl patch hpa cache --type=merge -p '{patch}'"));
    cluster.wait_for_ready_pods("app=cache", 1);
}
