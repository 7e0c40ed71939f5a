//! Manifests of a directory or an add-on, and Helm charts, as the leader and the nodes apply them.

use super::{CONFIG_MAPS_PATH, DEPLOYMENTS_PATH, TestApiServer, config_map_manifest};
use api_client::{ApiClient, ApiError};
use apiserver::User;
use bytes::Bytes;
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Full};
use manifests::{
    Addon, AddonSettings, FileContent, ManifestFile, ManifestProblem, ManifestSource, PendingDeletions,
};
use serde_json::{Value, json};
use tokio::time::Instant;

const INVENTORY_PATH: &str = "/api/v1/namespaces/kube-system/configmaps/bramble-manifests-node1";

const DEFINITION: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: toys.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Toy, plural: toys}
  versions:
  - name: v1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
";

/// Applies files, each with its path and text.
async fn synchronize(server: &TestApiServer, files: &[(&str, &str)]) -> Vec<ManifestProblem> {
    synchronize_directory(server, "manifests-node1", "id", files).await
}

async fn synchronize_directory(
    server: &TestApiServer,
    source_name: &str,
    directory_id: &str,
    files: &[(&str, &str)],
) -> Vec<ManifestProblem> {
    let client = server.api.in_process_client(User::admin());
    let source = ManifestSource::new(client, source_name.to_owned(), directory_id.to_owned());
    let file = |(path, text): &(&str, &str)| ManifestFile {
        path: (*path).to_owned(),
        content: FileContent::Text((*text).to_owned()),
    };
    source.synchronize(files.iter().map(file).collect()).await.unwrap()
}

/// The same for files without mistakes.
async fn apply_valid_files(server: &TestApiServer, files: &[(&str, &str)]) {
    let problems = synchronize(server, files).await;
    assert!(problems.is_empty(), "{problems:?}");
}

#[tokio::test]
async fn manifests_are_applied_in_order_and_pruned() {
    let server = TestApiServer::new().await;
    let toy = "apiVersion: example.com/v1\nkind: Toy\nmetadata: {name: car, namespace: room}\n";
    let namespace = "apiVersion: v1\nkind: Namespace\nmetadata: {name: room}\n";
    let files = [("a.yaml", toy), ("b.yaml", DEFINITION), ("c/d.yaml", namespace)];
    apply_valid_files(&server, &files).await;
    let toy_path = "/apis/example.com/v1/namespaces/room/toys/car";
    let object = server.get(toy_path).await.expect_code(200);
    assert_eq!(object["metadata"]["annotations"]["bramble.io/manifest"], "manifests-node1/a.yaml");

    // Nothing is written again.
    let inventory = server.get(INVENTORY_PATH).await.expect_code(200);
    apply_valid_files(&server, &files).await;
    assert_eq!(server.get(INVENTORY_PATH).await.expect_code(200), inventory);
    assert_eq!(server.get(toy_path).await.expect_code(200), object);

    apply_valid_files(&server, &files[1..]).await;
    server.get(toy_path).await.expect_failure(404);
    server.get("/api/v1/namespaces/room").await.expect_code(200);
    apply_valid_files(&server, &[]).await;
    server.get(INVENTORY_PATH).await.expect_failure(404);
}

/// Applies a directory with the file `a.yaml`, or without files. The scan begins when a pending deletion is due.
async fn scan_directory(server: &TestApiServer, pending: &mut PendingDeletions, text: Option<&str>) {
    let client = server.api.in_process_client(User::admin());
    let source = ManifestSource::new(client, "manifests-node1".to_owned(), "id".to_owned());
    let file = text
        .map(|text| ManifestFile { path: "a.yaml".to_owned(), content: FileContent::Text(text.to_owned()) });
    pending.begin_scan(pending.next_scan_time().unwrap_or_else(Instant::now));
    let problems = source.synchronize_scan(file.into_iter().collect(), pending).await.unwrap();
    assert!(problems.is_empty(), "{problems:?}");
}

#[tokio::test]
async fn object_is_deleted_only_if_two_scans_miss_it() {
    let server = TestApiServer::new().await;
    let first_half = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: one}\n";
    let text = format!("{first_half}---\napiVersion: v1\nkind: ConfigMap\nmetadata: {{name: two}}\n");
    let (path, mut pending) = (format!("{CONFIG_MAPS_PATH}/two"), PendingDeletions::default());
    for incomplete_text in [None, Some(""), Some(first_half)] {
        scan_directory(&server, &mut pending, Some(text.as_str())).await;
        let object = server.get(&path).await.expect_code(200);
        scan_directory(&server, &mut pending, incomplete_text).await;
        scan_directory(&server, &mut pending, Some(text.as_str())).await;
        assert_eq!(pending.next_scan_time(), None);
        scan_directory(&server, &mut pending, incomplete_text).await;
        assert_eq!(server.get(&path).await.expect_code(200), object, "{incomplete_text:?}");
        scan_directory(&server, &mut pending, incomplete_text).await;
        server.get(&path).await.expect_failure(404);
    }
}

