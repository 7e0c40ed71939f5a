//! Tests of the problems of workloads, claims, Services and Ingresses, and of the list for other parts of the agent.

use serde_json::{Value, json};

use crate::fake::node_object;
use crate::objects::deployment_object;
use crate::{CREATION_TIMESTAMP, TestDashboard, test_dashboard};

/// Returns `name: explanation` for each affected object, without the machine that the fake API always has.
async fn list_problems(dashboard: &TestDashboard) -> Vec<String> {
    let mut lines = Vec::new();
    for problem in dashboard.status_items("problems").await {
        let names =
            problem["objects"].as_array().unwrap().iter().map(|object| object["name"].as_str().unwrap());
        let explanation = problem["explanation"].as_str().unwrap();
        lines.extend(names.filter(|name| *name != "pi-100").map(|name| format!("{name}: {explanation}")));
    }
    lines
}

#[tokio::test(start_paused = true)]
async fn workloads_that_cannot_create_pods_need_attention() {
    let dashboard = test_dashboard();
    let message = "error looking up service account default/<missing>: not found";
    let condition =
        json!({"type": "ReplicaFailure", "status": "True", "reason": "FailedCreate", "message": message});
    dashboard.put("deployments", "app", deployment_object("app", 1, json!({"conditions": [condition]})));
    dashboard.put("statefulsets", "db", deployment_object("db", 1, json!({})));
    dashboard.put("statefulsets", "scaled-down", deployment_object("db", 0, json!({})));
    for name in ["db", "deleted", "scaled-down"] {
        dashboard.put_event("StatefulSet", name, "FailedCreate", "refused");
    }
    assert_eq!(
        list_problems(&dashboard).await,
        [
            "app: The Deployment cannot create pods. Its ServiceAccount does not exist.",
            "db: The StatefulSet cannot create pods."
        ]
    );
    let page = dashboard.get_text("/").await;
    for text in ["<code>serviceAccountName</code>", "/workloads/default/Deployment/app\">app</a>"] {
        assert!(page.contains(text), "{text} is not on\n{page}");
    }
    dashboard.put("deployments", "app", deployment_object("app", 1, json!({})));
    dashboard.put_event("StatefulSet", "db", "SuccessfulCreate", "");
    assert_eq!(
        list_problems(&dashboard).await,
        ["app: The Deployment has 0 of 1 ready replicas.", "db: The StatefulSet has 0 of 1 ready replicas."]
    );
}

#[tokio::test(start_paused = true)]
async fn claim_needs_attention_until_it_is_bound_or_waits_for_a_pod() {
    let dashboard = test_dashboard();
    dashboard.put_event("PersistentVolumeClaim", "deleted", "ProvisioningFailed", "no such class");
    for name in ["a", "b"] {
        dashboard.put("persistentvolumeclaims", name, json!({"status": {"phase": "Pending"}}));
        dashboard.put_event("PersistentVolumeClaim", name, "ProvisioningFailed", "no such class");
    }
    assert_eq!(
        list_problems(&dashboard).await,
        ["a: The PersistentVolumeClaim has no volume.", "b: The PersistentVolumeClaim has no volume."]
    );
    dashboard.put("persistentvolumeclaims", "a", json!({"status": {"phase": "Bound"}}));
    dashboard.put_event("PersistentVolumeClaim", "b", "WaitForFirstConsumer", "");
    assert_eq!(list_problems(&dashboard).await, [""; 0]);
    dashboard.put("persistentvolumeclaims", "a", json!({"status": {"phase": "Lost"}}));
    assert_eq!(list_problems(&dashboard).await, ["a: The PersistentVolumeClaim has lost its volume."]);
}

