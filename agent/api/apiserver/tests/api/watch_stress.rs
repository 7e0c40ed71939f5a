//! Checks that no change is lost on its way from the store to the caches of clients and controllers, while many clients
//! write. Each round ends without further writes, because a later event would hide a lost one.

use std::collections::BTreeSet;

use api_client::ResourceApi;
use api_client::watch::{ListWatch, ObjectStore};
use controllers::{CachedVersions, ControllerManagerConfig};
use futures::StreamExt;
use futures::future::try_join_all;
use k8s_openapi::api::core::v1::{Endpoints, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde::Serialize;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::*;

const WRITERS: usize = 6;
const ROUNDS: usize = 12;
const SERVICES_PATH: &str = "/api/v1/namespaces/default/services";
const ENDPOINTS_PATH: &str = "/api/v1/namespaces/default/endpoints";
const DEPLOYMENTS_PATH: &str = "/apis/apps/v1/namespaces/default/deployments";
const DEFAULT_PODS_PATH: &str = "/api/v1/namespaces/default/pods";
const REPLICAS: usize = 3;
const SLICES_PATH: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";

/// Creates, changes, deletes or replaces a Service without a selector and its Endpoints, depending on the round.
async fn change_service(server: Arc<TestApiServer>, writer: usize, round: usize) {
    let name = format!("service-{writer}");
    let ports = json!([{"port": 80}]);
    let service = json!({"metadata": {"name": name}, "spec": {"clusterIP": "None", "ports": ports}});
    let endpoints = |version: usize| {
        let subset = json!({"addresses": [{"ip": format!("10.9.{round}.{version}")}], "ports": ports});
        json!({"metadata": {"name": name}, "subsets": [subset]})
    };
    let (service_path, endpoints_path) =
        (format!("{SERVICES_PATH}/{name}"), format!("{ENDPOINTS_PATH}/{name}"));
    let variant = (writer + round) % 3;
    if round > 0 && variant != 0 {
        server.delete(&endpoints_path, Value::Null).await.expect_code(200);
    }
    if round > 0 && variant == 2 {
        server.delete(&service_path, Value::Null).await.expect_code(200);
    }
    if round == 0 || variant == 2 {
        server.create_object(SERVICES_PATH, service).await;
    }
    if round == 0 || variant != 0 {
        server.create_object(ENDPOINTS_PATH, endpoints(1)).await;
    }
    server.put(&endpoints_path, endpoints(2)).await.expect_code(200);
    // These writes push the changes out of a short history.
    for number in 0..writer {
        let name = format!("noise-{writer}-{round}-{number}");
        server.create_object(CONFIG_MAPS_PATH, config_map_manifest(&name, "1")).await;
    }
}

/// Replaces a Deployment, and deletes pods and a ConfigMap while the controllers create them. So the controllers' own
/// writes race with their watches.
async fn change_workload(server: Arc<TestApiServer>, round: usize) {
    let labels = json!({"round": round.to_string()});
    let template =
        json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let spec = json!({"replicas": REPLICAS, "selector": {"matchLabels": labels}, "template": template});
    if round > 0 {
        server.delete(&format!("{DEPLOYMENTS_PATH}/app"), Value::Null).await.expect_code(200);
    }
    server.create_object(DEPLOYMENTS_PATH, json!({"metadata": {"name": "app"}, "spec": spec})).await;
    let is_new = |pod: &Value| pod["metadata"]["labels"]["round"] == labels["round"];
    for _ in 0..2 {
        server.wait_for(DEFAULT_PODS_PATH, |response| list_items(response).any(is_new)).await;
        server.delete(DEFAULT_PODS_PATH, Value::Null).await.expect_code(200);
        server.delete(&format!("{CONFIG_MAPS_PATH}/kube-root-ca.crt"), Value::Null).await;
    }
}

/// Compares each kind in the cache that all controllers read with the API.
async fn wait_until_controller_cache_is_current(
    server: &TestApiServer,
    cache: &watch::Receiver<CachedVersions>,
) {
    let paths: Vec<String> = cache.borrow().keys().cloned().collect();
    assert!(paths.iter().any(|path| path == "/api/v1/pods"), "{paths:?}");
    for path in paths {
        let is_current = |response: &ApiResponse| {
            let metadata = list_items(response).map(|object| &object["metadata"]);
            let versions =
                metadata.map(|meta| (json_string(&meta["uid"]), json_string(&meta["resourceVersion"])));
            cache.borrow()[&path] == versions.collect::<std::collections::BTreeMap<_, _>>()
        };
        server.wait_for(&path, is_current).await;
    }
}

fn list_items(response: &ApiResponse) -> impl Iterator<Item = &Value> {
    response.body["items"].as_array().into_iter().flatten()
}

async fn wait_until_cache_is_current<K: Serialize>(
    server: &TestApiServer,
    path: &str,
    cache: &ObjectStore<K>,
) {
    let version = |object: &Value| json_string(&object["metadata"]["resourceVersion"]);
    let is_current = |response: &ApiResponse| {
        let cached: BTreeSet<_> = cache.state().iter().map(|object| version(&json!(**object))).collect();
        cached == list_items(response).map(version).collect()
    };
    server.wait_for(path, is_current).await;
}

async fn assert_no_change_is_lost(history_events: usize) {
    let server = TestApiServer::with_kubelet_connector(Arc::new(UnreachableKubelets), history_events).await;
    let server = Arc::new(server);
    let client = server.api.in_process_client(User::admin());
    let (observer, controller_cache) = watch::channel(CachedVersions::new());
    let config = ControllerManagerConfig {
        cache_observer: Some(observer),
        ..ControllerManagerConfig::new("10.1.0.0/16".parse().unwrap(), 6443)
    };
    let ([pods], shutdown) = (controllers::watch_pods(client.clone()), CancellationToken::new());
    tokio::spawn(controllers::run(config, client.clone(), pods, shutdown.clone()));
    let _controllers = shutdown.drop_guard();
    let (services, endpoints, slices) = Default::default();
    let changes = futures::stream::select_all([
        ListWatch::<Service>::new(ResourceApi::all(client.clone())).store_in(&services).boxed(),
        ListWatch::<Endpoints>::new(ResourceApi::all(client.clone())).store_in(&endpoints).boxed(),
        ListWatch::<EndpointSlice>::new(ResourceApi::all(client)).store_in(&slices).boxed(),
    ]);
    let _watches = AbortOnDropHandle::new(tokio::spawn(changes.count()));
    for round in 0..ROUNDS {
        let writers = (0..WRITERS).map(|writer| tokio::spawn(change_service(server.clone(), writer, round)));
        try_join_all(writers.chain([tokio::spawn(change_workload(server.clone(), round))])).await.unwrap();
        let last_address = json!([format!("10.9.{round}.2")]);
        let are_mirrored = |response: &ApiResponse| {
            let mirrors = list_items(response).filter(|slice| slice["metadata"]["name"] != "kubernetes");
            mirrors.map(|slice| &slice["endpoints"][0]["addresses"]).eq([&last_address; WRITERS])
        };
        server.wait_for(SLICES_PATH, are_mirrored).await;
        let are_replaced = |response: &ApiResponse| {
            let rounds = list_items(response).map(|pod| &pod["metadata"]["labels"]["round"]);
            rounds.eq([&json!(round.to_string()); REPLICAS])
        };
        server.wait_for(DEFAULT_PODS_PATH, are_replaced).await;
        wait_until_controller_cache_is_current(&server, &controller_cache).await;
        wait_until_cache_is_current(&server, SERVICES_PATH, &services).await;
        wait_until_cache_is_current(&server, ENDPOINTS_PATH, &endpoints).await;
        wait_until_cache_is_current(&server, SLICES_PATH, &slices).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn controllers_and_caches_get_every_change() {
    assert_no_change_is_lost(4096).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn controllers_and_caches_get_every_change_if_watches_start_too_late() {
    assert_no_change_is_lost(4).await;
}
