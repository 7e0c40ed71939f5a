//! `kube-config enable-addon`, with the store of the monitoring add-on. Grafana's image is only on the internet.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube_core::ResourceExt;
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

/// Returns the PromQL expressions of all charts that Grafana would show.
fn read_dashboard_queries(cluster: &TestCluster) -> Vec<String> {
    let config_map = cluster.api::<ConfigMap>().in_namespace("monitoring").get("grafana-dashboards");
    let mut queries = Vec::new();
    for file in config_map.data.expect("dashboards").values() {
        let dashboard: Value = serde_json::from_str(file).expect("JSON");
        for panel in dashboard["panels"].as_array().expect("panels") {
            for target in panel["targets"].as_array().expect("targets") {
                queries.push(target["expr"].as_str().expect("an expression").to_owned());
            }
        }
    }
    queries
}

/// Waits until the Service of VictoriaMetrics works, and returns its address.
fn wait_for_store(cluster: &TestCluster) -> String {
    let slices = cluster.api::<EndpointSlice>().in_namespace("monitoring");
    slices.with_labels("kubernetes.io/service-name=victoria-metrics").wait_for_any("one is ready", |slice| {
        let mut endpoints = slice.endpoints.iter().flatten();
        endpoints.any(|endpoint| endpoint.conditions.as_ref().and_then(|c| c.ready) == Some(true))
    });
    cluster.wait_until_caught_up();
    let service = cluster.api::<Service>().in_namespace("monitoring").get("victoria-metrics");
    service.spec.and_then(|spec| spec.cluster_ip).expect("the service has a cluster IP")
}

/// Sends each query of the dashboards to VictoriaMetrics, which has to accept it and find data.
fn check_dashboard_queries(cluster: &TestCluster, address: &str) {
    let has_data = |query: &str| {
        // Without `nocache`, VictoriaMetrics hides the samples of the last 30 s.
        let line = format!(
            "curl -sS http://{address}:8428/api/v1/query -d nocache=1 --data-urlencode 'query={query}'"
        );
        let response: Value = serde_json::from_str(&cluster.run(1, &line)).expect("JSON");
        assert_eq!(response["status"], "success", "{query}: {response}");
        !response["data"]["result"].as_array().expect("a result").is_empty()
    };
    let queries = read_dashboard_queries(cluster);
    assert!(!queries.is_empty(), "the dashboards have no queries");
    // The test machine may have no temperature sensor.
    let needs_sensor = |query: &str| query.contains("node_thermal_zone_temp");
    let mut queries_without_data: Vec<&String> = queries.iter().collect();
    queries_without_data.retain(|query| !has_data(query) && !needs_sensor(query));
    // The status page shows the history of each pod with these series. A second series would double its sums.
    let container_queries = ["container_cpu_usage_seconds_total", "container_memory_working_set_bytes"].map(|name| {
        let labels = r#"namespace="monitoring",pod=~"victoria-metrics-.+",container="victoria-metrics",node="node1""#;
        format!("count(last_over_time({name}{{{labels}}}[5m])) == 1")
    });
    for query in queries_without_data.into_iter().chain(&container_queries) {
        // A rate needs two scrapes, which are a minute apart. The last value has the same labels, and needs one.
        let query = query.replace("rate(", "last_over_time(");
        cluster.wait_until(&format!("data for {query}"), |_| has_data(&query).then_some(()));
    }
}

