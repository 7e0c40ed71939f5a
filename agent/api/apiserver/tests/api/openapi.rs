//! Tests of the OpenAPI documents, v2 and v3.

use crate::{TestApiServer, admin_request, json_string};
use axum::body::Body;
use http::{Method, header};
use http_body_util::BodyExt;
use serde_json::{Value, json};
use std::io::Read;

const OPENAPI_V2_PROTOBUF: &str = "application/com.github.proto-openapi.spec.v2@v1.0+protobuf";

async fn get_bytes(
    server: &TestApiServer,
    path: &str,
    accept: &str,
    encoding: &str,
) -> (http::response::Parts, Vec<u8>) {
    let mut request = admin_request(Method::GET, path, Body::empty());
    for (name, value) in [(header::ACCEPT, accept), (header::ACCEPT_ENCODING, encoding)] {
        request.headers_mut().insert(name, value.parse().unwrap());
    }
    let (parts, body) = server.api.handle(request).await.into_parts();
    (parts, body.collect().await.unwrap().to_bytes().to_vec())
}

#[tokio::test]
async fn openapi_v2_has_the_kubernetes_extensions() {
    let server = TestApiServer::new().await;
    let v2 = server.get("/openapi/v2").await.expect_code(200);
    let pod = &v2["definitions"]["io.k8s.api.core.v1.Pod"];
    assert_eq!(
        pod["x-kubernetes-group-version-kind"],
        json!([{"group": "", "kind": "Pod", "version": "v1"}])
    );
    let spec = &v2["definitions"]["io.k8s.api.core.v1.PodSpec"]["properties"];
    assert_eq!(spec["containers"]["x-kubernetes-patch-merge-key"], "name");
    assert_eq!(spec["affinity"]["$ref"], "#/definitions/io.k8s.api.core.v1.Affinity");
    let port = &v2["definitions"]["io.k8s.apimachinery.pkg.util.intstr.IntOrString"];
    assert_eq!((&port["format"], &port["type"]), (&json!("int-or-string"), &json!("string")));
    assert!(json_string(&spec["affinity"]["description"]).contains("scheduling constraints"));
    let patch = &v2["paths"]["/apis/apps/v1/namespaces/{namespace}/deployments/{name}"]["patch"];
    assert!(patch["parameters"].as_array().unwrap().iter().any(|p| p["name"] == "fieldValidation"));
}

#[tokio::test]
async fn openapi_documents_can_be_compressed_and_cached() {
    let server = TestApiServer::new().await;
    for (path, accept) in [
        ("/openapi/v2", "application/json"),
        ("/openapi/v2", OPENAPI_V2_PROTOBUF),
        ("/openapi/v3/apis/apps/v1", "*/*"),
    ] {
        let (parts, plain_document) = get_bytes(&server, path, accept, "identity").await;
        assert!(parts.headers.get(header::CONTENT_ENCODING).is_none());
        let (parts, gzip_document) = get_bytes(&server, path, accept, "gzip").await;
        assert_eq!(parts.headers[header::CONTENT_ENCODING], "gzip");
        let mut decompressed_document = Vec::new();
        flate2::read::MultiGzDecoder::new(gzip_document.as_slice())
            .read_to_end(&mut decompressed_document)
            .unwrap();
        assert!(
            decompressed_document == plain_document && gzip_document.len() * 3 < plain_document.len(),
            "{path} {accept}"
        );
        let mut repeated_request = admin_request(Method::GET, path, Body::empty());
        repeated_request.headers_mut().insert(header::ACCEPT, accept.parse().unwrap());
        repeated_request.headers_mut().insert(header::IF_NONE_MATCH, parts.headers[header::ETAG].clone());
        assert_eq!(server.send_request(repeated_request).await.code, 304, "{path} {accept}");
    }
}

