//! Tests of the links to Ingresses, Gateways and load balancers.

use std::time::Duration;

use problem_kinds::{ObjectFault, ProblemKind, ProblemSeverity};
use serde_json::{Value, json};

use crate::fake::pod_object;
use crate::objects::deployment_object;
use crate::{CREATION_TIMESTAMP, TestDashboard, assert_contains, test_dashboard};

/// Returns the URL of each site, or its address if it has no link.
async fn list_sites(dashboard: &TestDashboard) -> Vec<String> {
    let sites = dashboard.status_items("sites").await;
    sites
        .iter()
        .map(|site| site.get("url").unwrap_or(&site["address"]).as_str().unwrap().to_owned())
        .collect()
}

#[tokio::test(start_paused = true)]
async fn valid_hosts_of_ingresses_are_links_without_paths() {
    let dashboard = test_dashboard();
    let paths = json!({"paths": [{"path": "/hook/hunter2", "pathType": "Prefix", "backend": {}}]});
    let hosts =
        ["", "a.test", "b.secure.test", "*.test", "javascript:alert(1)", "a.test\"><script>", "u@b.test"];
    let rules = hosts.map(|host| json!({"host": host, "http": paths}));
    let ingress = json!({"spec": {"rules": rules, "tls": [{"hosts": ["*.secure.test"]}]},
        "status": {"loadBalancer": {"ingress": [{"ip": "192.168.1.102"}]}}});
    dashboard.put("ingresses", "first", ingress.clone());
    dashboard.put("ingresses", "same-hosts", ingress);
    assert_eq!(
        list_sites(&dashboard).await,
        ["http://192.168.1.102/", "http://a.test/", "https://b.secure.test/"]
    );
    let page = dashboard.get_text("/").await;
    assert!(page.contains(r#"<a href="https://b.secure.test/">b.secure.test</a>"#), "{page}");
    assert!(!page.contains("hunter2") && !page.contains("javascript:"), "{page}");
}

#[tokio::test(start_paused = true)]
async fn links_have_the_configured_ports_of_the_built_in_ingress() {
    let dashboard = test_dashboard();
    let slice = json!({"metadata": {"namespace": "kube-system"}, "ports": [{"name": "http", "port": 8000}]});
    dashboard.put("endpointslices", "ingress", slice);
    for class in ["bramble", "other"] {
        let rules = json!([{"host": format!("{class}.test")}]);
        dashboard.put("ingresses", class, json!({"spec": {"ingressClassName": class, "rules": rules}}));
    }
    assert_eq!(list_sites(&dashboard).await, ["http://bramble.test:8000/", "http://other.test/"]);
}

#[tokio::test(start_paused = true)]
async fn only_web_ports_of_load_balancers_are_links() {
    let dashboard = test_dashboard();
    let ports = json!([{"port": 1883}, {"port": 53, "protocol": "UDP"}, {"port": 443}, {"port": 81, "name": "web"},
        {"port": 8300, "targetPort": 8080}, {"port": 80, "appProtocol": "mqtt"}]);
    let status = json!({"loadBalancer": {"ingress": [{"ip": "10.9.0.1"}, {"ip": "10.9.0.2"}]}});
    dashboard.put(
        "services",
        "lb",
        json!({"spec": {"type": "LoadBalancer", "ports": ports}, "status": status}),
    );
    dashboard.put(
        "services",
        "internal",
        json!({"spec": {"clusterIP": "10.0.0.9", "ports": [{"port": 80}]}}),
    );
    assert_eq!(
        list_sites(&dashboard).await,
        ["10.9.0.1:1883", "https://10.9.0.1/", "http://10.9.0.1:81/", "http://10.9.0.1:8300/", "10.9.0.1:80"]
    );
}

#[tokio::test(start_paused = true)]
async fn accepted_routes_are_links_after_the_gateway_api_is_installed() {
    let dashboard = test_dashboard();
    let _viewer = dashboard.open_event_stream().await;
    assert_eq!(list_sites(&dashboard).await, [""; 0]);
    let listeners = json!([{"name": "plain", "protocol": "HTTP", "port": 8000}, {"protocol": "TCP", "port": 22},
        {"name": "secure", "protocol": "HTTPS", "port": 443, "hostname": "*.secure.test"}]);
    let status = json!({"addresses": [{"value": "10.9.0.1"}]});
    dashboard.put("gateways", "main", json!({"spec": {"listeners": listeners}, "status": status}));
    let put_route = |name: &str, hostnames: Value, section: Option<&str>, accepted: &str| {
        let parent = json!({"parentRef": {"name": "main", "sectionName": section},
            "conditions": [{"type": "Accepted", "status": accepted}]});
        dashboard.put(
            "httproutes",
            name,
            json!({"spec": {"hostnames": hostnames, "rules": [{"backendRefs": [{"name": "missing"}]}]}, "status": {"parents": [parent]}}),
        );
    };
    put_route("all", json!(["a.secure.test", "a.test"]), None, "True");
    put_route("any-host", json!([]), None, "True");
    put_route("one-listener", json!(["b.secure.test"]), Some("plain"), "True");
    put_route("refused", json!(["c.test"]), None, "False");
    tokio::time::sleep(Duration::from_secs(61)).await;
    assert_eq!(
        list_sites(&dashboard).await,
        [
            "https://a.secure.test/",
            "http://a.test:8000/",
            "http://10.9.0.1:8000/",
            "http://b.secure.test:8000/"
        ]
    );
    assert_eq!(dashboard.status_items("sites").await[0]["state"], "Down");
}

#[tokio::test(start_paused = true)]
async fn each_site_has_a_state() {
    let dashboard = test_dashboard();
    for (name, is_ready) in
        [("up", true), ("lost", true), ("wrong-port", true), ("unready", false), ("stopped", false)]
    {
        dashboard.put(
            "services",
            name,
            json!({"spec": {"selector": {"app": name}, "ports": [{"port": 80}]}}),
        );
        let endpoint =
            json!({"addresses": ["10.1.0.2"], "nodeName": "pi-102", "conditions": {"ready": is_ready}});
        let labels = json!({"kubernetes.io/service-name": name});
        dashboard.put(
            "endpointslices",
            name,
            json!({"metadata": {"labels": labels}, "addressType": "IPv4", "endpoints": [endpoint]}),
        );
    }
    dashboard.put("deployments", "stopped", deployment_object("stopped", 0, json!({})));
    let sites = [
        ("a", &["up"][..], "Ready"),
        ("b", &["unready"], "Down"),
        ("c", &["missing"], "Down"),
        ("d", &["up", "unready"], "Degraded"),
        ("e", &["wrong-port"], "Degraded"),
        ("failing", &["up"], "Degraded"),
        ("frozen", &["stopped"], "Stopped"),
        ("g", &[], "Unknown"),
        ("h", &["lost"], "Down"),
    ];
    let mut pod = pod_object("lost", "deleted", "Running", json!({"running": {}}), true, CREATION_TIMESTAMP);
    pod["metadata"]["labels"] = json!({"app": "lost"});
    dashboard.api.put_object("pods", pod);
    for (name, services, _) in sites {
        let path = |name| json!({"pathType": "Prefix", "backend": {"service": {"name": name, "port": {"number": 80}}}});
        let rule = json!({"host": format!("{name}.test"), "http": {"paths": services.iter().map(path).collect::<Vec<_>>()}});
        dashboard.put("ingresses", name, json!({"spec": {"rules": [rule]}}));
    }
    let faults =
        [("Ingress", "default", "failing"), ("Service", "default", "wrong-port"), ("Ingress", "other", "a")];
    let faults = faults
        .map(|(kind, namespace, name)| ObjectFault::new(ProblemKind::RequestsFail, kind, namespace, name));
    let advice = ObjectFault::new(ProblemKind::SiteRefused, "Ingress", "default", "a")
        .with_severity(ProblemSeverity::Advice);
    dashboard
        .api
        .machines
        .send_modify(|state| state.object_faults = faults.into_iter().chain([advice]).collect());
    let list_states = async || {
        dashboard.status_items("sites").await.iter().map(|site| site["state"].clone()).collect::<Vec<_>>()
    };
    assert_eq!(list_states().await, sites.map(|(_, _, state)| state));
    dashboard.api.set_down(true);
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(list_states().await, ["Unknown"; 9]);
}

#[tokio::test(start_paused = true)]
async fn certificates_are_listed_without_the_words_of_the_ca() {
    let dashboard = test_dashboard();
    assert_contains(&dashboard.get_text("/").await, &["href=\"/certificates\""]);
    let page = dashboard.get_text("/certificates").await;
    assert_contains(
        &page,
        &["shopping.local", "home/shopping", ">home CA<", "2096-10-02", ">valid<", ">expired<"],
    );
    assert_contains(&page, &[">ca.example.org<", ">not issued<", "outside the domains"]);
    assert!(!page.contains("hunter2"), "{page}");
}
