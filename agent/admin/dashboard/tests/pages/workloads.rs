//! Tests of the list of workloads, and of the filter.

use serde_json::json;

use crate::fake::{node_object, pod_object};
use crate::objects::deployment_object;
use crate::{CREATION_TIMESTAMP, TestDashboard, assert_contains, test_dashboard};

/// Returns the HTML of a workload, from the attributes after its key to its end.
fn workload_html<'a>(page: &'a str, key: &str) -> Option<&'a str> {
    let (_, rest) = page.split_once(&format!("<details data-key=\"{key}\""))?;
    rest.split("</details>").next()
}

pub fn dashboard_with_workloads() -> TestDashboard {
    let dashboard = test_dashboard();
    dashboard.put("deployments", "shop", deployment_object("shop", 3, json!({"readyReplicas": 1})));
    dashboard.put_owned_pod("shop-5d4f9-a", "Running", "ReplicaSet", "shop-5d4f9");
    dashboard.put_owned_pod("shop-5d4f9-b", "CrashLoopBackOff", "ReplicaSet", "shop-5d4f9");
    dashboard.put_owned_pod("db-0", "Running", "StatefulSet", "db");
    dashboard.put_owned_pod("backup-a", "Failed", "Job", "backup");
    dashboard.put_owned_pod("backup-b", "Succeeded", "Job", "backup");
    let mut stopped = deployment_object("stopped", 0, json!({}));
    stopped["metadata"]["namespace"] = json!("home");
    dashboard.put("deployments", "stopped", stopped);
    dashboard
}

#[tokio::test(start_paused = true)]
async fn pods_are_folded_below_their_workloads() {
    let dashboard = dashboard_with_workloads();
    let page = dashboard.get_text("/").await;
    for (key, state, pods) in [
        ("default/Deployment/shop", "bad\">1/3 ready", &["shop-5d4f9-a", "shop-5d4f9-b"][..]),
        ("default/StatefulSet/db", "good\">1 of 1 pod ready", &["db-0"]),
        ("default/Job/backup", "quiet\">Completed", &["backup-a", "backup-b"]),
        ("home/Deployment/stopped", "quiet\">0/0 ready", &[]),
        ("default//", "Pods without a controller", &["web-1"]),
    ] {
        let html = workload_html(&page, key).unwrap();
        assert!(html.starts_with('>') && html.contains(state), "{html}");
        assert_eq!(html.matches("href=\"/pods/").count(), pods.len(), "{html}");
        assert!(pods.iter().all(|pod| html.contains(pod)), "{html}");
    }
    assert!(!page.contains("hunter2"), "{page}");
    let (default, home) = page.split_once(">home</h3>").unwrap();
    assert_eq!(default.matches(">default</h3>").count(), 1, "{page}");
    assert!(
        workload_html(home, "home/Deployment/stopped").is_some() && !home.contains("data-key=\"default/")
    );
}

#[tokio::test(start_paused = true)]
async fn all_kinds_of_workloads_have_their_desired_pods() {
    let dashboard = dashboard_with_workloads();
    dashboard.put("statefulsets", "db", deployment_object("db", 3, json!({"readyReplicas": 1})));
    dashboard.put("daemonsets", "agent", json!({"status": {"desiredNumberScheduled": 2, "numberReady": 2}}));
    dashboard.put("jobs", "backup", json!({"spec": {"completions": 4}, "status": {"succeeded": 1}}));
    dashboard.put("jobs", "later", json!({"spec": {"suspend": true}}));
    let page = dashboard.get_text("/").await;
    for (key, state) in [
        ("default/StatefulSet/db", "bad\">1/3 ready"),
        ("default/DaemonSet/agent", "good\">2/2 ready"),
        ("default/Job/backup", "busy\">1/4 completed"),
        ("default/Job/later", "quiet\">Suspended"),
    ] {
        let html = workload_html(&page, key).unwrap();
        assert!(html.contains(state), "{html}");
    }
}

#[tokio::test(start_paused = true)]
async fn cron_job_takes_one_row_with_the_result_of_its_newest_job() {
    let dashboard = test_dashboard();
    dashboard.put("cronjobs", "dump", json!({"spec": {"schedule": "0 3 * * *", "jobTemplate": {}}}));
    let owner = json!({"apiVersion": "batch/v1", "kind": "CronJob", "name": "dump", "uid": "dump", "controller": true});
    // The names sort differently from the times, as for a Job that the owner has started.
    for (name, day, result, phase, state) in [
        ("dump-b", 1, "Failed", "Failed", "bad\">Last run failed"),
        ("dump-a", 2, "Complete", "Succeeded", "quiet\">Completed"),
    ] {
        let metadata = json!({"uid": name, "ownerReferences": [owner], "creationTimestamp": format!("2026-01-0{day}T03:00:00Z")});
        let status = json!({"conditions": [{"type": result, "status": "True"}]});
        dashboard.put("jobs", name, json!({"metadata": metadata, "status": status}));
        dashboard.put_owned_pod(&format!("{name}-1"), phase, "Job", name);
        let items = dashboard.status_items("workloads").await;
        assert!(items.iter().any(|item| item["kind"] == "Job" && item["name"] == name), "{items:?}");
        let page = dashboard.get_text("/").await;
        assert!(workload_html(&page, &format!("default/Job/{name}")).is_none());
        assert_contains(workload_html(&page, "default/CronJob/dump").unwrap(), &[state, "dump-b-1"]);
    }
}