#[tokio::test(start_paused = true)]
async fn service_without_ready_endpoints_is_listed_with_its_cause() {
    let dashboard = test_dashboard();
    for name in ["empty", "ready", "stopped", "stopped-db", "unready"] {
        dashboard.put("services", name, json!({"spec": {"selector": {"app": name}}}));
    }
    dashboard.put("services", "manual", json!({"spec": {}}));
    let alias = json!({"type": "ExternalName", "externalName": "a.test", "selector": {"app": "alias"}});
    dashboard.put("services", "alias", json!({"spec": alias}));
    dashboard.put("deployments", "stopped", deployment_object("stopped", 0, json!({})));
    dashboard.put("statefulsets", "stopped-db", deployment_object("stopped-db", 0, json!({})));
    dashboard.put("deployments", "app", deployment_object("unready", 1, json!({})));
    for (name, is_ready) in [("ready", true), ("unready", false)] {
        let slice = json!({"metadata": {"labels": {"kubernetes.io/service-name": name}}, "addressType": "IPv4",
            "endpoints": [{"addresses": ["10.1.0.2"], "conditions": {"ready": is_ready}}]});
        dashboard.put("endpointslices", &format!("{name}-x"), slice);
    }
    assert_eq!(
        list_problems(&dashboard).await,
        [
            "app: The Deployment has 0 of 1 ready replicas.",
            "unready: The Deployment has 0 of 1 ready replicas.",
            "empty: The Service has no endpoints. Its selector matches no running pod.",
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn ingress_needs_attention_if_its_service_or_port_is_missing() {
    let dashboard = test_dashboard();
    dashboard.put(
        "services",
        "web",
        json!({"spec": {"ports": [{"name": "http", "port": 80, "targetPort": 81}]}}),
    );
    let ingress = |service: &str, port: Value| {
        let path = json!({"pathType": "Prefix", "backend": {"service": {"name": service, "port": port}}});
        json!({"spec": {"rules": [{"http": {"paths": [path]}}]}})
    };
    dashboard.put("ingresses", "by-name", ingress("web", json!({"name": "http"})));
    dashboard.put("ingresses", "by-number", ingress("web", json!({"number": 80})));
    dashboard.put("ingresses", "no-port", ingress("web", json!({"number": 81})));
    dashboard.put("ingresses", "no-service", ingress("other", json!({"number": 80})));
    let mut redirect = ingress("other", json!({"number": 80}));
    redirect["metadata"]["annotations"] =
        json!({"nginx.ingress.kubernetes.io/permanent-redirect": "https://a.test"});
    dashboard.put("ingresses", "redirect", redirect);
    assert_eq!(
        list_problems(&dashboard).await,
        [
            "no-port: A backend of the Ingress does not exist. The Service web has no port 81.",
            "no-service: A backend of the Ingress does not exist. There is no Service other."
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn pod_in_a_crash_loop_does_not_count_as_running() {
    let dashboard = test_dashboard();
    dashboard.put_owned_pod("a", "CrashLoopBackOff", "StatefulSet", "db");
    let status = dashboard.get_text("/api/status").await;
    assert!(status.contains(r#""podsRunning":1,"pods":2"#), "{status}");
}

fn problem_finder(dashboard: &TestDashboard) -> problem_finder::ProblemFinder {
    dashboard.api.sources(dashboard.raft.subscribe()).problems
}

#[tokio::test(start_paused = true)]
async fn list_page_and_metric_of_the_leader_have_the_same_problems() {
    let dashboard = test_dashboard();
    for index in 0..30 {
        dashboard.put_owned_pod(
            &format!("app{index}-0"),
            "CrashLoopBackOff",
            "StatefulSet",
            &format!("app{index}"),
        );
    }
    let list = problem_finder(&dashboard).list().await;
    assert_eq!((list.problems.len(), list.is_complete), (31, true));
    assert_eq!(list.silent_nodes, ["pi-101"]);
    assert_eq!(list.problems[30].id, "Node/pi-100/voltage");
    assert_eq!(list.problems[30].reporting_nodes, ["pi-100"]);
    assert_eq!(list.problems[0].objects, ["default/app0-0"]);
    let shown_problems = dashboard.status_items("problems").await;
    assert_eq!(shown_problems.len(), 20);
    assert!(shown_problems.iter().zip(&list.problems).all(|(shown, listed)| shown["id"] == *listed.id));
    assert!(dashboard.get_text("/metrics").await.contains("\nbramble_problems 31\n"));
}

#[tokio::test(start_paused = true)]
async fn lost_leader_is_listed_quickly_and_without_the_api() {
    let dashboard = test_dashboard();
    dashboard.api.set_down(true);
    let finder = problem_finder(&dashboard);
    assert!(!finder.list().await.is_complete);
    dashboard.raft.send_modify(|raft| raft.leader = None);
    dashboard.api.machines.send_modify(|state| state.are_machines_silent = true);
    let start = tokio::time::Instant::now();
    let list = finder.list_quickly().await;
    assert!(start.elapsed().as_millis() < 1100, "{:?}", start.elapsed());
    assert_eq!((list.problems[0].id.as_str(), list.is_complete), ("Cluster/NoLeader", false));
}

#[tokio::test(start_paused = true)]
async fn page_of_a_pod_names_its_dead_node() {
    let dashboard = test_dashboard();
    dashboard
        .api
        .put_object("nodes", node_object("pi-102", "192.168.1.102", "Unknown", &[], CREATION_TIMESTAMP));
    let page = dashboard.get_text("/pods/default/web-1").await;
    assert!(page.contains("The node pi-102 no longer reports its state"), "{page}");
}
