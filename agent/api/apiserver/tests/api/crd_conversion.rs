//! Tests of conversion webhooks for custom resources.

use super::admission_webhooks::FakeWebhook;
use super::*;

const DEFINITIONS_PATH: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const API_GROUP_PATH: &str = "/apis/example.com";
const STORE_KEY_PREFIX: &str = "/registry/example.com/routes/default";

fn routes_path(version: &str) -> String {
    format!("{API_GROUP_PATH}/{version}/namespaces/default/routes")
}

/// A CustomResourceDefinition with two versions. A v1 route has `to: host:port`, a v2 route has `host` and
/// `port`.
fn route_definition(webhook: &FakeWebhook) -> Value {
    let schema = |spec: Value| json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": {"type": "object", "properties": spec}}}});
    let string = || json!({"type": "string"});
    json!({"metadata": {"name": "routes.example.com"}, "spec": {"group": "example.com", "scope": "Namespaced",
        "names": {"plural": "routes", "kind": "Route"},
        "conversion": {"strategy": "Webhook", "webhook": {"clientConfig": webhook.client_config(), "conversionReviewVersions": ["v1"]}},
        "versions": [
            {"name": "v1", "served": true, "storage": true, "schema": schema(json!({"to": string()}))},
            {"name": "v2", "served": true, "storage": false, "schema": schema(json!({"host": string(), "port": string()})),
                "selectableFields": [{"jsonPath": ".spec.host"}], "subresources": {"status": {}}}]}})
}

fn route_manifest(version: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": format!("example.com/{version}"), "kind": "Route", "metadata": {"name": name}, "spec": spec})
}

fn convert_routes(request: &Value) -> Value {
    let objects = request["objects"].as_array().unwrap().iter().map(|object| {
        let mut object = object.clone();
        assert_ne!(object["apiVersion"], request["desiredAPIVersion"]);
        object["apiVersion"] = request["desiredAPIVersion"].clone();
        object["spec"] = match object["spec"]["to"].as_str() {
            Some(to) => {
                let (host, port) = to.split_once(':').unwrap();
                json!({"host": host, "port": port})
            }
            None => {
                json!({"to": format!("{}:{}", json_string(&object["spec"]["host"]), json_string(&object["spec"]["port"]))})
            }
        };
        // The server must ignore this change, because webhooks may not convert metadata.
        object["metadata"]["generation"] = 99.into();
        object
    });
    json!({"result": {"status": "Success"}, "convertedObjects": objects.collect::<Vec<Value>>()})
}

async fn server_with_routes() -> (TestApiServer, FakeWebhook) {
    let (server, webhook) = (TestApiServer::new().await, FakeWebhook::new(convert_routes).await);
    server.create_object(DEFINITIONS_PATH, route_definition(&webhook)).await;
    (server, webhook)
}

/// Changes the storage version of routes.
async fn set_storage_version(server: &TestApiServer, version: &str) {
    let patch = json!([{"op": "replace", "path": "/spec/versions/0/storage", "value": version == "v1"},
        {"op": "replace", "path": "/spec/versions/1/storage", "value": version == "v2"}]);
    server.patch(&format!("{DEFINITIONS_PATH}/routes.example.com"), "json", patch).await.expect_code(200);
}

fn stored_route(server: &TestApiServer, name: &str) -> Value {
    serde_json::from_slice(&server.durable_store.get(&format!("{STORE_KEY_PREFIX}/{name}")).unwrap().value)
        .unwrap()
}

fn item_specs(list: &Value) -> Vec<Value> {
    list["items"].as_array().unwrap().iter().map(|item| item["spec"].clone()).collect()
}

