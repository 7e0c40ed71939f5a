//! Pods that a test starts before it disturbs their node.

use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use serde_json::json;
use tests::TestCluster;
use tests::pods::apply_manifest;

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

#[track_caller]
pub fn first_container(pod: &Pod) -> &ContainerStatus {
    let statuses = pod.status.as_ref().and_then(|status| status.container_statuses.as_ref());
    statuses.and_then(|statuses| statuses.first()).expect("the pod has the status of a container")
}

/// Waits until the kubelet has a running container of a pod. After a restart or a restore, the pod's status in the API
/// is older than the kubelet, so it cannot show that.
#[track_caller]
pub fn wait_for_exec(cluster: &TestCluster, api_node: usize, pod: &str) {
    cluster.wait_for_success(api_node, &format!("kubectl exec {pod} -- true"));
}

/// Checks that a pod still runs the container that it had in `old_pod`.
#[track_caller]
pub fn assert_container_kept_running(cluster: &TestCluster, api_node: usize, old_pod: &Pod) {
    let name = old_pod.metadata.name.as_deref().expect("a name");
    wait_for_exec(cluster, api_node, name);
    let identity = |pod: &Pod| {
        let ContainerStatus { container_id, state, restart_count, .. } = first_container(pod).clone();
        (pod.metadata.uid.clone(), container_id, state, restart_count)
    };
    assert_eq!(identity(&cluster.api::<Pod>().through_node(api_node).get(name)), identity(old_pod));
}
