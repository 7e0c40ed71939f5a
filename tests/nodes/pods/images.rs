//! Images without a registry: earlier pulls, loaded archives and `kube-config image`.

use agent_socket::{ImageQuery, NodeImage};
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use tests::TestCluster;
use tests::pods::{apply_manifest, first_container_status};

const IMAGE: &str = "hypriot/rpi-nano-httpd";

#[test]
fn loaded_images_run_without_a_registry() {
    let cluster = &TestCluster::start("images", "--nodes 1");
    for archive in ["hypriot_rpi-nano-httpd.docker.tar", "bramble_web.oci.tar"] {
        let source = tests::repository_root().join("out/images").join(archive);
        std::fs::copy(source, cluster.working_dir_on_host(1).join(archive)).expect("hack/images made it");
    }
    // `kube-config load` accepts compressed docker-save archives and OCI layouts.
    let output = cluster.run(1, "gzip -c *.docker.tar > i.tar.gz && kube-config load /root/i.tar.gz");
    assert!(output.contains("Loaded image") && output.contains(IMAGE), "{output}");
    let output = cluster.run(1, "cat bramble_web.oci.tar | kube-config load -");
    assert!(output.contains("bramble/web"), "{output}");
    let error = cluster.expect_failure(1, "head -c 100000 bramble_web.oci.tar | kube-config load -");
    assert!(error.contains("standard input"), "{error}");
    check_prune(cluster);
    let output =
        cluster.run_on_host(&format!("kill $(cat {}/registry.pid)", cluster.host_directory().display()));
    assert_eq!(output.code, 0, "{output:?}");
    cluster.wait_for_stdout("lan", "ss -Hltn 'sport = :5000'", "");
    cluster.run(
        1,
        &format!("kubectl run loaded --image={IMAGE} --image-pull-policy=IfNotPresent --restart=Never"),
    );
    cluster.wait_for_ready_pod("loaded");
    check_image_commands(cluster);
    // Images that were not loaded cannot be pulled now.
    cluster.run(1, "kubectl run away --image=bramble/curl --restart=Never");
    let message = cluster
        .wait_for_event_message("away", "Failed", |message| message.starts_with("Failed to pull image"));
    assert!(message.contains("refused"), "{message}");
}

/// Of a pulled image and two loaded ones, only the pulled one is removed, and only if it is neither used nor pinned.
fn check_prune(cluster: &TestCluster) {
    let assert_pruned = |count: usize| {
        let output = cluster.run(1, "kube-config image prune --yes");
        assert!(output.contains(&format!("Unused images removed: {count}\n")), "{output}");
    };
    cluster.run(1, "kubectl run pulled --image=busybox --restart=Never -- sleep 600");
    cluster.wait_for_ready_pod("pulled");
    assert_pruned(0);
    cluster.run(1, "kube-config image pin busybox && kubectl delete pod pulled --now");
    wait_for_image_users(cluster, "busybox", &[]);
    assert_pruned(0);
    cluster.run(1, "kube-config image unpin busybox");
    assert_pruned(1);
    let table = cluster.run(1, "kube-config image ls");
    assert!(!table.contains("busybox") && table.contains("bramble/web"), "{table}");
}

/// Waits until the agent knows that exactly these pods use the image.
fn wait_for_image_users(cluster: &TestCluster, name: &str, pods: &[&str]) {
    cluster.wait_until_ok(&format!("{pods:?} use the image"), |cluster| {
        let images: Vec<NodeImage> = cluster.call_agent(1, &ImageQuery::List)?;
        let image = images.iter().find(|image| image.tags.iter().any(|tag| tag.contains(name)));
        image.is_some_and(|image| image.pods == pods).then_some(()).ok_or_else(|| format!("{images:#?}"))
    });
}

