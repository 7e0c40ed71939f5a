//! Tests of the usage of pods and nodes, of claims and devices, and of the pages of pods and nodes.

use axum::http::Method;
use problems::usage::NodeUsageReport;
use serde_json::{Value, json};

use crate::fake::{node_object, pod_object};
use crate::{CREATION_TIMESTAMP, TestDashboard, assert_contains, read_text, test_dashboard};

impl TestDashboard {
    pub fn put_usage_report(&self, node: &str, report: Value) {
        let report: NodeUsageReport = serde_json::from_value(report).unwrap();
        self.api.machines.send_modify(|state| drop(state.usage_reports.insert(node.to_owned(), report)));
    }

    /// Adds a pod on `pi-102` whose container has these requests and limits.
    fn put_pod_with_resources(&self, name: &str, phase: &str, amounts: Value) {
        let mut pod = pod_object(name, "pi-102", phase, json!({"running": {}}), true, CREATION_TIMESTAMP);
        pod["metadata"]["uid"] = json!(name);
        pod["spec"]["containers"][0]["image"] = json!("example.org/app:1.2");
        pod["spec"]["containers"][0]["resources"] = json!({"requests": amounts, "limits": amounts});
        self.api.put_object("pods", pod);
    }

    pub fn put_local_volume(&self, claim: &str, copy_node: &str) {
        let hostname = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["pi-102"]});
        let annotations = json!({"pv.kubernetes.io/provisioned-by": "bramble.io/local-path",
            "bramble.io/copy-interval": "10m", "bramble.io/copy-node": copy_node});
        let volume = json!({"metadata": {"name": format!("pvc-{claim}"), "annotations": annotations},
            "status": {"phase": "Bound"},
            "spec": {"claimRef": {"namespace": "default", "name": claim}, "capacity": {"storage": "2Gi"},
                "local": {"path": "/v"},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [hostname]}]}}}});
        self.api.put_object("persistentvolumes", volume);
        let status = json!({"phase": "Bound", "capacity": {"storage": "2Gi"}});
        let spec = json!({"volumeName": format!("pvc-{claim}")});
        self.put("persistentvolumeclaims", claim, json!({"spec": spec, "status": status}));
    }
}

fn pod_usage(name: &str, millicores: u16, memory_kib: u32) -> Value {
    json!({"namespace": "default", "name": name, "usage": {"millicores": millicores, "memoryKib": memory_kib}})
}

#[tokio::test(start_paused = true)]
async fn pods_have_the_usage_that_their_own_node_reports() {
    let dashboard = test_dashboard();
    for name in ["db-0", "db-1"] {
        dashboard.put_owned_pod(name, "Running", "StatefulSet", "db");
    }
    dashboard.put_usage_report(
        "pi-102",
        json!({"pods": [pod_usage("db-1", 5, 1024), pod_usage("db-0", 12, 40_960)]}),
    );
    dashboard.put_usage_report("pi-100", json!({"pods": [pod_usage("web-1", 999, 1)]}));
    let page = dashboard.get_text("/").await;
    assert_contains(&page, &[">12m<", ">40 MiB<", "17m CPU · 41 MiB"]);
    assert!(!page.contains("999m"), "{page}");
    assert_eq!(dashboard.status_items("pods").await[2]["usage"], Value::Null);
}

