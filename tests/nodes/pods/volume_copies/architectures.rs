//! A new volume in a cluster with two architectures.

use api_client::pod::assigned_node;
use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt;
use serde_json::json;
use tests::TestCluster;
use tests::image_archive::{create_image_archive, create_layer, read_busybox};
use tests::pods::apply_manifest;

use super::{application_manifest, pod_spec, wait_for_pod_on};

const IMAGE: &str = "bramble/arm-only";

/// Node 2 stands for an ARM board: it has that label, and a loaded image with the name of an image for ARM.
#[test]
#[ignore = "slow: hack/test --release"]
fn new_volume_moves_to_a_node_with_the_architecture_of_the_image() {
    let cluster = &TestCluster::start("architectures", "--nodes 2");
    cluster.wait_for_ready_nodes(1, 2);
    let archive =
        create_image_archive(IMAGE, &create_layer(&[("busybox", 0o755, &read_busybox())]), &json!({}));
    std::fs::write(cluster.working_dir_on_host(2).join("image.tar"), archive).expect("a writable directory");
    cluster.run(2, "kube-config load image.tar");
    let mut spec = pod_spec(&json!(["/busybox", "sleep", "9999"]), 0);
    spec["containers"][0]["image"] = json!(IMAGE);
    spec["containers"][0]["imagePullPolicy"] = json!("IfNotPresent");
    spec["initContainers"] =
        pod_spec(&json!(["sh", "-c", "echo start >>/data/starts"]), 0)["containers"].take();
    spec["initContainers"][0]["name"] = json!("init");
    cluster.run(1, "kubectl cordon node2");
    apply_manifest(cluster, &application_manifest(&json!({}), &spec).to_string());
    let pods = cluster.api::<Pod>().with_labels("app=app");
    let first_pod = pods.wait_for_any("one has a node", |pod| assigned_node(pod).is_some()).name_any();
    cluster.run(1, "kubectl uncordon node2");
    cluster.wait_until("a pod is on node2", |_| {
        // The agent restores this label periodically.
        cluster.run(1, "kubectl label node node2 kubernetes.io/arch=arm --overwrite");
        pods.list().iter().any(|pod| assigned_node(pod) == Some("node2")).then_some(())
    });
    cluster.wait_for_event(&first_pod, "ImagePlatformMismatch");
    let pod = wait_for_pod_on(cluster, "node2");
    cluster.wait_for_stdout(
        1,
        &format!("kubectl exec {pod} -c main -- /busybox cat /data/starts"),
        "start\nstart\n",
    );
}