#[tokio::test]
async fn objects_are_converted_to_the_requested_version() {
    let (server, webhook) = server_with_routes().await;
    let created_route =
        server.create_object(&routes_path("v1"), route_manifest("v1", "a", json!({"to": "x:1"}))).await;
    assert!(webhook.take_requests().is_empty(), "objects in the requested version are not converted");
    let converted_route = server.get(&format!("{}/a", routes_path("v2"))).await.expect_code(200);
    assert_eq!(
        (&converted_route["apiVersion"], &converted_route["spec"]),
        (&json!("example.com/v2"), &json!({"host": "x", "port": "1"}))
    );
    assert_eq!(converted_route["metadata"]["generation"], 1);
    assert_eq!(converted_route["metadata"]["resourceVersion"], created_route["metadata"]["resourceVersion"]);

    // Objects that are written as v2 are stored as v1.
    server
        .create_object(&routes_path("v2"), route_manifest("v2", "b", json!({"host": "y", "port": "2"})))
        .await;
    assert_eq!(
        (&stored_route(&server, "b")["apiVersion"], &stored_route(&server, "b")["spec"]),
        (&json!("example.com/v1"), &json!({"to": "y:2"}))
    );
    let path = format!("{}/b", routes_path("v2"));
    let updated_route = server.patch(&path, "merge", json!({"spec": {"port": "3"}})).await.expect_code(200);
    assert_eq!(
        (&updated_route["spec"], &updated_route["metadata"]["generation"]),
        (&json!({"host": "y", "port": "3"}), &json!(2))
    );
    assert_eq!(stored_route(&server, "b")["spec"], json!({"to": "y:3"}));
    let configuration = route_manifest("v2", "c", json!({"host": "z", "port": "4"}));
    let apply_path = format!("{}/c?fieldManager=me", routes_path("v2"));
    server
        .send_json(Method::PATCH, &apply_path, "application/apply-patch+yaml", &configuration)
        .await
        .expect_code(201);
    let selected_routes =
        server.get(&format!("{}?fieldSelector=spec.host%3Dz", routes_path("v2"))).await.expect_code(200);
    assert_eq!(item_specs(&selected_routes), [json!({"host": "z", "port": "4"})]);
}

#[tokio::test]
async fn objects_can_be_stored_in_several_versions() {
    let (server, webhook) = server_with_routes().await;
    server.create_object(&routes_path("v1"), route_manifest("v1", "a", json!({"to": "x:1"}))).await;
    server.create_object(&routes_path("v1"), route_manifest("v1", "b", json!({"to": "x:2"}))).await;
    set_storage_version(&server, "v2").await;
    server
        .create_object(&routes_path("v2"), route_manifest("v2", "c", json!({"host": "x", "port": "3"})))
        .await;
    assert!(webhook.take_requests().is_empty());
    let list = server.get(&routes_path("v2")).await.expect_code(200);
    let expected = ["1", "2", "3"].map(|port| json!({"host": "x", "port": port}));
    assert_eq!(item_specs(&list), expected);
    let conversion_requests = webhook.take_requests();
    assert_eq!(conversion_requests.len(), 1, "a list needs one conversion request");
    assert_eq!(conversion_requests[0]["objects"].as_array().unwrap().len(), 2);
    assert_eq!(
        item_specs(&server.get(&routes_path("v1")).await.expect_code(200)),
        ["1", "2", "3"].map(|port| json!({"to": format!("x:{port}")}))
    );
    // An update without changes stores the object in the new storage version.
    let old_route = server.get(&format!("{}/a", routes_path("v1"))).await.expect_code(200);
    server.put(&format!("{}/a", routes_path("v1")), old_route).await.expect_code(200);
    assert_eq!(stored_route(&server, "a")["apiVersion"], "example.com/v2");
    assert_eq!(stored_route(&server, "b")["apiVersion"], "example.com/v1");
    server.delete(&routes_path("v2"), Value::Null).await.expect_code(200);
    assert_eq!(server.get(&routes_path("v1")).await.expect_code(200)["items"], json!([]));
}

