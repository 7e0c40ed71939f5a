//! Tests of CustomResourceDefinitions and custom resources.

use super::{ApiResponse, TestApiServer, admin_request, json_string};
use axum::body::Body;
use http::{Method, header};
use http_body_util::BodyExt;
use serde_json::{Value, json};

const DEFINITIONS_PATH: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const TOYS_PATH: &str = "/apis/example.com/v1/namespaces/default/toys";

fn toy_schema() -> Value {
    json!({"type": "object", "required": ["spec"], "properties": {
        "spec": {"type": "object", "required": ["color"], "properties": {
            "color": {"type": "string", "enum": ["red", "blue"]},
            "size": {"type": "integer", "minimum": 1, "maximum": 10, "default": 3},
            "name": {"type": "string", "pattern": "^[a-z]+$", "maxLength": 5, "nullable": true},
            "port": {"x-kubernetes-int-or-string": true},
            "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
            "parts": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
                "items": {"type": "object", "required": ["name"], "properties": {
                    "name": {"type": "string"}, "weight": {"type": "number", "default": 1.5}}}},
            "labels": {"type": "object", "additionalProperties": {"type": "string"}},
            "inner": {"type": "object", "x-kubernetes-embedded-resource": true,
                "x-kubernetes-preserve-unknown-fields": true},
            "selector": {"type": "string"}}},
        "status": {"type": "object", "properties": {"replicas": {"type": "integer"}, "phase": {"type": "string"}}}}})
}

/// A CustomResourceDefinition that uses most features.
fn toy_definition() -> Value {
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "toys.example.com"},
        "spec": {"group": "example.com", "scope": "Namespaced",
            "names": {"plural": "toys", "kind": "Toy", "shortNames": ["ty"], "categories": ["all"]},
            "versions": [
                {"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": toy_schema()},
                    "subresources": {"status": {}, "scale": {"specReplicasPath": ".spec.size",
                        "statusReplicasPath": ".status.replicas", "labelSelectorPath": ".spec.selector"}},
                    "selectableFields": [{"jsonPath": ".spec.color"}],
                    "additionalPrinterColumns": [
                        {"name": "Color", "type": "string", "jsonPath": ".spec.color"},
                        {"name": "Size", "type": "integer", "jsonPath": ".spec.size", "priority": 1},
                        {"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"}]},
                {"name": "v1alpha1", "served": true, "storage": false, "deprecated": true,
                    "schema": {"openAPIV3Schema": toy_schema()}}]}})
}

fn toy_manifest(name: &str, spec: Value) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Toy", "metadata": {"name": name}, "spec": spec})
}

async fn server_with_toys() -> TestApiServer {
    let server = TestApiServer::new().await;
    server.create_object(DEFINITIONS_PATH, toy_definition()).await;
    server
}

#[tokio::test]
async fn custom_resources_are_available_immediately() {
    let server = TestApiServer::new().await;
    assert_eq!(server.get(TOYS_PATH).await.expect_failure(404).0, "NotFound");
    let created_definition = server.create_object(DEFINITIONS_PATH, toy_definition()).await;
    assert_eq!(created_definition["status"]["acceptedNames"]["listKind"], "ToyList");
    assert_eq!(created_definition["status"]["storedVersions"], json!(["v1"]));
    let conditions: Vec<_> = created_definition["status"]["conditions"].as_array().unwrap().iter().collect();
    assert!(conditions.iter().all(|c| c["status"] == "True") && conditions.len() == 2, "{conditions:?}");
    let list = server.get(TOYS_PATH).await.expect_code(200);
    assert_eq!((&list["kind"], &list["apiVersion"]), (&json!("ToyList"), &json!("example.com/v1")));

    let groups = server.get("/apis").await.expect_code(200);
    let group = groups["groups"].as_array().unwrap().iter().find(|g| g["name"] == "example.com").unwrap();
    assert_eq!(group["preferredVersion"]["version"], "v1");
    assert_eq!(group["versions"].as_array().unwrap().len(), 2);
    let resources = server.get("/apis/example.com/v1").await.expect_code(200);
    let names: Vec<_> =
        resources["resources"].as_array().unwrap().iter().map(|r| json_string(&r["name"])).collect();
    assert_eq!(names, ["toys", "toys/status", "toys/scale"]);
    assert_eq!(resources["resources"][0]["shortNames"], json!(["ty"]));
    let groups = server.discover_groups("/apis").await;
    let toy_group = groups.iter().find(|i| i["metadata"]["name"] == "example.com").unwrap();
    assert_eq!(toy_group["versions"][0]["resources"][0]["responseKind"]["kind"], "Toy");
}

