//! Tests of lists: they are encoded from stored JSON, and must equal the responses for single objects.

use super::*;

const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";
const METADATA: &str = "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io";
const METADATA_LIST: &str = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";

async fn get_as(server: &TestApiServer, path: &str, accept: &str) -> Value {
    let mut request = admin_request(Method::GET, path, Body::empty());
    request.headers_mut().insert(header::ACCEPT, accept.parse().unwrap());
    server.send_request(request).await.expect_code(200)
}

/// Returns the rows of a Table. Ages are replaced, because they change.
fn table_rows(table: &Value) -> Vec<Value> {
    let is_age =
        |cell: &Value| cell.as_str().and_then(|text| text.strip_suffix('s')?.parse::<u32>().ok()).is_some();
    let mut rows = table["rows"].as_array().unwrap().clone();
    for cell in rows.iter_mut().flat_map(|row| row["cells"].as_array_mut().unwrap()) {
        if is_age(cell) {
            *cell = json!("age");
        }
    }
    rows
}

/// Lists a collection of five objects in pages of two, and returns the rows or items.
async fn list_in_pages(server: &TestApiServer, path: &str, accept: &str) -> Vec<Value> {
    let (mut items, mut token) = (Vec::new(), String::new());
    for expected_remaining in [json!(3), json!(1), Value::Null] {
        let separator = if path.contains('?') { '&' } else { '?' };
        let page_path = format!("{path}{separator}limit=2{token}");
        let page = get_as(server, &page_path, accept).await;
        assert_eq!(page["metadata"]["remainingItemCount"], expected_remaining);
        if accept == TABLE {
            items.extend(table_rows(&page));
        } else {
            items.extend(page["items"].as_array().unwrap().clone());
        }
        token = format!("&continue={}", json_string(&page["metadata"]["continue"]));
    }
    assert_eq!(token, "&continue=", "the last page has no token");
    items
}

async fn check_lists(server: &TestApiServer, path: &str, names: &[String]) {
    for include_object in ["", "None", "Metadata", "Object"] {
        let query = format!("?includeObject={include_object}");
        let rows = list_in_pages(server, &format!("{path}{query}"), TABLE).await;
        assert_eq!(table_rows(&get_as(server, &format!("{path}{query}"), TABLE).await), rows);
        for (name, row) in names.iter().zip(rows) {
            let table = get_as(server, &format!("{path}/{name}{query}"), TABLE).await;
            assert_eq!(table_rows(&table), [row], "{name} {include_object}");
        }
    }
    for (item_type, list_type) in [("application/json", "application/json"), (METADATA, METADATA_LIST)] {
        let items = list_in_pages(server, path, list_type).await;
        for (name, item) in names.iter().zip(items) {
            let mut object = get_as(server, &format!("{path}/{name}"), item_type).await;
            // Only the items of custom kinds and of metadata lists have a type.
            if object["apiVersion"] == "v1" {
                object.as_object_mut().unwrap().retain(|name, _| name != "apiVersion" && name != "kind");
            }
            assert_eq!(object, item);
        }
    }
    let indented_list = get_as(server, &format!("{path}?pretty=true"), "application/json").await;
    assert_eq!(indented_list["items"], get_as(server, path, "application/json").await["items"]);
}

#[tokio::test]
async fn lists_and_pages_in_all_formats_have_the_same_objects() {
    let server = TestApiServer::new().await;
    let names: Vec<String> = (0..5).map(|i| format!("item-{i}")).collect();
    for name in &names {
        server.create_object(PODS_PATH, pod_manifest(name)).await;
        server.create_object(CONFIG_MAPS_PATH, config_map_manifest(name, "\"metadata\":{")).await;
    }
    let status = json!({"status": {"phase": "Failed", "reason": "Evicted", "podIP": "10.0.0.1"}});
    server.patch(&format!("{PODS_PATH}/item-1/status"), "merge", status).await.expect_code(200);
    check_lists(&server, PODS_PATH, &names).await;
    check_lists(&server, CONFIG_MAPS_PATH, &names).await;
}

/// The stored objects of custom kinds are adapted to the current schema.
#[tokio::test]
async fn lists_of_custom_resources_have_the_same_objects() {
    let server = TestApiServer::new().await;
    let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "boats.example.com"}, "spec": {"group": "example.com", "scope": "Namespaced",
            "names": {"plural": "boats", "kind": "Boat"}, "versions": [{"name": "v1", "served": true, "storage": true,
                "additionalPrinterColumns": [{"name": "Crew", "type": "integer", "jsonPath": ".spec.crew"}],
                "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": {"type": "object", "default": {},
                    "properties": {"crew": {"type": "integer"}}}}}}}]}});
    let definitions_path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    server.create_object(definitions_path, definition).await;
    let names: Vec<String> = (0..5).map(|i| format!("item-{i}")).collect();
    let boats_path = "/apis/example.com/v1/namespaces/default/boats";
    for name in &names {
        let boat = json!({"apiVersion": "example.com/v1", "kind": "Boat", "metadata": {"name": name}});
        server.create_object(boats_path, boat).await;
    }
    let default_crew = json!([{"op": "add", "value": 3,
        "path": "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/crew/default"}]);
    let definition_path = format!("{definitions_path}/boats.example.com");
    server.patch(&definition_path, "json", default_crew).await.expect_code(200);
    check_lists(&server, boats_path, &names).await;
    let table = get_as(&server, boats_path, TABLE).await;
    assert_eq!(table["rows"][4]["cells"], json!(["item-4", 3]));
}
