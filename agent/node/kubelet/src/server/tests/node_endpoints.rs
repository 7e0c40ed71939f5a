//! Tests the endpoints that describe the node: metrics, statistics, logs and configuration.

use std::os::unix::fs::symlink;
use std::time::Duration;

use runtime::{CgroupStats, CpuThrottling, DiskIo, PressureStall, StallTime};

use super::*;

const OTHER_POD_PATH: &str = "/api/v1/namespaces/default/pods/q";

/// The clock runs in these tests, because requests use real sockets.
async fn wait_for_response(
    server: &TestKubeletServer,
    path: &str,
    is_expected: impl Fn(&str) -> bool,
) -> String {
    let deadline = tokio::time::Instant::now() + Duration::from_secs(60);
    loop {
        let (_, text) = get_path(server, path).await;
        if is_expected(&text) {
            return text;
        }
        assert!(tokio::time::Instant::now() < deadline, "{text}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

async fn get_json(server: &TestKubeletServer, path: &str) -> Value {
    serde_json::from_str(&get_path(server, path).await.1).unwrap()
}

/// Returns the values of the samples of a metric whose labels contain a text.
fn find_samples(text: &str, name: &str, labels: &str) -> Vec<f64> {
    let samples = text.lines().filter_map(|line| line.strip_prefix(name)?.rsplit_once(' '));
    let samples = samples.filter(|(all, _)| (all.is_empty() || all.starts_with('{')) && all.contains(labels));
    samples.map(|(_, value)| value.parse().unwrap()).collect()
}

/// Adds the pod `q`, which has an emptyDir volume and a probe that fails. All values of cgroups are known.
async fn start_server_with_stats() -> TestKubeletServer {
    let server = start_server().await;
    let stall_time = |total_micros| StallTime { total_micros, avg10: 1.5, avg60: 0.0, avg300: 0.0 };
    let pressure = Some(PressureStall { some: stall_time(2_000_000), full: stall_time(500_000) });
    server.runtime.lock_state().cgroup_stats = CgroupStats {
        cpu_nanos: Some(1_500_000_000),
        cpu_throttling: Some(CpuThrottling {
            quota_micros: 20_000,
            period_micros: 100_000,
            periods: 10,
            throttled_periods: 4,
            throttled_nanos: 250_000_000,
        }),
        memory_usage_bytes: Some(1000),
        working_set_bytes: Some(700),
        anonymous_memory_bytes: Some(500),
        page_cache_bytes: Some(400),
        swap_bytes: Some(50),
        memory_limit_bytes: Some(4096),
        page_faults: Some(20),
        major_page_faults: Some(2),
        oom_kills: Some(0),
        processes: Some(2),
        threads: Some(7),
        disk_io: vec![DiskIo {
            device: "/dev/mmcblk0".into(),
            reads: 1,
            read_bytes: 512,
            writes: 3,
            written_bytes: 8192,
        }],
        cpu_pressure: pressure,
        memory_pressure: pressure,
        io_pressure: pressure,
    };
    let probe = json!({"exec": {"command": ["false"]}, "periodSeconds": 3600});
    let pod = json!({
        "metadata": {"name": "q", "namespace": "default", "uid": "u2"},
        "spec": {
            "restartPolicy": "Never",
            "containers": [{"name": "probed", "image": "img", "readinessProbe": probe}],
            "volumes": [{"name": "cache", "emptyDir": {}}],
        },
    });
    server.api.put(OTHER_POD_PATH, pod);
    server.api.wait_until(OTHER_POD_PATH, "running", |pod| pod["status"]["phase"] == "Running").await;
    wait_for_response(&server, "/metrics/probes", |text| text.contains("prober_probe_total{")).await;
    server
}

#[tokio::test]
async fn documentation_lists_every_metric_of_the_kubelet() {
    let server = start_server_with_stats().await;
    for (path, section) in [
        ("/metrics", "Kubelet"),
        ("/metrics/probes", "Kubelet: probes"),
        ("/metrics/resource", "Kubelet: resources"),
        ("/metrics/cadvisor", "Kubelet: containers"),
    ] {
        let (status, text) = get_path(&server, path).await;
        assert_eq!(status, 200, "{path}");
        metrics_docs::assert_documented(section, &text);
    }
}

#[tokio::test]
async fn metrics_follow_a_pod_until_it_is_removed() {
    let server = start_server_with_stats().await;
    let (_, probes) = get_path(&server, "/metrics/probes").await;
    let failures = r#"pod="q",probe_type="Readiness",pod_uid="u2",result="failed""#;
    assert_eq!(find_samples(&probes, "prober_probe_total", failures), [1.0]);
    let (_, text) = get_path(&server, "/metrics/cadvisor").await;
    for (name, labels, value) in [
        ("container_cpu_cfs_throttled_seconds_total", r#"container="probed""#, 0.25),
        ("container_fs_writes_bytes_total", r#"container="probed""#, 8192.0),
        ("container_pressure_io_stalled_seconds_total", r#"container="probed""#, 0.5),
        ("container_oom_events_total", r#"pod="q""#, 0.0),
        ("container_memory_working_set_bytes", r#"container="",namespace="default",pod="q""#, 700.0),
        ("container_memory_rss", r#"container="",namespace="",pod="",id="/","#, 500.0),
    ] {
        assert_eq!(find_samples(&text, name, labels), [value], "{name}");
    }

    let id = server.runtime.running_container_id("probed").unwrap();
    server.runtime.exit_container(&id, 137);
    server.runtime.lock_state().containers.get_mut(&id).unwrap().exit.as_mut().unwrap().oom_killed = true;
    server.api.wait_until(OTHER_POD_PATH, "failed", |pod| pod["status"]["phase"] == "Failed").await;
    let (_, text) = get_path(&server, "/metrics/cadvisor").await;
    assert_eq!(find_samples(&text, "container_oom_events_total", r#"pod="q""#), [1.0]);
    let text = wait_for_response(&server, "/metrics", |text| text.contains(r#"operation_type="kill""#)).await;
    for (name, labels, value) in [
        ("kubelet_running_pods", "", 1.0),
        ("kubelet_running_containers", "exited", 1.0),
        ("kubelet_pod_start_duration_seconds_count", "", 2.0),
        ("kubelet_runtime_operations_total", "start_container", 2.0),
        ("kubelet_runtime_operations_errors_total", "start_container", 0.0),
        ("kubelet_terminated_containers_total", r#""container",exit_code="137",reason="OOMKilled""#, 1.0),
    ] {
        assert_eq!(find_samples(&text, name, labels), [value], "{name}");
    }
    let running_pods = get_json(&server, "/runningpods/").await;
    assert_eq!(running_pods["items"].as_array().unwrap().len(), 1);
    assert_eq!(
        running_pods["items"][0]["metadata"],
        json!({"name": "p", "namespace": "default", "uid": "u1"})
    );

    server.api.remove(OTHER_POD_PATH);
    wait_for_response(&server, "/metrics/probes", |text| !text.contains(r#"pod="q""#)).await;
}

#[tokio::test]
async fn usage_of_a_pod_adds_swap_to_its_metrics_and_needs_both_counters() {
    let server = start_server_with_stats().await;
    let usage = server.kubelet.read_pod_counters().await.into_iter().find(|pod| pod.name == "q").unwrap();
    assert_eq!((usage.cpu_seconds, usage.memory_bytes), (1.5, 700 + 50));
    let (_, text) = get_path(&server, "/metrics/resource").await;
    assert_eq!(find_samples(&text, "pod_cpu_usage_seconds_total", r#"pod="q""#), [1.5]);
    assert_eq!(find_samples(&text, "pod_memory_working_set_bytes", r#"pod="q""#), [700.0]);

    server.runtime.lock_state().cgroup_stats.working_set_bytes = None;
    assert!(server.kubelet.read_pod_counters().await.is_empty());
}

#[tokio::test]
async fn unknown_values_have_no_samples() {
    let server = start_server().await;
    let (_, text) = get_path(&server, "/metrics/cadvisor").await;
    assert!(find_samples(&text, "container_memory_rss", "").is_empty(), "{text}");
    let (_, text) = get_path(&server, "/metrics").await;
    assert!(find_samples(&text, "kubelet_certificate_manager_client_ttl_seconds", "").is_empty(), "{text}");
    let summary = get_json(&server, "/stats/summary").await;
    assert!(summary["pods"][0].get("cpu").is_none(), "{summary}");
}

#[tokio::test]
async fn summary_has_disk_usage_unless_only_cpu_and_memory_are_requested() {
    let server = start_server_with_stats().await;
    let volume = crate::pod::files::PodDir::new(server.state.path(), "u2").volume_dir("cache");
    std::fs::write(volume.join("file"), pseudorandom_bytes(1 << 20)).unwrap();
    let find_pod = |summary: Value| {
        summary["pods"].as_array().unwrap().iter().find(|pod| pod["podRef"]["name"] == "q").unwrap().clone()
    };
    let pod = find_pod(get_json(&server, "/stats/summary?only_cpu_and_memory=true").await);
    let container = &pod["containers"][0];
    assert_eq!(container["memory"]["availableBytes"], 4096 - 700);
    assert_eq!(container["memory"]["usageBytes"], 1000);
    assert!(container["cpu"]["usageNanoCores"].is_u64() && container.get("logs").is_none(), "{container}");

    let text = wait_for_response(&server, "/stats/summary", |text| text.contains("ephemeral-storage")).await;
    let pod = find_pod(serde_json::from_str(&text).unwrap());
    assert_eq!(pod["volume"][0]["name"], "cache");
    for usage in [&pod["volume"][0], &pod["ephemeral-storage"]] {
        assert!((1 << 20..2 << 20).contains(&usage["usedBytes"].as_u64().unwrap()), "{pod}");
    }
    assert_eq!(pod["io"]["psi"]["some"]["total"], 2_000_000);
}

#[tokio::test]
async fn node_logs_are_confined_to_the_log_directory() {
    let server = start_server().await;
    let (logs, secret) = (server.state.path().join("log"), server.state.path().join("secret"));
    std::fs::write(&secret, "secret").unwrap();
    std::fs::write(logs.join("pods/a b.log"), "a line\n").unwrap();
    symlink(logs.join("pods/a b.log"), logs.join("inside")).unwrap();
    symlink(&secret, logs.join("outside")).unwrap();
    symlink("..", logs.join("parent")).unwrap();
    let (fifo, mode) = (rustix::fs::FileType::Fifo, rustix::fs::Mode::RUSR);
    rustix::fs::mknodat(rustix::fs::CWD, logs.join("fifo"), fifo, mode, 0).unwrap();
    for path in ["/logs", "/logs/"] {
        let names = "containers/\nfifo\ninside\noutside\nparent\npods/\n";
        assert_eq!(get_path(&server, path).await, (200, names.to_owned()));
    }
    for path in ["/logs/pods/a%20b.log", "/logs/inside"] {
        let (status, text) = get_path(&server, path).await;
        assert!(status == 200 && text.contains("a line\n"), "{path}: {status} {text}");
    }
    let absolute_path = secret.to_str().unwrap();
    for path in
        ["outside", "parent/", "parent/secret", "../secret", "%2e%2e%2fsecret", absolute_path, "fifo", "%00"]
    {
        assert_eq!(get_path(&server, &format!("/logs/{path}")).await.0, 404, "{path}");
    }
    assert_eq!(get_path(&server, "/logs/?query=kubelet").await.0, 400);
}

#[tokio::test]
async fn configuration_has_the_names_of_upstream() {
    let config = &get_json(&start_server().await, "/configz").await["kubeletconfig"];
    assert_eq!((&config["maxPods"], &config["clusterDNS"]), (&json!(110), &json!(["10.0.0.10"])));
}