#[tokio::test]
async fn openapi_describes_custom_resources() {
    let server = server_with_toys().await;
    let index = server.get("/openapi/v3").await.expect_code(200);
    let url = json_string(&index["paths"]["apis/example.com/v1"]["serverRelativeURL"]);
    let document = server.get(&url).await.expect_code(200);
    let schema = &document["components"]["schemas"]["com.example.v1.Toy"];
    assert_eq!(schema["properties"]["spec"]["properties"]["color"]["enum"], json!(["red", "blue"]));
    assert_eq!(schema["x-kubernetes-group-version-kind"][0]["kind"], "Toy");
    assert!(document["components"]["schemas"]["io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"].is_object());
    let path = &document["paths"]["/apis/example.com/v1/namespaces/{namespace}/toys"];
    assert_eq!(path["post"]["x-kubernetes-group-version-kind"]["kind"], "Toy");
    // A changed schema has a different hash in its URL.
    let description_path = "/spec/versions/0/schema/openAPIV3Schema/description";
    let patch = json!([{"op": "add", "path": description_path, "value": "A toy."}]);
    server.patch(&format!("{DEFINITIONS_PATH}/toys.example.com"), "json", patch).await.expect_code(200);
    let index = server.get("/openapi/v3").await.expect_code(200);
    assert_ne!(json_string(&index["paths"]["apis/example.com/v1"]["serverRelativeURL"]), url);
}