#[tokio::test(start_paused = true)]
async fn workload_with_a_problem_is_not_folded_away() {
    let dashboard = dashboard_with_workloads();
    for index in 0..30 {
        dashboard.put_owned_pod(&format!("app-{index}-0"), "Running", "StatefulSet", &format!("app-{index}"));
    }
    let page = dashboard.get_text("/").await;
    let (visible, folded) = page.split_once("<summary>15 more</summary>").unwrap();
    assert!(workload_html(visible, "default/Deployment/shop").is_some(), "{page}");
    assert!(workload_html(folded, "default/StatefulSet/db").is_some(), "{page}");
}

#[tokio::test(start_paused = true)]
async fn change_of_desired_replicas_is_pushed() {
    let dashboard = dashboard_with_workloads();
    let mut stream = dashboard.open_event_stream().await;
    stream.wait_for_section("pods", "1/3 ready").await;
    dashboard.put("deployments", "shop", deployment_object("shop", 4, json!({"readyReplicas": 1})));
    stream.wait_for_section("pods", "1/4 ready").await;
}

#[tokio::test(start_paused = true)]
async fn filter_selects_by_namespace_and_words() {
    let dashboard = dashboard_with_workloads();
    dashboard.put(
        "services",
        "front",
        json!({"spec": {"externalIPs": ["10.9.0.1"], "ports": [{"port": 80}]}}),
    );
    dashboard.put_event("Pod", "db-0", "Pulled", "");
    let names =
        ["stopped", "shop-5d4f9-a", "shop-5d4f9-b", "front", "http://10.9.0.1/", "Pulled", "Needs attention"];
    for (query, expected) in [
        ("namespace=&q=", &names[..]),
        ("namespace=home", &["stopped"]),
        ("q=SHOP+crashloop", &["shop-5d4f9-b", "Needs attention"]),
        ("namespace=default&q=front", &["front", "http://10.9.0.1/"]),
        ("q=db-0", &["Pulled"]),
        ("namespace=home&q=shop", &[]),
    ] {
        let page = dashboard.get_text(&format!("/?{query}")).await;
        assert_eq!(
            names.into_iter().filter(|name| page.contains(name)).collect::<Vec<_>>(),
            expected,
            "{query}"
        );
    }
    let page = dashboard.get_text("/?namespace=default&q=crashloop").await;
    let html = workload_html(&page, "default/Deployment/shop").unwrap();
    assert!(html.starts_with(" open>") && html.contains("1/3 ready"), "{html}");
    assert!(page.contains(r#"value="default" selected"#) && page.contains(r#"value="crashloop""#), "{page}");
}

#[tokio::test(start_paused = true)]
async fn filter_finds_pods_beyond_the_limit_of_the_page() {
    let dashboard = test_dashboard();
    for index in 0..510 {
        dashboard.put_owned_pod(&format!("db-{index:03}"), "Running", "StatefulSet", "db");
    }
    let page = dashboard.get_text("/").await;
    assert!(page.contains("510 of 510 pods ready") && !page.contains("db-509"));
    assert!(page.contains("/StatefulSet/db\">Show 510 pods"), "{page}");
    assert!(dashboard.get_text("/?q=509").await.contains("db-509"));
}

#[tokio::test(start_paused = true)]
async fn filter_and_names_of_workloads_are_escaped() {
    let dashboard = test_dashboard();
    let markup = "\"><script>";
    dashboard.put("deployments", markup, deployment_object("a", 1, json!({})));
    dashboard.put_owned_pod("a", "Running", markup, markup);
    dashboard.put("services", markup, json!({"spec": {"selector": {"app": "a"}}}));
    for path in ["/", "/?namespace=%22%3E%3Cscript%3E&q=%22%3E%3Cscript%3E"] {
        let page = dashboard.get_text(path).await;
        assert!(page.contains("&#34;&#62;&#60;script&#62;") && !page.contains("<script>"), "{page}");
    }
}

#[tokio::test(start_paused = true)]
async fn pods_of_a_node_that_is_not_ready_or_gone_do_not_run() {
    let dashboard = test_dashboard();
    dashboard
        .api
        .put_object("nodes", node_object("pi-102", "192.168.1.102", "Unknown", &[], CREATION_TIMESTAMP));
    dashboard.put("statefulsets", "db", deployment_object("db", 1, json!({"readyReplicas": 1})));
    dashboard.put_owned_pod("db-0", "Running", "StatefulSet", "db");
    dashboard.put_owned_pod("backup-a", "Succeeded", "Job", "backup");
    let orphan = pod_object("orphan", "deleted", "Running", json!({"running": {}}), true, CREATION_TIMESTAMP);
    dashboard.api.put_object("pods", orphan);
    let page = dashboard.get_text("/").await;
    assert_contains(&page, &["Pods running</dt><dd>0<span> / 3<"]);
    assert_contains(workload_html(&page, "default/StatefulSet/db").unwrap(), &["bad\">0/1 ready", ">0/1<"]);
    assert_contains(workload_html(&page, "default/Job/backup").unwrap(), &["quiet\">Completed"]);
    for path in ["/", "/?q=nodenotready", "/nodes/pi-102", "/pods/default/db-0", "/pods/default/orphan"] {
        let page = dashboard.get_text(path).await;
        assert!(page.contains("bad\">NodeNotReady") && !page.contains(">Running<"), "{path}: {page}");
    }
}
