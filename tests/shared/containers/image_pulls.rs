//! Errors of image pulls, and images that are selected by their digest.

use tests::TestCluster;
use tests::pods::{apply_manifest, pod_manifest};

fn start_pod_with_image(cluster: &TestCluster, name: &str, image: &str) {
    let manifest = pod_manifest(name, "exec sleep 1000000", "");
    apply_manifest(cluster, &manifest.replace("image: busybox", &format!("image: {image}")));
}

#[test]
fn image_pull_errors_are_reported() {
    let cluster = &TestCluster::shared("pulls", "");
    let cases: [(&str, &str, &[&str]); 3] = [
        // The message names the architecture of the node and that of the image.
        ("arm", "bramble/arm-only", &["linux/amd64", "linux/arm"]),
        // Nothing listens at this port of the node.
        ("nowhere", "127.0.0.1:9/x", &["127.0.0.1:9"]),
        ("missing", "bramble/no-such-image", &["not found"]),
    ];
    for (name, image, _) in cases {
        start_pod_with_image(cluster, name, image);
    }
    for (name, _, texts) in cases {
        let error = cluster.wait_for_event_message(name, "Failed", |text| text.starts_with("Failed to pull"));
        assert!(texts.iter().all(|text| error.contains(text)), "{error}");
        // `ErrImagePull` is the reason for only 3 s after each attempt. Then it is a part of the message.
        let message = cluster.wait_for_waiting_reason(name, "ImagePullBackOff");
        assert!(message.contains("ErrImagePull"), "{message}");
    }
}

#[test]
fn image_can_be_selected_by_its_digest() {
    let cluster = &TestCluster::shared("digests", "");
    start_pod_with_image(cluster, "byname", "busybox");
    let image = cluster.wait_for_container("byname", "is ready", |status| status.ready).image_id;
    let digest = image.rsplit('@').next().expect("a digest");
    assert!(digest.starts_with("sha256:"), "{image}");
    start_pod_with_image(cluster, "bydigest", &format!("busybox@{digest}"));
    cluster.wait_for_ready_pod("bydigest");
}