#[tokio::test]
async fn openapi_documents_include_custom_resources() {
    let server = TestApiServer::new().await;
    let old_index = server.get("/openapi/v3").await.expect_code(200);
    let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "boats.example.com"}, "spec": {"group": "example.com", "scope": "Namespaced",
            "names": {"plural": "boats", "singular": "boat", "kind": "Boat"}, "versions": [{"name": "v1", "served": true,
                "storage": true, "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": {
                    "type": "object", "description": "What it is.", "properties": {"length": {"type": "integer"}}}}}}}]}});
    server.create_object("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition).await;
    let v3 = server.get("/openapi/v3").await.expect_code(200);
    let url = v3["paths"]["apis/example.com/v1"]["serverRelativeURL"].as_str().unwrap();
    assert_eq!(v3["paths"]["apis/apps/v1"], old_index["paths"]["apis/apps/v1"]);
    let document = server.get(url).await.expect_code(200);
    let boat = &document["components"]["schemas"]["com.example.v1.Boat"];
    assert_eq!(boat["properties"]["spec"]["properties"]["length"]["type"], "integer");
    assert_eq!(boat["x-kubernetes-group-version-kind"][0]["kind"], "Boat");
    assert!(boat["properties"]["metadata"]["allOf"][0]["$ref"].as_str().unwrap().ends_with("ObjectMeta"));
    let v2 = server.get("/openapi/v2").await.expect_code(200);
    assert_eq!(v2["definitions"]["com.example.v1.Boat"]["properties"]["spec"]["description"], "What it is.");
    assert!(v2["definitions"]["io.k8s.api.core.v1.Pod"].is_object());
    let (_, protobuf) = get_bytes(&server, "/openapi/v2", OPENAPI_V2_PROTOBUF, "identity").await;
    let text = String::from_utf8_lossy(&protobuf);
    assert!(text.contains("com.example.v1.Boat") && text.contains("io.k8s.api.core.v1.Pod"));
    assert!(matches!(v2["paths"], Value::Object(_)));
}

#[tokio::test]
async fn openapi_has_the_new_paths_of_a_recreated_definition() {
    let server = TestApiServer::new().await;
    let definitions_path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    for (scope, path) in [
        ("Namespaced", "/apis/example.com/v1/namespaces/{namespace}/boats"),
        ("Cluster", "/apis/example.com/v1/boats"),
    ] {
        let definition = json!({"metadata": {"name": "boats.example.com"}, "spec": {"group": "example.com", "scope": scope,
            "names": {"plural": "boats", "kind": "Boat"}, "versions": [{"name": "v1", "served": true, "storage": true,
                "schema": {"openAPIV3Schema": {"type": "object"}}}]}});
        server.create_object(definitions_path, definition).await;
        let document = server.get("/openapi/v3/apis/example.com/v1").await.expect_code(200);
        assert!(document["paths"][path].is_object(), "{scope}");
        let definition_path = format!("{definitions_path}/boats.example.com");
        server.delete(&definition_path, Value::Null).await.expect_code(200);
        let without_finalizers = json!({"metadata": {"finalizers": null}});
        server.patch(&definition_path, "merge", without_finalizers).await.expect_code(200);
    }
}

#[tokio::test]
async fn openapi_lists_the_supported_patch_types() {
    let server = TestApiServer::new().await;
    let apps = server.get("/openapi/v3/apis/apps/v1").await.expect_code(200);
    let patch = &apps["paths"]["/apis/apps/v1/namespaces/{namespace}/deployments/{name}"]["patch"];
    let media_types: Vec<&String> = patch["requestBody"]["content"].as_object().unwrap().keys().collect();
    let patch_types =
        ["apply-patch+yaml", "json-patch+json", "merge-patch+json", "strategic-merge-patch+json"];
    assert_eq!(
        media_types,
        patch_types.map(|patch_type| format!("application/{patch_type}")).iter().collect::<Vec<_>>()
    );
}

/// `kubectl explain` reads the path of a resource, the kind that it names, and the schema of that kind.
#[tokio::test]
async fn kubectl_explain_finds_every_resource() {
    let server = TestApiServer::new().await;
    let index = server.get("/openapi/v3").await.expect_code(200);
    let v2 = server.get("/openapi/v2").await.expect_code(200);
    let mut resource_count = 0;
    for (version, entry) in index["paths"].as_object().unwrap() {
        let document = server.get(&json_string(&entry["serverRelativeURL"])).await.expect_code(200);
        let list = server.get(&format!("/{version}")).await.expect_code(200);
        let resources = list["resources"].as_array().unwrap().iter();
        for resource in resources.filter(|resource| !json_string(&resource["name"]).contains('/')) {
            let scope = if resource["namespaced"] == true { "/namespaces/{namespace}" } else { "" };
            let path = format!("/{version}{scope}/{}", json_string(&resource["name"]));
            for (document, schemas) in
                [(&document, &document["components"]["schemas"]), (&v2, &v2["definitions"])]
            {
                let operations = document["paths"][&path].as_object().unwrap_or_else(|| panic!("{path}"));
                let kind = &operations.values().next().unwrap()["x-kubernetes-group-version-kind"];
                assert_eq!(kind["kind"], resource["kind"], "{path}");
                let has_kind = |schema: &&Value| schema["x-kubernetes-group-version-kind"][0] == *kind;
                let schema = schemas.as_object().unwrap().values().find(has_kind);
                assert!(schema.is_some_and(|schema| schema["description"].is_string()), "{path}");
            }
            resource_count += 1;
        }
    }
    assert!(resource_count > 60, "{resource_count}");
}

