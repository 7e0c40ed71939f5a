//! Test pods that run a single command, and the status of their containers.

use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use serde_json::json;

use crate::TestCluster;

/// Manifest of a pod on node 1 whose container runs a shell script. `container_fields` is YAML for additional
/// fields of the container.
pub fn pod_manifest(name: &str, script: &str, container_fields: &str) -> String {
    let script = serde_json::to_string(script).expect("a string");
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec:\n  restartPolicy: Never\n  \
         nodeSelector: {{kubernetes.io/hostname: node1}}\n  terminationGracePeriodSeconds: 2\n  containers:\n  \
         - name: main\n    image: busybox\n    command: [sh, -c, {script}]\n    {container_fields}\n"
    )
}

pub fn apply_manifest(cluster: &TestCluster, manifest: &str) {
    cluster.write_file("pod.yaml", manifest);
    cluster.run(1, "kubectl apply -f pod.yaml");
}

/// Creates a pod that bypasses the scheduler and does nothing.
pub fn create_sleeping_pod(cluster: &TestCluster, name: &str, node: usize) {
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
        "nodeName": format!("node{node}"), "terminationGracePeriodSeconds": 0,
        "containers": [{"name": "main", "image": "busybox", "command": ["sleep", "1000000"]}]}});
    apply_manifest(cluster, &pod.to_string());
}

/// Returns the pod when it is ready.
#[track_caller]
pub fn start_sleeping_pod(cluster: &TestCluster, name: &str, node: usize) -> Pod {
    create_sleeping_pod(cluster, name, node);
    cluster.wait_for_ready_pod(name)
}

pub fn first_container_status(pod: &Pod) -> Option<&ContainerStatus> {
    pod.status.as_ref()?.container_statuses.as_ref()?.first()
}

/// Checks that a pod still runs the container that it had in `old_pod`.
#[track_caller]
pub fn assert_container_kept_running(cluster: &TestCluster, api_node: usize, old_pod: &Pod) {
    let name = old_pod.metadata.name.as_deref().expect("a name");
    cluster.wait_for_exec(api_node, name);
    let identity = |pod: &Pod| {
        let status = first_container_status(pod).expect("the pod has the status of a container");
        let ContainerStatus { container_id, state, restart_count, .. } = status.clone();
        (pod.metadata.uid.clone(), container_id, state, restart_count)
    };
    assert_eq!(identity(&cluster.api::<Pod>().through_node(api_node).get(name)), identity(old_pod));
}

/// Waits until the pod's container has terminated. Returns the reason and the exit code, as in `Error 42`.
#[track_caller]
pub fn wait_for_container_exit(cluster: &TestCluster, name: &str) -> String {
    let termination = |status: &ContainerStatus| status.state.as_ref()?.terminated.clone();
    let status = cluster.wait_for_container(name, "has terminated", |status| termination(status).is_some());
    let termination = termination(&status).expect("the wait ended with a termination");
    format!("{} {}", termination.reason.unwrap_or_default(), termination.exit_code)
}

/// Manifest of a DaemonSet that runs a script of `tests/plugins`. Its pods use the node's Python, and have the
/// directories that a plugin needs. `nas` is the node's directory that they see at `/nas`.
pub fn plugin_manifest(script: &str, nas: &str) -> String {
    let scripts =
        crate::repository_root().join("tests/plugins").canonicalize().expect("the directory exists");
    let scripts = scripts.display();
    format!(
        "apiVersion: apps/v1
kind: DaemonSet
metadata: {{name: plugin}}
spec:
  selector: {{matchLabels: {{app: plugin}}}}
  template:
    metadata: {{labels: {{app: plugin}}}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: busybox
        command: [/usr/bin/python3, -B, /scripts/{script}]
        env: [{{name: NODE, valueFrom: {{fieldRef: {{fieldPath: spec.nodeName}}}}}}]
        securityContext: {{privileged: true}}
        volumeMounts:
        - {{name: usr, mountPath: /usr, readOnly: true}}
        - {{name: scripts, mountPath: /scripts}}
        - {{name: dev, mountPath: /dev}}
        - {{name: nas, mountPath: /nas}}
        - {{name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional}}
      volumes:
      - {{name: usr, hostPath: {{path: /usr}}}}
      - {{name: scripts, hostPath: {{path: {scripts}}}}}
      - {{name: dev, hostPath: {{path: /dev}}}}
      - {{name: nas, hostPath: {{path: {nas}}}}}
      - {{name: kubelet, hostPath: {{path: /var/lib/kubelet, type: Directory}}}}
"
    )
}
