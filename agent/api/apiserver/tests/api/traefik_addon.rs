//! The add-on `traefik` beside the definitions of Traefik's chart.

use api_client::{ApiClient, ApiError, ResourceApi};
use apiserver::User;
use http::Request;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use manifests::{Addon, AddonSettings, FileContent, ManifestFile, ManifestSource, update_enabled_addons};
use serde_json::{Value, json};

use super::TestApiServer;

const SETTINGS: AddonSettings = AddonSettings { status_port: 8080 };
const DEFINITIONS_PATH: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const MIDDLEWARES_PATH: &str = "/apis/traefik.io/v1alpha1/namespaces/default/middlewares";

/// A definition of Middlewares that can be told from that of the add-on.
fn definition(description: &str) -> Value {
    let schema =
        json!({"description": description, "type": "object", "x-kubernetes-preserve-unknown-fields": true});
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "middlewares.traefik.io"},
        "spec": {"group": "traefik.io", "scope": "Namespaced",
            "names": {"kind": "Middleware", "listKind": "MiddlewareList", "plural": "middlewares", "singular": "middleware"},
            "versions": [{"name": "v1alpha1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]}})
}

/// Applies the definition on the server and without force, as Helm 4 does.
async fn install_chart(client: &ApiClient) -> Result<Value, ApiError> {
    let request = Request::patch(format!("{DEFINITIONS_PATH}/middlewares.traefik.io?fieldManager=helm"))
        .header("content-type", "application/apply-patch+yaml");
    client.request(request.body(definition("chart").to_string().into_bytes()).unwrap()).await
}

async fn enable_former_addon(client: &ApiClient) {
    let content = FileContent::Text(definition("former").to_string());
    let source = ManifestSource::new(client.clone(), "addon-traefik-middlewares".to_owned(), String::new());
    let problems =
        source.synchronize(vec![ManifestFile { path: "traefik-middlewares.yaml".to_owned(), content }]);
    assert!(problems.await.unwrap().is_empty());
}

async fn create_middleware(server: &TestApiServer) {
    let middleware = json!({"apiVersion": "traefik.io/v1alpha1", "kind": "Middleware",
        "metadata": {"name": "kept"}, "spec": {"compress": {}}});
    server.create_object(MIDDLEWARES_PATH, middleware).await;
}

/// Returns the description of the definition, if it is not being deleted and still has its Middleware.
async fn intact_definition(server: &TestApiServer) -> Value {
    server.get(&format!("{MIDDLEWARES_PATH}/kept")).await.expect_code(200);
    let definition = server.get(&format!("{DEFINITIONS_PATH}/middlewares.traefik.io")).await.expect_code(200);
    assert_eq!(definition["metadata"]["deletionTimestamp"], Value::Null);
    definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["description"].clone()
}

#[tokio::test]
async fn definitions_of_the_chart_replace_those_of_the_addon_and_stay() {
    for is_chart_first in [false, true] {
        let server = TestApiServer::new().await;
        let (addon, client) = (Addon::find("traefik").unwrap(), server.api.in_process_client(User::admin()));
        if is_chart_first {
            install_chart(&client).await.unwrap();
        }
        addon.enable(&client, SETTINGS).await.unwrap();
        create_middleware(&server).await;
        if !is_chart_first {
            install_chart(&client).await.unwrap();
        }
        addon.enable(&client, SETTINGS).await.unwrap();
        assert_eq!(
            addon.disable(&client).await.unwrap(),
            ["CustomResourceDefinition middlewares.traefik.io"]
        );
        assert_eq!(intact_definition(&server).await, "chart", "{is_chart_first}");
    }
}

#[tokio::test]
async fn definitions_of_the_addon_stay_while_traefik_is_installed() {
    let server = TestApiServer::new().await;
    let (addon, client) = (Addon::find("traefik").unwrap(), server.api.in_process_client(User::admin()));
    addon.enable(&client, SETTINGS).await.unwrap();
    create_middleware(&server).await;
    let class =
        json!({"metadata": {"name": "public"}, "spec": {"controller": "traefik.io/ingress-controller"}});
    server.create_object("/apis/networking.k8s.io/v1/ingressclasses", class).await;
    assert_eq!(addon.disable(&client).await.unwrap().len(), 16);
    intact_definition(&server).await;
}

#[tokio::test]
async fn former_addon_is_updated_with_its_middlewares() {
    let server = TestApiServer::new().await;
    let (addon, client) = (Addon::find("traefik").unwrap(), server.api.in_process_client(User::admin()));
    enable_former_addon(&client).await;
    create_middleware(&server).await;
    assert_eq!(install_chart(&client).await.unwrap_err().status_code(), Some(409));
    assert!(addon.status(&client).await.unwrap().enabled);
    update_enabled_addons(&client, SETTINGS).await.unwrap();
    ResourceApi::<CustomResourceDefinition>::all(client.clone())
        .get("ingressroutes.traefik.io")
        .await
        .unwrap();
    server
        .get("/api/v1/namespaces/kube-system/configmaps/bramble-addon-traefik-middlewares")
        .await
        .expect_failure(404);
    install_chart(&client).await.unwrap();
    assert_eq!(intact_definition(&server).await, "chart");
}

#[tokio::test]
async fn former_addon_can_be_disabled() {
    let server = TestApiServer::new().await;
    let (addon, client) = (Addon::find("traefik").unwrap(), server.api.in_process_client(User::admin()));
    enable_former_addon(&client).await;
    assert!(addon.disable(&client).await.unwrap().is_empty());
    assert!(!addon.status(&client).await.unwrap().enabled);
}
