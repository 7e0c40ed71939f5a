//! Tests of responses in protobuf.

use super::*;
use axum::body::Bytes;
use resources::encoding::protobuf::decode_object;

const PROTOBUF_MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";
const PROTOBUF_OR_JSON: &str = "application/vnd.kubernetes.protobuf,application/json";

/// Returns the status code, media type and body of the response.
async fn send_with_accept(
    server: &TestApiServer,
    method: Method,
    path: &str,
    accept: &str,
    body: Body,
) -> (u16, String, Bytes) {
    let mut request = admin_request(method, path, body);
    request.headers_mut().insert(header::ACCEPT, accept.parse().unwrap());
    let (parts, body) = server.api.handle(request).await.into_parts();
    let media_type = parts.headers[header::CONTENT_TYPE].to_str().unwrap().to_owned();
    (parts.status.as_u16(), media_type, body.collect().await.unwrap().to_bytes())
}

async fn get_protobuf(server: &TestApiServer, path: &str) -> Value {
    let (code, media_type, bytes) =
        send_with_accept(server, Method::GET, path, PROTOBUF_OR_JSON, Body::empty()).await;
    assert_eq!((code, media_type.as_str()), (200, PROTOBUF_MEDIA_TYPE), "{bytes:?}");
    decode_object(&bytes).unwrap()
}

#[tokio::test]
async fn protobuf_objects_and_lists_equal_their_json() {
    let server = TestApiServer::new().await;
    for i in 0..3 {
        server.create_object(PODS_PATH, pod_manifest(&format!("web-{i}"))).await;
    }
    assert_eq!(
        get_protobuf(&server, &format!("{PODS_PATH}/web-1")).await,
        server.get(&format!("{PODS_PATH}/web-1")).await.expect_code(200)
    );
    let json_list = server.get(PODS_PATH).await.expect_code(200);
    assert_eq!(get_protobuf(&server, PODS_PATH).await, json_list);
    // Lists with a selector are encoded by different code.
    let selected_path = format!("{PODS_PATH}?labelSelector=run");
    assert_eq!(get_protobuf(&server, &selected_path).await["items"], json_list["items"]);
    let response = send_with_accept(
        &server,
        Method::POST,
        PODS_PATH,
        PROTOBUF_OR_JSON,
        Body::from(pod_manifest("new").to_string()),
    )
    .await;
    assert_eq!(
        (response.0, decode_object(&response.2).unwrap()["metadata"]["name"].as_str()),
        (201, Some("new"))
    );
}

