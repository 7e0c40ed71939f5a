//! Test pods that run a single shell script.

use k8s_openapi::api::core::v1::ContainerStatus;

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