/// Pins and removes the image of the pod `loaded`.
fn check_image_commands(cluster: &TestCluster) {
    let error = cluster.expect_failure(1, &format!("kube-config image rm --yes {IMAGE}"));
    assert!(error.contains("default/loaded"), "{error}");
    cluster.run(1, &format!("kube-config image pin {IMAGE}"));
    let table = cluster.run(1, "kube-config image ls");
    assert!(table.starts_with("NAME") && table.contains(IMAGE), "{table}");
    cluster.run_node_actions(1, "--kill-agent");
    cluster.wait_for_healthy_agent(1);
    wait_for_image_users(cluster, IMAGE, &["default/loaded"]);
    let output = cluster.run(1, "kube-config image ls --json");
    let document: serde_json::Value = serde_json::from_str(&output).expect("one JSON document");
    let mut images = document["images"].as_array().expect("a list of images").iter();
    let image = images.find(|image| image["tags"].to_string().contains(IMAGE)).expect("the loaded image");
    assert_eq!(image["pinned"], true);
    assert_eq!(image["pods"], serde_json::json!(["default/loaded"]));
    cluster.run(1, &format!("kube-config image unpin {IMAGE}"));
    cluster.run(1, "kubectl delete pod loaded --now");
    wait_for_image_users(cluster, IMAGE, &[]);
    let output = cluster.run(1, &format!("kube-config image rm --yes {IMAGE}"));
    assert!(output.contains("Removed image"), "{output}");
    let table = cluster.run(1, "kube-config image ls");
    assert!(!table.contains(IMAGE), "{table}");
}

#[test]
#[ignore = "slow: hack/test --release"]
fn pods_continue_with_their_images_after_a_power_cut_without_a_registry() {
    let cluster = &TestCluster::start("offline", "--nodes 1");
    let create_pod = |name: &str, secrets: Value| {
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
            "imagePullSecrets": secrets, "terminationGracePeriodSeconds": 0,
            "initContainers": [{"name": "init", "image": "busybox", "command": ["true"]}],
            "containers": [{"name": "main", "image": "busybox", "command": ["sleep", "9999"]}]}});
        apply_manifest(cluster, &pod.to_string());
    };
    let login = "docker-registry login --docker-username=me --docker-password=secret";
    cluster.run(1, &format!("kubectl create namespace other && kubectl create secret {login} && kubectl -n other create secret {login}"));
    let secrets = json!([{"name": "login"}]);
    create_pod("first", secrets.clone());
    cluster.wait_for_ready_pod("first");
    cluster.run_node_actions(1, "--kill");
    // The kernel still accepts connections for a stopped server.
    let output = cluster
        .run_on_host(&format!("kill -STOP $(cat {}/registry.pid)", cluster.host_directory().display()));
    assert_eq!(output.code, 0, "{output:?}");
    cluster.run_node_actions(1, "--start");
    cluster.wait_for_container("first", "runs again", |status| status.ready && status.restart_count > 0);
    cluster.wait_for_event("first", "RegistryUnreachable");

    cluster.run_on_host(&format!("kill -KILL $(cat {}/registry.pid)", cluster.host_directory().display()));
    cluster.run(1, "kubectl delete pod first");
    create_pod("replacement", secrets.clone());
    cluster.wait_for_ready_pod("replacement");

    let overrides = json!({"spec": {"imagePullSecrets": secrets}});
    cluster.run(1, &format!("kubectl -n other run stranger --image=busybox --overrides='{overrides}'"));
    cluster
        .run(1, "kubectl run anonymous --image=busybox && kubectl set image pod/replacement main=busybox:2");
    for pod in ["anonymous", "replacement"] {
        cluster.wait_for_waiting_reason(pod, "ImagePullBackOff");
    }
    cluster.api::<Pod>().in_namespace("other").wait_for("stranger", "gets no image", |pod| {
        let reason = first_container_status(pod).and_then(|status| status.state.clone()?.waiting?.reason);
        reason.as_deref() == Some("ImagePullBackOff")
    });
}