#[tokio::test]
async fn long_protobuf_lists_are_complete() {
    let server = TestApiServer::new().await;
    for i in 0..30 {
        server
            .create_object(
                CONFIG_MAPS_PATH,
                config_map_manifest(&format!("m{i:02}"), &"x".repeat(20_000 + i)),
            )
            .await;
    }
    let list = get_protobuf(&server, CONFIG_MAPS_PATH).await;
    let items = list["items"].as_array().unwrap().iter();
    let lengths: Vec<usize> =
        items.map(|map| json_string(&map["data"]["a"]).len()).filter(|len| *len > 0).collect();
    assert_eq!(lengths, (20_000..20_030).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn watch_events_are_sent_as_protobuf() {
    let server = TestApiServer::new().await;
    server.create_object(CONFIG_MAPS_PATH, config_map_manifest("a", "1")).await;
    let path = format!(
        "{CONFIG_MAPS_PATH}?watch=true&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true&timeoutSeconds=1"
    );
    let (_, media_type, bytes) =
        send_with_accept(&server, Method::GET, &path, PROTOBUF_OR_JSON, Body::empty()).await;
    assert_eq!(media_type, "application/vnd.kubernetes.protobuf;stream=watch");
    let (mut remaining_bytes, mut events) = (&bytes[..], Vec::new());
    while let Some((length, following_bytes)) = remaining_bytes.split_first_chunk::<4>() {
        let (event, following_bytes) = following_bytes.split_at(u32::from_be_bytes(*length) as usize);
        remaining_bytes = following_bytes;
        let start = event.windows(4).position(|four| four == b"k8s\0").unwrap();
        let object = decode_object(&event[start..]).unwrap();
        let event_type = String::from_utf8(event[2..2 + usize::from(event[1])].to_vec()).unwrap();
        events.push((event_type, json_string(&object["kind"]), json_string(&object["metadata"]["name"])));
    }
    let event =
        |event_type: &str, name: &str| (event_type.to_owned(), "ConfigMap".to_owned(), name.to_owned());
    let (last_event, other_events) = events.split_last().unwrap();
    assert!(other_events.contains(&event("ADDED", "a")), "{other_events:?}");
    assert_eq!(last_event, &event("BOOKMARK", ""));
}

#[tokio::test]
async fn failed_protobuf_watch_ends_with_a_status() {
    let server = TestApiServer::new().await;
    let path = format!("{CONFIG_MAPS_PATH}?watch=true&resourceVersion=9999999999999999999");
    for accept in
        [PROTOBUF_OR_JSON, "application/vnd.kubernetes.protobuf;as=PartialObjectMetadata;g=meta.k8s.io;v=v1"]
    {
        let (code, media_type, bytes) =
            send_with_accept(&server, Method::GET, &path, accept, Body::empty()).await;
        assert_eq!((code, media_type.as_str()), (200, "application/vnd.kubernetes.protobuf;stream=watch"));
        let (length, event) = bytes.split_first_chunk::<4>().unwrap();
        assert_eq!(u32::from_be_bytes(*length) as usize, event.len(), "one event");
        assert_eq!(&event[2..7], b"ERROR");
        let start = event.windows(4).position(|four| four == b"k8s\0").unwrap();
        let status = decode_object(&event[start..]).unwrap();
        assert_eq!((&status["kind"], &status["code"]), (&json!("Status"), &json!(410)));
    }
}

#[tokio::test]
async fn errors_have_the_requested_encoding() {
    let server = TestApiServer::new().await;
    let path = format!("{PODS_PATH}/none");
    let (code, media_type, bytes) =
        send_with_accept(&server, Method::GET, &path, PROTOBUF_OR_JSON, Body::empty()).await;
    let status = decode_object(&bytes).unwrap();
    assert_eq!((code, media_type.as_str()), (404, PROTOBUF_MEDIA_TYPE));
    assert_eq!((&status["kind"], &status["reason"]), (&json!("Status"), &json!("NotFound")));
    assert_eq!(status["details"], json!({"name": "none", "kind": "pods"}));
    let (code, media_type, _) =
        send_with_accept(&server, Method::GET, &path, "text/html", Body::empty()).await;
    assert_eq!((code, media_type.as_str()), (406, "application/json"));
}

#[tokio::test]
async fn custom_resources_are_not_sent_as_protobuf() {
    let server = TestApiServer::new().await;
    let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "boats.example.com"}, "spec": {"group": "example.com", "scope": "Namespaced",
            "names": {"plural": "boats", "singular": "boat", "kind": "Boat"}, "versions": [{"name": "v1", "served": true,
                "storage": true, "schema": {"openAPIV3Schema": {"type": "object",
                    "properties": {"hold": {"type": "array", "items": {"type": "string"}}}}}}]}});
    let crds = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let created_definition = server.create_object(crds, definition).await;
    let definition_from_protobuf = get_protobuf(&server, &format!("{crds}/boats.example.com")).await;
    assert_eq!(definition_from_protobuf["spec"], created_definition["spec"]);
    let boats = "/apis/example.com/v1/namespaces/default/boats";
    server.create_object(boats, json!({"metadata": {"name": "a"}, "hold": ["tea"]})).await;
    let path = format!("{boats}/a");
    let (code, media_type, _) =
        send_with_accept(&server, Method::GET, &path, PROTOBUF_OR_JSON, Body::empty()).await;
    assert_eq!((code, media_type.as_str()), (200, "application/json"));
    assert_eq!(
        send_with_accept(&server, Method::GET, &path, PROTOBUF_MEDIA_TYPE, Body::empty()).await.0,
        406
    );
    // The metadata of a custom resource can be sent as protobuf.
    let accept = format!("{PROTOBUF_MEDIA_TYPE};as=PartialObjectMetadataList;g=meta.k8s.io;v=v1");
    let (code, _, bytes) = send_with_accept(&server, Method::GET, boats, &accept, Body::empty()).await;
    let list = decode_object(&bytes).unwrap();
    assert_eq!((code, &list["items"][0]["metadata"]["name"]), (200, &json!("a")));
    let table_media_types = format!(
        "{PROTOBUF_MEDIA_TYPE};as=Table;g=meta.k8s.io;v=v1,application/json;as=Table;g=meta.k8s.io;v=v1"
    );
    assert_eq!(
        send_with_accept(&server, Method::GET, PODS_PATH, &table_media_types, Body::empty()).await.1,
        "application/json"
    );
}