#[tokio::test(start_paused = true)]
async fn nodes_have_requested_memory_and_devices() {
    let dashboard = test_dashboard();
    let mut node = node_object("pi-102", "192.168.1.102", "True", &[], CREATION_TIMESTAMP);
    node["status"]["capacity"] =
        json!({"bramble.io/zigbee": "1", "bramble.io/camera": "1", "hugepages-2Mi": "0"});
    node["status"]["allocatable"] =
        json!({"memory": "800Mi", "bramble.io/zigbee": "1", "bramble.io/camera": "0"});
    dashboard.api.put_object("nodes", node);
    dashboard.put_pod_with_resources("a", "Running", json!({"memory": "100Mi", "bramble.io/zigbee": "1"}));
    dashboard.put_pod_with_resources("b", "Pending", json!({"memory": "28Mi"}));
    dashboard.put_pod_with_resources("c", "Succeeded", json!({"memory": "1Gi", "bramble.io/zigbee": "1"}));
    assert_eq!(
        dashboard.status_items("devices").await,
        [
            json!({"name": "bramble.io/camera", "nodeName": "pi-102", "allocatable": 0, "requested": 0}),
            json!({"name": "bramble.io/zigbee", "nodeName": "pi-102", "allocatable": 1, "requested": 1}),
        ]
    );
    assert_contains(
        &dashboard.get_text("/").await,
        &["128 MiB of 800 MiB", "1 of 1 in use", "not available"],
    );
}

#[tokio::test(start_paused = true)]
async fn claims_have_their_node_usage_and_copy() {
    let dashboard = test_dashboard();
    for (claim, copy_node) in [("db", "pi-100"), ("new", "pi-100"), ("silent", "pi-101")] {
        dashboard.put_local_volume(claim, copy_node);
    }
    dashboard.put("persistentvolumeclaims", "waiting", json!({}));
    let stored = |kind: Value, used: u64| json!({"volume": "pvc-db", "path": "/v", "kind": kind, "details": {}, "usedBytes": used});
    let directory = json!({"Directory": {"epoch": 1}});
    let copy = stored(json!({"Copy": {"epoch": 1, "age_seconds": 240}}), 1);
    dashboard.put_usage_report("pi-100", json!({"storedVolumes": [stored(directory.clone(), 7), copy]}));
    let mounted = json!({"namespace": "default", "name": "new", "usedBytes": 2048});
    let report = json!({"storedVolumes": [stored(directory, 412 << 20)], "mountedClaims": [mounted]});
    dashboard.put_usage_report("pi-102", report);
    let page = dashboard.get_text("/").await;
    assert_contains(&page, &[">412 MiB<", ">2 KiB<", ">unknown<", ">2.0 GiB<", "pi-100, 4m old"]);
    assert_contains(&page, &["pi-100, none yet", "pi-101, age unknown"]);
    assert_contains(&page, &["bad\">\n<dt>Volumes with a copy</dt><dd>1<span> / 3</span> <small>1 unknown"]);
    assert!(page.contains("waiting"));
    assert_eq!(dashboard.status_items("claims").await[0]["nodeName"], "pi-102");
}

#[tokio::test(start_paused = true)]
async fn pod_page_has_containers_charts_and_own_events() {
    let dashboard = test_dashboard();
    dashboard.put_pod_with_resources("app", "Running", json!({"memory": "64Mi"}));
    dashboard.put_event("Pod", "app", "Pulled", "own event");
    dashboard.put_event("Pod", "web-1", "Pulled", "other event");
    let page = dashboard.get_text_as("reader-token", "/pods/default/app").await;
    assert_contains(&page, &["example.org/app:1.2", "memory 64Mi", "own event", "CPU: 59m, at most 59m"]);
    assert!(!page.contains("other event") && !page.contains("hunter2"), "{page}");
    assert_contains(
        &dashboard.get_text("/pods/default/app?period=day").await,
        &["CPU: 95m", "Memory: 30 MiB"],
    );
}