#[tokio::test]
async fn custom_kinds_are_published_as_upstream_does() {
    let server = TestApiServer::new().await;
    for (kind, plural, schema) in [
        ("Open", "opens", json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true})),
        ("Boat", "boats", json!({"type": "object", "properties": {"spec": {"type": "string"}}})),
    ] {
        let definition = json!({"metadata": {"name": format!("{plural}.example.com")}, "spec": {
            "group": "example.com", "scope": "Namespaced", "names": {"plural": plural, "kind": kind},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]}});
        server.create_object("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition).await;
    }
    let v2 = server.get("/openapi/v2").await.expect_code(200);
    let kinds = json!([{"group": "example.com", "version": "v1", "kind": "Open"}]);
    assert_eq!(
        v2["definitions"]["com.example.v1.Open"],
        json!({"type": "object", "x-kubernetes-group-version-kind": kinds})
    );
    let v3 = server.get("/openapi/v3/apis/example.com/v1").await.expect_code(200);
    for schemas in [&v2["definitions"], &v3["components"]["schemas"]] {
        for (field, start) in [
            ("apiVersion", "APIVersion defines"),
            ("kind", "Kind is a string"),
            ("metadata", "Standard object's"),
        ] {
            let description =
                json_string(&schemas["com.example.v1.Boat"]["properties"][field]["description"]);
            assert!(description.starts_with(start), "{field}: {description}");
        }
    }
}

/// Go reads an empty list or map as such and then omits it, so the document would change in a round trip.
#[tokio::test]
async fn openapi_v3_has_no_empty_lists_or_properties() {
    let server = TestApiServer::new().await;
    let index = server.get("/openapi/v3").await.expect_code(200);
    for (version, entry) in index["paths"].as_object().unwrap() {
        let text = server.get(&json_string(&entry["serverRelativeURL"])).await.expect_code(200).to_string();
        for empty_field in [r#"":[]"#, r#""properties":{}"#] {
            assert!(!text.contains(empty_field), "{version}: {empty_field}");
        }
    }
}

#[tokio::test]
async fn openapi_describes_operations_and_lists() {
    let server = TestApiServer::new().await;
    let definition = json!({"metadata": {"name": "boats.example.com"}, "spec": {"group": "example.com",
        "scope": "Cluster", "names": {"plural": "boats", "kind": "Boat", "listKind": "Fleet"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}}]}});
    server.create_object("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition).await;
    let v2 = server.get("/openapi/v2").await.expect_code(200);
    let services = &v2["definitions"]["io.k8s.api.core.v1.ServiceList"]["properties"]["items"];
    assert_eq!(services["items"]["$ref"], "#/definitions/io.k8s.api.core.v1.Service");
    assert_eq!(services["description"], "List of services.");
    assert!(v2["definitions"]["com.example.v1.Fleet"].is_object());
    assert!(v2["definitions"].get("io.k8s.api.authentication.v1.List").is_none());
    let list = &v2["paths"]["/api/v1/namespaces/{namespace}/services"]["get"];
    assert_eq!(list["description"], "Lists or watches objects of kind Service.");
    let watch = list["parameters"].as_array().unwrap().iter().find(|p| p["name"] == "watch").unwrap();
    assert!(watch["type"] == "boolean" && watch["description"].is_string(), "{watch}");

    // kubectl rejects a whole document with one dangling reference.
    let mut documents = vec![v2];
    for version in ["example.com/v1", "metrics.k8s.io/v1beta1", "authorization.k8s.io/v1"] {
        documents.push(server.get(&format!("/openapi/v3/apis/{version}")).await.expect_code(200));
    }
    for document in documents {
        for reference in document.to_string().split(r##""$ref":"#"##).skip(1) {
            let pointer = reference.split('"').next().unwrap();
            assert!(document.pointer(pointer).is_some(), "{pointer}");
        }
    }
}
