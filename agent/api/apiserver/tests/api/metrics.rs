//! Tests of `/metrics`.

use super::admission_webhooks::FakeWebhook;
use super::*;
use apiserver::{ClientCertificateExpiry, ForwardedScrape};
use std::time::SystemTime;

/// Returns the value of the first sample of a metric whose labels contain this text.
async fn read_sample(server: &TestApiServer, name: &str, labels: &str) -> Option<f64> {
    let text = json_string(&server.get("/metrics").await.expect_code(200));
    let mut samples = text.lines().filter_map(|line| line.strip_prefix(name)?.rsplit_once(' '));
    let (_, value) = samples.find(|(rest, _)| !rest.starts_with('_') && rest.contains(labels))?;
    Some(value.parse().unwrap())
}

/// Adds a webhook for ConfigMaps that never responds, and whose failure is ignored.
async fn add_silent_webhook(server: &TestApiServer, name: &str, timeout_seconds: u64) {
    let webhook = FakeWebhook::new(|_| Value::Null).await;
    let mut configuration = webhook.webhook_configuration(name, &["configmaps"]);
    configuration["webhooks"][0]["timeoutSeconds"] = timeout_seconds.into();
    configuration["webhooks"][0]["failurePolicy"] = "Ignore".into();
    let path = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations";
    server.create_object(path, configuration).await;
}

#[tokio::test]
async fn service_level_excludes_the_time_of_webhooks() {
    let server = TestApiServer::new().await;
    add_silent_webhook(&server, "silent", 1).await;
    server.create_object(CONFIG_MAPS_PATH, config_map_manifest("a", "1")).await;
    let labels = r#"resource="configmaps",scope="namespace",subresource="",verb="POST""#;
    let total = read_sample(&server, "apiserver_request_duration_seconds_sum", labels).await.unwrap();
    let own = read_sample(&server, "apiserver_request_sli_duration_seconds_sum", labels).await.unwrap();
    assert!(own > 0.0 && total - own > 0.99, "{own} of {total}");
}

#[tokio::test(start_paused = true)]
async fn only_timeouts_count_as_terminations() {
    let server = TestApiServer::new().await;
    let name = "apiserver_request_terminations_total";
    server.get(&format!("{PODS_PATH}/missing")).await.expect_failure(404);
    server.get(&format!("{PODS_PATH}?resourceVersion=999999999999999999")).await.expect_failure(504);
    assert_eq!(read_sample(&server, name, "").await, None);
    // Together, the two webhooks exceed the time limit of admission.
    add_silent_webhook(&server, "first", 30).await;
    add_silent_webhook(&server, "second", 30).await;
    server.post(CONFIG_MAPS_PATH, config_map_manifest("a", "1")).await.expect_failure(504);
    assert_eq!(read_sample(&server, name, "code=\"504\"").await, Some(1.0));
}

#[tokio::test]
async fn remaining_lifetime_of_client_certificates_is_measured() {
    let server = TestApiServer::new().await;
    let mut request = admin_request(Method::GET, PODS_PATH, Body::empty());
    request
        .extensions_mut()
        .insert(ClientCertificateExpiry(SystemTime::now() + Duration::from_secs(100_000)));
    server.send_request(request).await.expect_code(200);
    let name = "apiserver_client_certificate_expiration_seconds_bucket";
    for (bound, count) in [("86400", 0.0), ("172800", 1.0), ("+Inf", 1.0)] {
        assert_eq!(read_sample(&server, name, &format!("le=\"{bound}\"")).await, Some(count), "{bound}");
    }
}

#[tokio::test]
async fn unavailable_api_services_are_reported() {
    let server = TestApiServer::new().await;
    let api = json!({"metadata": {"name": "v1.fish.example.com"}, "spec": {"group": "fish.example.com", "version": "v1",
        "groupPriorityMinimum": 1, "versionPriority": 1, "service": {"namespace": "default", "name": "sea"}}});
    let path = "/apis/apiregistration.k8s.io/v1/apiservices";
    server.create_object(path, api).await;
    for (status, value) in [("False", 1.0), ("True", 0.0)] {
        let patch = json!({"status": {"conditions": [{"type": "Available", "status": status}]}});
        server.patch(&format!("{path}/v1.fish.example.com/status"), "merge", patch).await.expect_code(200);
        let sample = read_sample(&server, "aggregator_unavailable_apiservice", "v1.fish.example.com").await;
        assert_eq!(sample, Some(value));
    }
}

#[tokio::test]
async fn custom_resources_of_two_versions_are_counted_once() {
    let server = TestApiServer::new().await;
    let version = |name: &str| json!({"name": name, "served": true, "storage": name == "v1", "schema": {"openAPIV3Schema": {"type": "object"}}});
    let definition = json!({"metadata": {"name": "toys.example.com"}, "spec": {"group": "example.com", "scope": "Cluster",
        "names": {"plural": "toys", "kind": "Toy"}, "versions": [version("v1"), version("v2")]}});
    server.create_object("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition).await;
    let toy = json!({"apiVersion": "example.com/v1", "kind": "Toy", "metadata": {"name": "ball"}});
    server.create_object("/apis/example.com/v1/toys", toy).await;
    let text = json_string(&server.get("/metrics").await.expect_code(200));
    let samples: Vec<&str> = text.lines().filter(|line| line.contains("toys.example.com")).collect();
    assert_eq!(samples, ["apiserver_storage_objects{resource=\"toys.example.com\"} 1"]);
}

#[tokio::test]
async fn forwarded_scrape_gets_only_the_version() {
    let server = TestApiServer::new().await;
    let mut request = admin_request(Method::GET, "/metrics", Body::empty());
    request.extensions_mut().insert(ForwardedScrape);
    let text = json_string(&server.send_request(request).await.expect_code(200));
    let samples: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
    assert!(matches!(samples[..], [sample] if sample.starts_with("kubernetes_build_info{")), "{text}");
}