/// Clients without the key can neither change the data nor use the administrative endpoints.
fn check_store_is_read_only(cluster: &TestCluster, address: &str) {
    let request = |path: &str, options: &str| {
        cluster.run(1, &format!("curl -gsS -w ' %{{http_code}}' 'http://{address}:8428/{path}' {options}"))
    };
    let delete_series = "api/v1/admin/tsdb/delete_series?match[]=up";
    for path in [
        delete_series,
        "tags/delSeries?path=up",
        "snapshot/create",
        "snapshot/delete_all",
        "internal/force_merge",
        "internal/force_flush",
        "internal/resetRollupResultCache",
        "internal/log_new_series",
        "api/v1/admin/status/metric_names_stats/reset",
        "-/reload",
        "config",
        "flags",
        "debug/pprof/cmdline",
    ] {
        // The second key is what the store would get if the variable were not expanded.
        for options in ["-X POST", "-d 'authKey=$(deleteAuthKey)'"] {
            let response = request(path, options);
            assert!(response.contains("authKey") && !response.ends_with(" 200"), "{path}: {response}");
        }
    }
    for path in
        ["api/v1/write", "api/v1/import", "api/v1/import/prometheus", "write", "datadog/api/v1/series"]
    {
        let response = request(path, "-d 'pushed 1'");
        assert!(response.ends_with(" 503"), "{path}: {response}");
    }
    let key = "kubectl get secret -n monitoring victoria-metrics-admin -o jsonpath={.data.token} | base64 -d";
    assert_eq!(request(delete_series, &format!("-d authKey=$({key})")), " 204");
}

/// A rate needs two scrapes, so the values are known within two minutes.
fn check_two_weeks_on_status_page(cluster: &TestCluster) {
    let pods = cluster.api::<Pod>().in_namespace("monitoring").with_labels("app=victoria-metrics").list();
    let pod = pods[0].name_any();
    for (path, chart_count) in [(format!("pods/monitoring/{pod}"), 2), ("nodes/node1".to_owned(), 4)] {
        cluster.wait_until(&format!("two weeks on the page {path}"), |cluster| {
            let page =
                cluster.try_run(1, &format!("curl -s 'http://127.0.0.1:8080/{path}?period=weeks'")).stdout;
            (page.matches("<svg ").count() == chart_count && !page.contains("at most unknown")).then_some(())
        });
    }
}

#[test]
#[ignore = "slow: hack/test --release"]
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

    // The response 404 also provides data for the chart of API errors.
    cluster.expect_failure(1, "kubectl get namespace monitoring");
    let output = cluster.run(1, "kube-config enable-addon monitoring");
    assert!(output.contains("Started addon: monitoring") && output.contains(":3000"), "{output}");
    let address = wait_for_store(&cluster);
    check_dashboard_queries(&cluster, &address);
    check_store_is_read_only(&cluster, &address);
    check_two_weeks_on_status_page(&cluster);
    let addons: Value = serde_json::from_str(&cluster.run(1, "kube-config addons --json")).expect("JSON");
    let monitoring =
        addons.as_array().and_then(|addons| addons.iter().find(|addon| addon["name"] == "monitoring"));
    let store = monitoring
        .and_then(|addon| addon["workloads"].as_array()?.iter().find(|w| w["name"] == "victoria-metrics"));
    assert_eq!(store.expect("the store")["readyPods"], 1, "{addons}");

    load_sleep_image(&cluster);
    cluster.run(1, "kube-config enable-addon sleep dns");
    cluster.api::<StatefulSet>().wait_for("sleep", "has a ready pod", |set| {
        set.status.as_ref().and_then(|status| status.ready_replicas) == Some(1)
    });
    cluster.wait_until_caught_up();
    let page = "kubectl exec sleep-0 -- wget -q -O - http://victoria-metrics.monitoring:8428/health";
    assert_eq!(cluster.run(1, page), "OK");
    assert!(cluster.run(1, "kube-config addons").contains("sleep        running"));

    let error = cluster.expect_failure(1, "kube-config enable-addon heapster");
    assert!(error.contains("this addon doesn't exist: heapster"), "{error}");
    cluster.run(1, "kube-config disable-addon --yes monitoring sleep");
    cluster.api::<Namespace>().wait_for_deletion("monitoring");
    assert_eq!(cluster.run(1, "kube-config addons | grep -c disabled").trim(), "5");
}