/// A HelmChart keeps its finalizer until Helm has uninstalled the release.
#[tokio::test]
async fn object_that_returns_during_its_deletion_is_created_again() {
    let server = TestApiServer::new().await;
    let manifest = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: one}\n";
    let (path, files) = (format!("{CONFIG_MAPS_PATH}/one"), [("a.yaml", manifest)]);
    apply_valid_files(&server, &files).await;
    let patch = json!({"metadata": {"finalizers": ["example.com/uninstall"]}});
    server.patch(&path, "merge", patch).await.expect_code(200);
    apply_valid_files(&server, &[]).await;
    let problems = synchronize(&server, &files).await;
    assert!(matches!(problems[..], [ManifestProblem { is_temporary: true, .. }]), "{problems:?}");
    server.patch(&path, "merge", json!({"metadata": {"finalizers": null}})).await.expect_code(200);
    server.get(&path).await.expect_failure(404);
    apply_valid_files(&server, &files).await;
    server.get(&path).await.expect_code(200);
}

#[tokio::test]
async fn object_that_existed_before_is_not_deleted() {
    let server = TestApiServer::new().await;
    server.create_object(CONFIG_MAPS_PATH, config_map_manifest("mine", "old")).await;
    let manifest = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: mine}\ndata: {b: new}\n";
    let path = format!("{CONFIG_MAPS_PATH}/mine");
    apply_valid_files(&server, &[("a.yaml", manifest)]).await;
    assert_eq!(server.get(&path).await.expect_code(200)["data"], json!({"a": "old", "b": "new"}));
    apply_valid_files(&server, &[]).await;
    assert_eq!(server.get(&path).await.expect_code(200)["data"], json!({"a": "old"}));
}

#[tokio::test]
async fn empty_directory_on_new_card_deletes_nothing() {
    let server = TestApiServer::new().await;
    let manifest = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: one}\n";
    let (path, files) = (format!("{CONFIG_MAPS_PATH}/one"), [("a.yaml", manifest)]);
    apply_valid_files(&server, &files).await;
    assert!(synchronize_directory(&server, "manifests-node1", "new", &[]).await.is_empty());
    server.get(&path).await.expect_code(200);
    // The files were copied to the new card, and then deleted.
    assert!(synchronize_directory(&server, "manifests-node1", "new", &files).await.is_empty());
    assert!(synchronize_directory(&server, "manifests-node1", "new", &[]).await.is_empty());
    server.get(&path).await.expect_failure(404);
}

#[tokio::test]
async fn object_that_another_source_applies_during_pruning_stays() {
    let server = TestApiServer::new().await;
    let manifest = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: one}\ndata: {a: x}\n";
    apply_valid_files(&server, &[("a.yaml", manifest)]).await;
    let client = server.api.in_process_client(User::admin());
    // The second source applies the object after the first one has read it.
    let racing_client = ApiClient::new(tower::service_fn(move |request: Request<Full<Bytes>>| {
        let client = client.clone();
        async move {
            if request.method() == Method::DELETE && request.uri().path().ends_with("/one") {
                let source =
                    ManifestSource::new(client.clone(), "manifests-node2".to_owned(), "id2".to_owned());
                let content = FileContent::Text(manifest.to_owned());
                source.synchronize(vec![ManifestFile { path: "a.yaml".to_owned(), content }]).await?;
            }
            let (parts, body) = request.into_parts();
            let body = body.collect().await.unwrap().to_bytes().to_vec();
            let (code, body) = match client.request_bytes(Request::from_parts(parts, body)).await {
                Ok(body) => (200, body),
                Err(error) => (error.status_code().unwrap(), Bytes::new()),
            };
            Ok::<_, ApiError>(Response::builder().status(code).body(Full::new(body)).unwrap())
        }
    }));
    let source = ManifestSource::new(racing_client, "manifests-node1".to_owned(), "id".to_owned());
    let problems = source.synchronize(Vec::new()).await.unwrap();
    assert!(matches!(problems[..], [ManifestProblem { is_temporary: true, .. }]), "{problems:?}");
    // The next attempt leaves the object to the second source.
    apply_valid_files(&server, &[]).await;
    assert_eq!(
        server.get(&format!("{CONFIG_MAPS_PATH}/one")).await.expect_code(200)["data"],
        json!({"a": "x"})
    );
    server.get(INVENTORY_PATH).await.expect_failure(404);
}