#[tokio::test]
async fn custom_resources_are_defaulted_pruned_and_validated() {
    let server = server_with_toys().await;
    let spec = json!({"color": "red", "extra": 1, "free": {"any": {"thing": true}}, "port": "http", "name": null,
        "parts": [{"name": "a", "more": 1}, {"name": "b", "weight": 2}], "labels": {"x": "y"}});
    let response = server.post(TOYS_PATH, toy_manifest("a", spec)).await;
    let warnings: Vec<_> =
        response.headers.get_all(header::WARNING).iter().map(|w| w.to_str().unwrap()).collect();
    assert_eq!(
        warnings,
        [r#"299 - "unknown field \"spec.extra\"""#, r#"299 - "unknown field \"spec.parts[0].more\"""#]
    );
    let created_toy = response.expect_code(201);
    assert_eq!(
        created_toy["spec"],
        json!({"color": "red", "size": 3, "free": {"any": {"thing": true}}, "port": "http", "name": null,
            "parts": [{"name": "a", "weight": 1.5}, {"name": "b", "weight": 2}], "labels": {"x": "y"}})
    );
    assert_eq!(created_toy["metadata"]["generation"], 1);

    let strict_path = format!("{TOYS_PATH}?fieldValidation=Strict");
    let (_, message) = server
        .post(&strict_path, toy_manifest("b", json!({"color": "red", "extra": 1})))
        .await
        .expect_failure(400);
    assert!(message.contains(r#"strict decoding error: unknown field "spec.extra""#), "{message}");
    // Embedded resources can only have the standard metadata fields.
    let inner = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a", "odd": 1}, "more": 1});
    let (_, message) = server
        .post(&strict_path, toy_manifest("b", json!({"color": "red", "inner": inner})))
        .await
        .expect_failure(400);
    assert!(
        message.ends_with(r#"strict decoding error: unknown field "spec.inner.metadata.odd""#),
        "{message}"
    );

    for (spec, expected) in [
        (json!({}), "spec.color: Required value"),
        (
            json!({"color": "pink"}),
            r#"spec.color: Unsupported value: "pink": supported values: "red", "blue""#,
        ),
        (
            json!({"color": "red", "size": "big"}),
            r#"spec.size: Invalid value: "string": spec.size in body must be of type integer: "string""#,
        ),
        (
            json!({"color": "red", "size": 11}),
            "spec.size: Invalid value: 11: spec.size in body should be less than or equal to 10",
        ),
        (
            json!({"color": "red", "name": "AB"}),
            r#"spec.name: Invalid value: "AB": spec.name in body should match '^[a-z]+$'"#,
        ),
        (json!({"color": "red", "name": "abcdef"}), "spec.name: Too long: may not be more than 5 bytes"),
        (
            json!({"color": "red", "parts": [{"name": "a"}, {"name": "a"}]}),
            r#"spec.parts[1]: Duplicate value: {"name":"a"}"#,
        ),
        (
            json!({"color": "red", "port": true}),
            r#"spec.port: Invalid value: "boolean": spec.port in body must be of type integer,string: "boolean""#,
        ),
    ] {
        let (reason, message) = server.post(TOYS_PATH, toy_manifest("bad", spec)).await.expect_failure(422);
        assert_eq!(reason, "Invalid");
        assert_eq!(message, format!(r#"Toy.example.com "bad" is invalid: {expected}"#));
    }
    let (_, message) =
        server.post(TOYS_PATH, toy_manifest("Bad_Name", json!({"color": "red"}))).await.expect_failure(422);
    assert!(message.contains("a lowercase RFC 1123 subdomain"), "{message}");
}

#[tokio::test]
async fn custom_resources_support_patches_status_and_scale() {
    let server = server_with_toys().await;
    let path = format!("{TOYS_PATH}/a");
    let created_toy = server.create_object(TOYS_PATH, toy_manifest("a", json!({"color": "red"}))).await;
    let updated_toy = server.patch(&path, "merge", json!({"spec": {"size": 4}})).await.expect_code(200);
    assert_eq!(
        (&updated_toy["spec"]["size"], &updated_toy["metadata"]["generation"]),
        (&json!(4), &json!(2))
    );
    let patch = json!([{"op": "replace", "path": "/spec/color", "value": "blue"}]);
    assert_eq!(server.patch(&path, "json", patch).await.expect_code(200)["spec"]["color"], "blue");
    let (reason, message) =
        server.patch(&path, "strategic-merge", json!({"spec": {}})).await.expect_failure(415);
    assert_eq!(reason, "UnsupportedMediaType");
    assert!(message.starts_with("the body of the request was in an unknown format"), "{message}");
    assert_eq!(server.put(&path, created_toy).await.expect_failure(409).0, "Conflict");
    let labelled_toy =
        server.patch(&path, "merge", json!({"metadata": {"labels": {"a": "b"}}})).await.expect_code(200);
    assert_eq!(labelled_toy["metadata"]["generation"], 3);

    // The status changes only through its subresource, and the other fields only outside of it.
    let status = json!({"spec": {"size": 9}, "status": {"phase": "Ready", "replicas": 2}});
    let toy_with_status = server.patch(&format!("{path}/status"), "merge", status).await.expect_code(200);
    assert_eq!(
        (&toy_with_status["spec"]["size"], &toy_with_status["status"]["phase"]),
        (&json!(4), &json!("Ready"))
    );
    assert_eq!(toy_with_status["metadata"]["generation"], 3);
    let unchanged_toy =
        server.patch(&path, "merge", json!({"status": {"phase": "Broken"}})).await.expect_code(200);
    assert_eq!(unchanged_toy["status"]["phase"], "Ready");

    let scale = server.get(&format!("{path}/scale")).await.expect_code(200);
    assert_eq!((&scale["spec"]["replicas"], &scale["status"]["replicas"]), (&json!(4), &json!(2)));
    server.patch(&format!("{path}/scale"), "merge", json!({"spec": {"replicas": 5}})).await.expect_code(200);
    assert_eq!(server.get(&path).await.expect_code(200)["spec"]["size"], 5);
    let response = server.patch(&format!("{path}/scale"), "merge", json!({"spec": {"replicas": 50}})).await;
    assert_eq!(response.expect_failure(422).0, "Invalid");
}

#[tokio::test]
async fn writes_to_status_and_scale_keep_the_metadata() {
    let server = server_with_toys().await;
    let path = format!("{TOYS_PATH}/a");
    let mut toy = toy_manifest("a", json!({"color": "red"}));
    toy["metadata"] = json!({"name": "a", "labels": {"a": "b"}, "annotations": {"c": "d"}, "finalizers": ["a.test/f"],
        "ownerReferences": [{"apiVersion": "a.test/v1", "kind": "Box", "name": "box", "uid": "1"}]});
    server.create_object(TOYS_PATH, toy.clone()).await;
    // Without its finalizer, the object would disappear.
    let deleted_toy = server.delete(&path, Value::Null).await.body;
    let metadata = json!({"resourceVersion": deleted_toy["metadata"]["resourceVersion"]});
    let status_path = format!("{path}/status");
    server.put(&status_path, json!({"metadata": metadata, "status": {"replicas": 1}})).await.expect_code(200);
    let metadata = json!({"labels": {"a": "x"}, "annotations": null, "finalizers": []});
    let patch = json!({"metadata": metadata, "spec": {"replicas": 2}, "status": {"phase": "Ready"}});
    server.patch(&status_path, "merge", patch.clone()).await.expect_code(200);
    server.patch(&format!("{path}/scale"), "merge", patch).await.expect_code(200);
    let stored_toy = server.get(&path).await.expect_code(200);
    assert_eq!(stored_toy["status"], json!({"replicas": 1, "phase": "Ready"}));
    for (name, value) in toy["metadata"].as_object().unwrap() {
        assert_eq!(&stored_toy["metadata"][name], value, "{name}");
    }
}

#[tokio::test]
async fn apply_to_the_status_owns_no_metadata() {
    let server = server_with_toys().await;
    let apply = async |subresource: &str, toy: &Value| {
        let path = format!("{TOYS_PATH}/a{subresource}?fieldManager=operator");
        server.send_json(Method::PATCH, &path, "application/apply-patch+yaml", toy).await
    };
    let plain_toy = toy_manifest("a", json!({"color": "red"}));
    let mut toy = plain_toy.clone();
    toy["metadata"]["finalizers"] = json!(["a.test/f"]);
    apply("", &toy).await.expect_code(201);
    toy["status"] = json!({"replicas": 1});
    apply("/status", &toy).await.expect_code(200);
    let stored_toy = apply("", &plain_toy).await.expect_code(200);
    assert_eq!(stored_toy["metadata"]["finalizers"], Value::Null);
    assert_eq!(stored_toy["status"]["replicas"], 1);
}

#[tokio::test]
async fn all_versions_of_a_custom_resource_show_the_same_objects() {
    let server = server_with_toys().await;
    server.create_object(TOYS_PATH, toy_manifest("a", json!({"color": "red"}))).await;
    let old_version_path = "/apis/example.com/v1alpha1/namespaces/default/toys";
    let response = server.get(&format!("{old_version_path}/a")).await;
    let warning = response.headers[header::WARNING].to_str().unwrap().to_owned();
    assert_eq!(warning, r#"299 - "example.com/v1alpha1 Toy is deprecated""#);
    let toy = response.expect_code(200);
    assert_eq!((&toy["apiVersion"], &toy["spec"]["color"]), (&json!("example.com/v1alpha1"), &json!("red")));
    let updated_toy = server
        .patch(&format!("{old_version_path}/a"), "merge", json!({"spec": {"color": "blue"}}))
        .await
        .expect_code(200);
    assert_eq!(updated_toy["apiVersion"], "example.com/v1alpha1");
    let toy = server.get(&format!("{TOYS_PATH}/a")).await.expect_code(200);
    assert_eq!((&toy["apiVersion"], &toy["spec"]["color"]), (&json!("example.com/v1"), &json!("blue")));
    // Stop serving the old version.
    let path = format!("{DEFINITIONS_PATH}/toys.example.com");
    let patch = json!([{"op": "replace", "path": "/spec/versions/1/served", "value": false}]);
    server.patch(&path, "json", patch).await.expect_code(200);
    assert_eq!(server.get(old_version_path).await.code, 404);
}

#[tokio::test]
async fn custom_resources_support_tables_selectors_and_watches() {
    let server = server_with_toys().await;
    server.create_object(TOYS_PATH, toy_manifest("a", json!({"color": "red"}))).await;
    server.create_object(TOYS_PATH, toy_manifest("b", json!({"color": "blue"}))).await;
    let mut request = admin_request(Method::GET, TOYS_PATH, Body::empty());
    request
        .headers_mut()
        .insert(header::ACCEPT, "application/json;as=Table;v=v1;g=meta.k8s.io".parse().unwrap());
    let table = server.send_request(request).await.expect_code(200);
    let names: Vec<_> =
        table["columnDefinitions"].as_array().unwrap().iter().map(|c| json_string(&c["name"])).collect();
    assert_eq!(names, ["Name", "Color", "Size", "Age"]);
    let cells = table["rows"][0]["cells"].as_array().unwrap();
    assert_eq!(cells[..3], [json!("a"), json!("red"), json!(3)]);
    assert!(cells[3].as_str().unwrap().ends_with('s'), "{cells:?}");
    let list = server.get(&format!("{TOYS_PATH}?fieldSelector=spec.color%3Dblue")).await.expect_code(200);
    assert_eq!(list["items"].as_array().unwrap().len(), 1);
    let error = server.get(&format!("{TOYS_PATH}?fieldSelector=spec.size%3D3")).await.expect_failure(400);
    assert_eq!(error.1, "field label not supported: spec.size");

    let watch =
        server.api.handle(admin_request(Method::GET, &format!("{TOYS_PATH}?watch=1"), Body::empty())).await;
    let mut lines = watch.into_body();
    let frame = lines.frame().await.unwrap().unwrap().into_data().unwrap();
    let first_event: Value = serde_json::from_slice(frame.split(|b| *b == b'\n').next().unwrap()).unwrap();
    assert_eq!((&first_event["type"], &first_event["object"]["kind"]), (&json!("ADDED"), &json!("Toy")));
}

#[tokio::test]
async fn deleting_a_definition_deletes_its_objects() {
    let server = server_with_toys().await;
    let _controllers = server.run_controllers();
    server.create_object(TOYS_PATH, toy_manifest("a", json!({"color": "red"}))).await;
    let mut toy_with_finalizer = toy_manifest("held", json!({"color": "red"}));
    toy_with_finalizer["metadata"]["finalizers"] = json!(["example.com/hold"]);
    server.create_object(TOYS_PATH, toy_with_finalizer).await;
    let path = format!("{DEFINITIONS_PATH}/toys.example.com");
    let deleted_definition = server.delete(&path, Value::Null).await.expect_code(200);
    assert_eq!(
        deleted_definition["metadata"]["finalizers"],
        json!(["customresourcecleanup.apiextensions.k8s.io"])
    );
    assert!(
        deleted_definition["status"]["conditions"]
            .as_array()
            .unwrap()
            .iter()
            .any(|c| c["type"] == "Terminating")
    );
    wait_for_code(&server, &format!("{TOYS_PATH}/a"), 404).await;
    let (reason, message) =
        server.post(TOYS_PATH, toy_manifest("new", json!({"color": "red"}))).await.expect_failure(405);
    assert_eq!(reason, "MethodNotAllowed");
    assert_eq!(message, "create not allowed while custom resource definition is terminating");
    // The definition exists until the finalizers of its objects are removed.
    let is_deleting = |response: &ApiResponse| response.body["metadata"]["deletionTimestamp"].is_string();
    server.wait_for(&format!("{TOYS_PATH}/held"), is_deleting).await;
    server
        .patch(&format!("{TOYS_PATH}/held"), "merge", json!({"metadata": {"finalizers": null}}))
        .await
        .expect_code(200);
    wait_for_code(&server, &path, 404).await;
    assert_eq!(server.get(TOYS_PATH).await.code, 404);
    // A new definition of the same name has no objects.
    server.create_object(DEFINITIONS_PATH, toy_definition()).await;
    assert_eq!(server.get(TOYS_PATH).await.expect_code(200)["items"], json!([]));
}

#[tokio::test]
async fn missing_webhook_does_not_prevent_the_deletion_of_a_definition() {
    let server = server_with_toys().await;
    server.create_object(TOYS_PATH, toy_manifest("a", json!({"color": "red"}))).await;
    let rule = json!({"operations": ["DELETE"], "apiGroups": ["example.com"], "apiVersions": ["*"], "resources": ["toys"]});
    let webhook = json!({"name": "gone.example.com", "rules": [rule], "sideEffects": "None",
        "clientConfig": {"service": {"namespace": "default", "name": "gone"}}, "admissionReviewVersions": ["v1"]});
    let configuration = json!({"metadata": {"name": "gone"}, "webhooks": [webhook]});
    let configurations_path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    server.create_object(configurations_path, configuration).await;
    server.delete(&format!("{TOYS_PATH}/a"), Value::Null).await.expect_failure(500);
    let path = format!("{DEFINITIONS_PATH}/toys.example.com");
    server.delete(&path, Value::Null).await.expect_code(200);
    // A new leader finds the deleted definition, too.
    let _controllers = server.run_controllers();
    wait_for_code(&server, &path, 404).await;
}

/// Repeats a GET until it returns this status code.
async fn wait_for_code(server: &TestApiServer, path: &str, code: u16) {
    server.wait_for(path, |response| response.code == code).await;
}

#[tokio::test]
async fn invalid_definitions_are_rejected_with_upstream_messages() {
    let server = TestApiServer::new().await;
    let cases: Vec<(&str, Value, &str)> = vec![
        (
            "/metadata/name",
            json!("toy.example.com"),
            r#"metadata.name: Invalid value: "toy.example.com": must be spec.names.plural+"."+spec.group"#,
        ),
        (
            "/spec/scope",
            json!("World"),
            r#"spec.scope: Unsupported value: "World": supported values: "Cluster", "Namespaced""#,
        ),
        (
            "/spec/versions/1/storage",
            json!(true),
            r#"spec.versions: Invalid value: ["v1","v1alpha1"]: must have exactly one version marked as storage version"#,
        ),
        (
            "/spec/versions/0/subresources/scale/specReplicasPath",
            json!(".status.size"),
            r#"spec.versions[0].subresources.scale.specReplicasPath: Invalid value: ".status.size": should be a json path under .spec"#,
        ),
    ];
    for (pointer, value, expected) in cases {
        let mut invalid_definition = toy_definition();
        *invalid_definition.pointer_mut(pointer).unwrap() = value;
        let (_, message) = server.post(DEFINITIONS_PATH, invalid_definition).await.expect_failure(422);
        assert!(message.ends_with(&format!("is invalid: {expected}")), "{message}");
    }
    let cases = [
        (
            json!({"type": "string"}),
            r#"spec.validation.openAPIV3Schema.type: Invalid value: "string": must be object at the root"#,
        ),
        (
            json!({"type": "object", "properties": {"a": {}}}),
            "spec.validation.openAPIV3Schema.properties[a].type: Required value: must not be empty for specified object fields",
        ),
        (
            json!({"type": "object", "properties": {"a": {"type": "array"}}}),
            "spec.validation.openAPIV3Schema.properties[a].items: Required value: must be specified",
        ),
        (
            json!({"type": "object", "properties": {"a": {"type": "object", "$ref": "#/properties/a"}}}),
            "spec.validation.openAPIV3Schema.properties[a].$ref: Forbidden: $ref is not supported",
        ),
        (
            json!({"type": "object", "properties": {"a": {"type": "integer", "default": "x"}}}),
            r#"spec.validation.openAPIV3Schema.properties[a].default: Invalid value: "string": spec.validation.openAPIV3Schema.properties[a].default in body must be of type integer: "string""#,
        ),
        (
            json!({"type": "object", "anyOf": [{"properties": {"b": {"minimum": 1}}}]}),
            "spec.validation.openAPIV3Schema.properties[b]: Required value: because it is defined in spec.validation.openAPIV3Schema.anyOf[0].properties[b]",
        ),
    ];
    for (schema, expected) in cases {
        let mut invalid_definition = toy_definition();
        invalid_definition["spec"]["versions"].as_array_mut().unwrap().truncate(1);
        invalid_definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"] = schema;
        invalid_definition["spec"]["versions"][0]["selectableFields"] = json!([]);
        // With a status subresource, `anyOf` would not be allowed at the root at all.
        invalid_definition["spec"]["versions"][0]["subresources"] = json!({});
        let (_, message) = server.post(DEFINITIONS_PATH, invalid_definition).await.expect_failure(422);
        assert_eq!(
            message,
            format!(
                r#"CustomResourceDefinition.apiextensions.k8s.io "toys.example.com" is invalid: {expected}"#
            )
        );
    }
    // The scope is immutable, and two definitions cannot have the same kind.
    server.create_object(DEFINITIONS_PATH, toy_definition()).await;
    let path = format!("{DEFINITIONS_PATH}/toys.example.com");
    let (_, message) =
        server.patch(&path, "merge", json!({"spec": {"scope": "Cluster"}})).await.expect_failure(422);
    assert!(message.ends_with(r#"spec.scope: Invalid value: "Cluster": field is immutable"#), "{message}");
    let mut conflicting_definition = toy_definition();
    conflicting_definition["metadata"]["name"] = "dolls.example.com".into();
    conflicting_definition["spec"]["names"] =
        json!({"plural": "dolls", "singular": "doll", "listKind": "DollList", "kind": "Toy"});
    let created_definition = server.create_object(DEFINITIONS_PATH, conflicting_definition).await;
    let names_condition = created_definition["status"]["conditions"]
        .as_array()
        .unwrap()
        .iter()
        .find(|c| c["type"] == "NamesAccepted")
        .unwrap();
    assert_eq!(
        (&names_condition["status"], &names_condition["reason"]),
        (&json!("False"), &json!("KindConflict"))
    );
    assert_eq!(server.get("/apis/example.com/v1/namespaces/default/dolls").await.code, 404);
}

#[tokio::test]
async fn cel_validation_rules_are_enforced() {
    let server = TestApiServer::new().await;
    let mut definition = toy_definition();
    definition["spec"]["versions"].as_array_mut().unwrap().truncate(1);
    let spec = "/spec/versions/0/schema/openAPIV3Schema/properties/spec";
    let schema_path = |name: &str| format!("{spec}/{name}");
    let mut definition_with_rules = definition.clone();
    definition_with_rules.pointer_mut(spec).unwrap()["x-kubernetes-validations"] = json!([
        {"rule": "self.size <= 5 || self.color == 'red'", "message": "only red ones are big"},
        {"rule": "!has(self.parts) || self.parts.all(p, p.weight < 10.0)",
            "messageExpression": "'too heavy: ' + string(self.parts.size())", "reason": "FieldValueForbidden",
            "fieldPath": ".parts"}]);
    definition_with_rules.pointer_mut(&schema_path("properties/color")).unwrap()["x-kubernetes-validations"] =
        json!([{"rule": "self == oldSelf", "message": "a toy is not painted"}]);
    definition_with_rules.pointer_mut(&schema_path("properties/parts/items/properties/weight")).unwrap()["x-kubernetes-validations"] =
        json!([{"rule": "!oldSelf.hasValue() || self >= oldSelf.value()", "optionalOldSelf": true}]);
    server.create_object(DEFINITIONS_PATH, definition_with_rules.clone()).await;
    let error_message = |response: ApiResponse| response.expect_failure(422).1;
    let invalid_toy_message = |rest: &str| format!(r#"Toy.example.com "a" is invalid: {rest}"#);
    let big_toy_response =
        server.post(TOYS_PATH, toy_manifest("a", json!({"color": "blue", "size": 6}))).await;
    assert_eq!(
        error_message(big_toy_response),
        invalid_toy_message(r#"spec: Invalid value: "object": only red ones are big"#)
    );
    let heavy_spec = json!({"color": "red", "parts": [{"name": "x", "weight": 10}]});
    assert_eq!(
        error_message(server.post(TOYS_PATH, toy_manifest("a", heavy_spec)).await),
        invalid_toy_message("spec.parts: Forbidden: too heavy: 1")
    );
    let valid_spec = json!({"color": "red", "size": 6, "parts": [{"name": "x", "weight": 2}]});
    server.create_object(TOYS_PATH, toy_manifest("a", valid_spec)).await;
    let path = format!("{TOYS_PATH}/a");
    let painted_toy_response =
        server.patch(&path, "merge", json!({"spec": {"color": "blue", "size": 1}})).await;
    assert_eq!(
        error_message(painted_toy_response),
        invalid_toy_message(r#"spec.color: Invalid value: "string": a toy is not painted"#)
    );
    // Items of a list with `x-kubernetes-list-type: map` are compared to the old item with the same keys.
    let parts = json!({"spec": {"parts": [{"name": "y", "weight": 1}, {"name": "x", "weight": 1}]}});
    let weight_message = error_message(server.patch(&path, "merge", parts).await);
    assert!(
        weight_message.contains(r#"spec.parts[1].weight: Invalid value: "number": failed rule: !oldSelf"#),
        "{weight_message}"
    );
    // An invalid rule is rejected with its path in the schema.
    let mut invalid_definition = definition;
    invalid_definition["metadata"]["name"] = "dolls.example.com".into();
    invalid_definition["spec"]["names"] = json!({"plural": "dolls", "kind": "Doll"});
    invalid_definition.pointer_mut(spec).unwrap()["x-kubernetes-validations"] =
        json!([{"rule": "self.wheels > 3"}]);
    let message = server.post(DEFINITIONS_PATH, invalid_definition).await.expect_failure(422).1;
    let expected = "properties[spec].x-kubernetes-validations[0].rule: Invalid value: \"self.wheels > 3\": \
                    compilation failed: ERROR: <input>:1:5: undefined field 'wheels'";
    assert!(message.contains(expected), "{message}");
}

#[tokio::test]
async fn objects_that_violate_a_stricter_schema_can_be_changed_and_deleted() {
    let server = server_with_toys().await;
    let mut toy_with_finalizer = toy_manifest("a", json!({"color": "red", "size": 9}));
    toy_with_finalizer["metadata"]["finalizers"] = json!(["example.com/hold"]);
    server.create_object(TOYS_PATH, toy_with_finalizer).await;
    let path = format!("{DEFINITIONS_PATH}/toys.example.com");
    let schema_patch = json!([{"op": "replace", "value": 5,
        "path": "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/size/maximum"}]);
    server.patch(&path, "json", schema_patch).await.expect_code(200);
    let toy = format!("{TOYS_PATH}/a");
    server.patch(&toy, "merge", json!({"spec": {"size": 8}})).await.expect_failure(422);
    server.patch(&toy, "merge", json!({"spec": {"color": "blue"}})).await.expect_code(200);
    server.delete(&toy, Value::Null).await.expect_code(200);
    server.patch(&toy, "merge", json!({"metadata": {"finalizers": null}})).await.expect_code(200);
    wait_for_code(&server, &toy, 404).await;
}