#[tokio::test]
async fn watch_events_are_converted_to_the_requested_version() {
    let (server, _webhook) = server_with_routes().await;
    server.create_object(&routes_path("v1"), route_manifest("v1", "a", json!({"to": "x:1"}))).await;
    let mut watch = server.watch(&format!("{}?watch=true", routes_path("v2"))).await;
    server
        .patch(&format!("{}/a", routes_path("v1")), "merge", json!({"spec": {"to": "x:2"}}))
        .await
        .expect_code(200);
    server.delete(&format!("{}/a", routes_path("v1")), Value::Null).await.expect_code(200);
    for (event_type, port) in [("ADDED", "1"), ("MODIFIED", "2"), ("DELETED", "2")] {
        let event = watch.next_event().await.unwrap();
        assert_eq!(
            (&event["type"], &event["object"]["spec"]),
            (&json!(event_type), &json!({"host": "x", "port": port}))
        );
        assert_eq!(event["object"]["apiVersion"], "example.com/v2");
    }
}

#[tokio::test]
async fn failed_conversions_are_reported() {
    let server = TestApiServer::new().await;
    let webhook = FakeWebhook::new(|_| json!({"result": {"status": "Failure", "message": "no luck"}})).await;
    server.create_object(DEFINITIONS_PATH, route_definition(&webhook)).await;
    server.create_object(&routes_path("v1"), route_manifest("v1", "a", json!({"to": "x:1"}))).await;
    let expected = "conversion webhook for example.com/v1, Kind=Route failed: no luck";
    for path in [format!("{}/a", routes_path("v2")), routes_path("v2")] {
        assert_eq!(server.get(&path).await.expect_failure(500), (String::new(), expected.to_owned()));
    }
    let watch = server.watch(&format!("{}?watch=true", routes_path("v2"))).await;
    assert_eq!(watch.expect_error_event().await, (500, String::new(), expected.to_owned()));
    let (_, message) = server
        .post(&routes_path("v2"), route_manifest("v2", "b", json!({"host": "y"})))
        .await
        .expect_failure(500);
    assert_eq!(message, expected.replace("v1", "v2"));
    assert!(server.durable_store.get(&format!("{STORE_KEY_PREFIX}/b")).is_none());
    // The definition can be deleted although conversion fails.
    let _controllers = server.run_controllers();
    let path = format!("{DEFINITIONS_PATH}/routes.example.com");
    server.delete(&path, Value::Null).await.expect_code(200);
    server.wait_for(&path, |response| response.code == 404).await;
    assert!(server.durable_store.get(&format!("{STORE_KEY_PREFIX}/a")).is_none());
}

#[tokio::test]
async fn conversion_settings_are_validated() {
    let (server, webhook) = (TestApiServer::new().await, FakeWebhook::new(convert_routes).await);
    let cases = [
        (
            json!({"strategy": "Magic"}),
            "spec.conversion.strategy: Unsupported value: \"Magic\": supported values: \"None\", \"Webhook\"",
        ),
        (
            json!({"strategy": "Webhook", "webhook": {"conversionReviewVersions": ["v1"]}}),
            "spec.conversion.webhookClientConfig: Required value: required when strategy is set to Webhook",
        ),
        (
            json!({"strategy": "Webhook", "webhook": {"clientConfig": webhook.client_config(), "conversionReviewVersions": ["v7"]}}),
            "spec.conversion.conversionReviewVersions: Invalid value: [\"v7\"]: must include at least one of v1, v1beta1",
        ),
        (
            json!({"strategy": "None", "webhook": {"conversionReviewVersions": ["v1"]}}),
            "spec.conversion.conversionReviewVersions: Forbidden: should not be set when strategy is not set to Webhook",
        ),
    ];
    for (conversion, expected) in cases {
        let mut invalid_definition = route_definition(&webhook);
        invalid_definition["spec"]["conversion"] = conversion;
        let (_, message) = server.post(DEFINITIONS_PATH, invalid_definition).await.expect_failure(422);
        assert!(message.ends_with(&format!("is invalid: {expected}")), "{message}");
    }
}