#[tokio::test]
async fn object_of_two_sources_is_deleted_with_the_last() {
    let server = TestApiServer::new().await;
    let manifest = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: one}\ndata: {a: x}\n";
    let (path, files) = (format!("{CONFIG_MAPS_PATH}/one"), [("a.yaml", manifest)]);
    apply_valid_files(&server, &files).await;
    assert!(synchronize_directory(&server, "manifests-node2", "id2", &files).await.is_empty());
    apply_valid_files(&server, &[]).await;
    assert_eq!(server.get(&path).await.expect_code(200)["data"], json!({"a": "x"}));
    assert!(synchronize_directory(&server, "manifests-node2", "id2", &[]).await.is_empty());
    server.get(&path).await.expect_failure(404);
}

#[tokio::test]
async fn mistake_in_one_document_does_not_affect_others() {
    let server = TestApiServer::new().await;
    let config_map = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: fine}\n";
    let deployment = "apiVersion: apps/v1\nkind: Deployment\nmetadata: {name: web}\nspec: {replica: 2}\n";
    let text = format!("{config_map}---\n{deployment}");
    let files = [("web.yaml", text.as_str())];
    let problems = synchronize(&server, &files).await;
    let [problem] = &problems[..] else { panic!("{problems:?}") };
    let text = problem.to_string();
    assert!(text.starts_with("web.yaml: document 2, Deployment web: "), "{text}");
    assert!(text.contains("replica") && problem.is_temporary, "{text}");
    server.get(&format!("{CONFIG_MAPS_PATH}/fine")).await.expect_code(200);
    server.get(&format!("{DEPLOYMENTS_PATH}/web")).await.expect_failure(404);
    // Only the failed object is applied again.
    let patch = json!({"data": {"a": "changed"}});
    server.patch(&format!("{CONFIG_MAPS_PATH}/fine"), "merge", patch).await.expect_code(200);
    assert_eq!(synchronize(&server, &files).await, problems);
    let object = server.get(&format!("{CONFIG_MAPS_PATH}/fine")).await.expect_code(200);
    assert_eq!(object["data"]["a"], "changed");
}

#[tokio::test]
async fn addons_are_enabled_updated_and_disabled() {
    let server = TestApiServer::new().await;
    let client = server.api.in_process_client(User::admin());
    let addon = Addon::find("monitoring").unwrap();
    assert!(!addon.status(&client).await.unwrap().enabled);
    addon.enable(&client, AddonSettings { status_port: 8080 }).await.unwrap();
    let status = addon.status(&client).await.unwrap();
    let workloads: Vec<_> =
        status.workloads.iter().map(|w| (&*w.name, w.ready_pods, w.desired_pods)).collect();
    assert_eq!(workloads, [("grafana", 0, 1), ("victoria-metrics", 0, 1)]);
    // A leader with another configuration updates the add-on.
    manifests::update_enabled_addons(&client, AddonSettings { status_port: 8081 }).await.unwrap();
    let path = "/api/v1/namespaces/monitoring/configmaps/victoria-metrics";
    let config = server.get(path).await.expect_code(200);
    assert!(config["data"]["scrape.yaml"].as_str().unwrap().contains(":8081"));
    // The command restores what was deleted.
    server.delete(path, json!({})).await.expect_code(200);
    addon.enable(&client, AddonSettings { status_port: 8081 }).await.unwrap();
    server.get(path).await.expect_code(200);
    assert!(addon.disable(&client).await.unwrap().is_empty());
    assert!(!addon.status(&client).await.unwrap().enabled);
    server.get(path).await.expect_failure(404);
    let sleep = Addon::find("sleep").unwrap();
    sleep.enable(&client, AddonSettings { status_port: 8080 }).await.unwrap();
}

#[tokio::test]
async fn grafana_answers_only_private_addresses() {
    let server = TestApiServer::new().await;
    let client = server.api.in_process_client(User::admin());
    let addon = Addon::find("monitoring").unwrap();
    addon.enable(&client, AddonSettings { status_port: 8080 }).await.unwrap();
    let service = server.get("/api/v1/namespaces/monitoring/services/grafana").await.expect_code(200);
    let ranges =
        &service["metadata"]["annotations"]["service.beta.kubernetes.io/load-balancer-source-ranges"];
    assert!(ranges.as_str().unwrap().starts_with("10.0.0.0/8,"), "{ranges}");
    assert!(service["spec"]["loadBalancerSourceRanges"].is_null(), "an owner's own ranges would be replaced");
}

