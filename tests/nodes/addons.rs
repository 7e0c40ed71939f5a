//! `kube-config enable-addon`, with the store of the monitoring add-on. Grafana's image is only on the internet.

use serde_json::Value;
use tests::TestCluster;
use tests::image_archive::{create_image_archive, create_layer, read_busybox};

/// Loads an image with busybox that has the name of the one of the add-on `sleep`.
fn load_sleep_image(cluster: &TestCluster) {
    let busybox = read_busybox();
    let files = ["bin/sh", "bin/sleep", "bin/wget"].map(|path| (path, 0o755, &busybox[..]));
    let config = serde_json::json!({"Env": ["PATH=/bin"]});
    let archive = create_image_archive("alpine:3.22", &create_layer(&files), &config);
    std::fs::write(cluster.host_directory().join("n1/disk/root/alpine.tar"), archive)
        .expect("the node's disk");
    cluster.run(1, "kube-config load /root/alpine.tar");
}

#[test]
fn addons_are_started_and_stopped() {
    let cluster = TestCluster::start("addons", "--nodes 1");
    let output = cluster.run_on_host("hack/images --addons $(dpkg --print-architecture)");
    assert_eq!(output.code, 0, "{output:?}");
    let images =
        std::fs::canonicalize(tests::repository_root().join("out/images/addons")).expect("the images");
    cluster.run(
        1,
        &format!(
            "kube-config load {}/victoria-metrics-$(dpkg --print-architecture).tar.gz",
            images.display()
        ),
    );

    let output = cluster.run(1, "kube-config enable-addon monitoring");
    assert!(output.contains("Started addon: monitoring") && output.contains(":3000"), "{output}");
    cluster.run(1, "kubectl rollout status deployment victoria-metrics -n monitoring --timeout 120s");
    let address =
        cluster.run(1, "kubectl get service victoria-metrics -n monitoring -o jsonpath={.spec.clusterIP}");
    // Each target is scraped once a minute.
    for metric in [
        "bramble_raft_term",
        "node_cpu_usage_seconds_total",
        "machine_memory_bytes",
        "apiserver_request_total",
    ] {
        let query = format!("curl -s 'http://{address}:8428/api/v1/query?query={metric}'");
        cluster.wait_for_output(1, &query, "\"value\":", 150);
    }
    let addons: Value = serde_json::from_str(&cluster.run(1, "kube-config addons --json")).expect("JSON");
    let monitoring =
        addons.as_array().and_then(|addons| addons.iter().find(|addon| addon["name"] == "monitoring"));
    let store = monitoring
        .and_then(|addon| addon["workloads"].as_array()?.iter().find(|w| w["name"] == "victoria-metrics"));
    assert_eq!(store.expect("the store")["readyPods"], 1, "{addons}");

    load_sleep_image(&cluster);
    cluster.run(1, "kube-config enable-addon sleep dns");
    cluster.run(1, "kubectl wait pod sleep-0 --for condition=ready --timeout 60s");
    let page = "kubectl exec sleep-0 -- wget -q -O - http://victoria-metrics.monitoring:8428/health";
    cluster.wait_for_output(1, page, "OK", 20);
    assert!(cluster.run(1, "kube-config addons").contains("sleep        running"));

    let error = cluster.expect_failure(1, "kube-config enable-addon heapster");
    assert!(error.contains("this addon doesn't exist: heapster"), "{error}");
    cluster.run(1, "kube-config disable-addon monitoring sleep");
    cluster.wait_until("the namespace is deleted", 60, |cluster| {
        cluster.try_run(1, "kubectl get namespace monitoring").stderr.contains("NotFound").then_some(())
    });
    assert_eq!(cluster.run(1, "kube-config addons | grep -c disabled").trim(), "4");
}