#[tokio::test(start_paused = true)]
async fn node_page_has_its_pods_and_a_log_for_permitted_users() {
    let dashboard = test_dashboard();
    let other_pod = pod_object("elsewhere", "pi-1022", "Running", json!({}), true, CREATION_TIMESTAMP);
    dashboard.api.put_object("pods", other_pod);
    let page = dashboard.get_text("/nodes/pi-102").await;
    assert_contains(&page, &["/pods/default/web-1", "<dd>2d1h<", "Slot</dt><dd>b<", "to read the log"]);
    assert_contains(&page, &["<dd>84 MiB<", "3.0 GiB to mmcblk0"]);
    assert!(!page.contains("elsewhere") && !page.contains("joined cluster"), "{page}");
    for (token, may_read) in [("Bearer reader-token", true), ("Bearer guest-token", false)] {
        let headers = [("authorization", token)];
        let page =
            read_text(dashboard.send_request_with(Method::GET, "/nodes/pi-102", &headers, "").await).await;
        assert_eq!(page.contains("joined cluster node=pi-102 &#60;b&#62;"), may_read, "{page}");
        assert_eq!(page.contains("is forbidden"), !may_read, "{page}");
    }
}

#[tokio::test(start_paused = true)]
async fn two_weeks_come_only_from_the_service_of_the_addon() {
    let dashboard = test_dashboard();
    let put_service = async |spec: Value| {
        dashboard.put(
            "services",
            "victoria-metrics",
            json!({"metadata": {"namespace": "monitoring"}, "spec": spec}),
        );
        dashboard.status_items("services").await;
    };
    let (pod_path, node_path) = ("/pods/default/web-1?period=weeks", "/nodes/pi-102?period=weeks");
    put_service(json!({"type": "ExternalName", "externalName": "192.0.2.1", "selector": {"app": "a"}})).await;
    assert_contains(&dashboard.get_text(pod_path).await, &["enable-addon monitoring"]);
    assert!(dashboard.api.machines.borrow().monitoring_requests.is_empty());
    put_service(json!({"clusterIP": "10.0.0.9", "selector": {"app": "a"}})).await;
    assert_contains(&dashboard.get_text(pod_path).await, &["at most 42m", "viewBox=\"0 0 167 40\""]);
    assert_eq!(dashboard.get_text(node_path).await.matches("at most 42 ").count(), 4);
    let request = dashboard.api.machines.borrow().monitoring_requests[0].clone();
    assert_contains(&request, &["10.0.0.9:8428/api/v1/query_range?", "pod%3D%22web-1%22"]);
    dashboard.api.machines.send_modify(|state| state.are_machines_silent = true);
    assert_contains(&dashboard.get_text(pod_path).await, &["at most 42m"]);
    tokio::time::sleep(std::time::Duration::from_secs(301)).await;
    assert_contains(&dashboard.get_text(pod_path).await, &["add-on does not answer"]);
}

#[tokio::test(start_paused = true)]
async fn tile_is_green_only_while_all_copies_are_known_to_work() {
    let dashboard = test_dashboard();
    dashboard.api.put_object(
        "nodes",
        crate::fake::node_object("pi-100", "192.168.1.100", "True", &[], CREATION_TIMESTAMP),
    );
    dashboard.put_local_volume("db", "pi-100");
    let report = |kind: Value, problem: Option<&str>| json!({"storedVolumes": [{"volume": "pvc-db", "path": "/v", "kind": kind, "details": {}, "usedBytes": 2048, "problem": problem}]});
    let directory = json!({"Directory": {"epoch": 1}});
    let tile = |style: &str, copied: u8| format!("{style}\">\n<dt>Volumes with a copy</dt><dd>{copied}<");
    let mut stream = dashboard.open_event_stream().await;
    dashboard.put_usage_report("pi-100", report(json!({"Copy": {"epoch": 1, "age_seconds": 5}}), None));
    stream
        .wait_for_section("headline", "busy\">\n<dt>Volumes with a copy</dt><dd class=\"name\">unknown<")
        .await;
    dashboard.put_usage_report("pi-102", report(directory.clone(), None));
    assert_contains(&stream.wait_for_section("headline", &tile("good", 1)).await, &["2 KiB of 2 KiB"]);
    dashboard.put_usage_report("pi-102", report(directory, Some("no space left")));
    stream.wait_for_section("headline", &tile("bad", 0)).await;
}