#[tokio::test]
async fn gateway_api_addon_defines_its_kinds() {
    let server = TestApiServer::new().await;
    let client = server.api.in_process_client(User::admin());
    let addon = Addon::find("gateway-api").unwrap();
    addon.enable(&client, AddonSettings { status_port: 8080 }).await.unwrap();
    let create = async |plural: &str, kind: &str, spec: Value| {
        let path = format!("/apis/gateway.networking.k8s.io/v1/namespaces/default/{plural}");
        let object = json!({"apiVersion": "gateway.networking.k8s.io/v1", "kind": kind,
            "metadata": {"name": "web"}, "spec": spec});
        server.post(&path, object).await
    };
    let gateway = |port: u32| {
        let listeners = json!([{"name": "http", "protocol": "HTTP", "port": port}]);
        json!({"gatewayClassName": "bramble", "listeners": listeners})
    };
    create("gateways", "Gateway", gateway(0)).await.expect_failure(422);
    let created = create("gateways", "Gateway", gateway(80)).await.expect_code(201);
    assert_eq!(created["spec"]["listeners"][0]["allowedRoutes"]["namespaces"]["from"], "Same");
    let mirror = json!({"type": "RequestMirror", "requestMirror": {"backendRef": {"name": "copy"}}});
    let route = |backend: Value| json!({"parentRefs": [{"name": "web"}], "rules": [{"backendRefs": [backend], "filters": [mirror]}]});
    create("httproutes", "HTTPRoute", route(json!({"name": "web"}))).await.expect_failure(422);
    let created = create("httproutes", "HTTPRoute", route(json!({"name": "web", "port": 80})));
    let spec = &created.await.expect_code(201)["spec"];
    assert_eq!(spec["parentRefs"][0]["kind"], "Gateway");
    let rule = &spec["rules"][0];
    assert_eq!(rule["matches"], json!([{"path": {"type": "PathPrefix", "value": "/"}}]));
    assert_eq!(rule["filters"][0], mirror, "filters that are not supported are kept");
    server.get("/apis/gateway.networking.k8s.io/v1beta1/httproutes").await.expect_code(200);
    let grpc_route = |method: Value| json!({"rules": [{"matches": [{"method": method}]}]});
    for method in [json!({}), json!({"service": "shop.Cart/Add"})] {
        create("grpcroutes", "GRPCRoute", grpc_route(method)).await.expect_failure(422);
    }
    create("grpcroutes", "GRPCRoute", grpc_route(json!({"service": "shop.Cart"}))).await.expect_code(201);
}

#[tokio::test]
async fn disabled_addon_names_the_objects_that_it_keeps() {
    let server = TestApiServer::new().await;
    let client = server.api.in_process_client(User::admin());
    let settings = json!({"metadata": {"name": "bramble-registry"}, "data": {"enabled": "true"}});
    let path = "/api/v1/namespaces/kube-system/configmaps";
    server.create_object(path, settings).await;
    let addon = Addon::find("registry").unwrap();
    addon.enable(&client, AddonSettings { status_port: 8080 }).await.unwrap();
    assert_eq!(addon.disable(&client).await.unwrap(), ["ConfigMap kube-system/bramble-registry"]);
    server.get(&format!("{path}/bramble-registry")).await.expect_code(200);
}

#[tokio::test]
async fn helm_chart_gets_a_job_with_its_values() {
    let server = TestApiServer::new().await;
    manifests::apply_builtin_definitions(&server.api.in_process_client(User::admin())).await.unwrap();
    let _controllers = server.run_controllers();
    let charts_path = "/apis/helm.cattle.io/v1/namespaces/default/helmcharts";
    let spec = json!({"chart": "nginx", "repo": "https://charts.example", "set": {"replicas": 2}, "valuesContent": "a: b"});
    let chart = json!({"apiVersion": "helm.cattle.io/v1", "kind": "HelmChart", "metadata": {"name": "web"}, "spec": spec});
    server.create_object(charts_path, chart).await;
    let job_path = "/apis/batch/v1/namespaces/default/jobs/helm-install-web";
    let job = server.wait_for(job_path, |response| response.code == 200).await;
    let args = &job["spec"]["template"]["spec"]["containers"][0]["args"];
    assert_eq!(*args, json!(["install", "--set", "replicas=2"]));
    let secret = server.get("/api/v1/namespaces/default/secrets/chart-values-web").await.expect_code(200);
    assert_eq!(secret["data"]["HelmChartValuesContent"], "YTogYg==");
    server
        .get("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/helm-default-web")
        .await
        .expect_code(200);
    let has_job_name = |body: &Value| body["status"]["jobName"] == "helm-install-web";
    server.wait_for(&format!("{charts_path}/web"), |response| has_job_name(&response.body)).await;
    // Another version needs another Job.
    let patch = json!({"spec": {"version": "1.2"}});
    server.patch(&format!("{charts_path}/web"), "merge", patch).await.expect_code(200);
    let old_uid = &job["metadata"]["uid"];
    let is_new = |body: &Value| !body["metadata"]["uid"].is_null() && body["metadata"]["uid"] != *old_uid;
    server.wait_for(job_path, |response| response.code == 200 && is_new(&response.body)).await;
}
