//! Tests of the client with a fake HTTP transport.

use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, stream};
use http::{Request, Response};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube_core::params::{DeleteParams, ListParams, Patch, Preconditions, WatchParams};
use kube_core::{ApiResource, DynamicObject, PartialObjectMeta, WatchEvent};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::watch_response::{decode_watch_event, read_events};
use crate::{ApiClient, ApiError, ResourceApi};

/// Returns a client of a fake server that always sends the same response.
fn client_with_response(code: u16, body: &'static str) -> ApiClient {
    ApiClient::new(tower::service_fn(move |_: Request<Full<Bytes>>| async move {
        Ok::<_, Infallible>(Response::builder().status(code).body(Full::from(body)).unwrap())
    }))
}

/// A client that records its requests, and a function that returns the last one: method and URI,
/// `Content-Type`, `Accept`, body.
fn recording_client() -> (ApiClient, impl Fn() -> (String, String, String, Value)) {
    let requests = Arc::new(Mutex::new(Vec::new()));
    let recorded_requests = requests.clone();
    let client = ApiClient::new(tower::service_fn(move |request: Request<Full<Bytes>>| {
        let requests = requests.clone();
        async move {
            let (parts, body) = request.into_parts();
            let header =
                |name| parts.headers.get(name).map_or("", |value| value.to_str().unwrap()).to_owned();
            let body = body.collect().await.unwrap().to_bytes();
            let body = if body.is_empty() { Value::Null } else { serde_json::from_slice(&body).unwrap() };
            let line = format!("{} {}", parts.method, parts.uri);
            requests.lock().push((line, header("content-type"), header("accept"), body));
            Ok::<_, Infallible>(Response::new(Full::from(r#"{"metadata": {}, "items": []}"#)))
        }
    }));
    (client, move || recorded_requests.lock().pop().unwrap())
}

#[tokio::test]
async fn api_methods_send_the_expected_requests() {
    const JSON_MEDIA_TYPE: &str = "application/json";
    let (client, last_request) = recording_client();
    let check = |line: &str, content_type: &str, body: Value| {
        assert_eq!(last_request(), (line.to_owned(), content_type.to_owned(), String::new(), body));
    };
    let maps = ResourceApi::<ConfigMap>::namespaced(client.clone(), "ns");
    let path = "/api/v1/namespaces/ns/configmaps";
    let map: ConfigMap = serde_json::from_value(json!({"metadata": {"name": "a"}})).unwrap();
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}});
    maps.get("a").await.unwrap();
    check(&format!("GET {path}/a"), "", Value::Null);
    maps.get("a b:c?d#e").await.unwrap();
    check(&format!("GET {path}/a%20b:c%3Fd%23e"), "", Value::Null);
    maps.list(&ListParams::default().fields("x=y").limit(2)).await.unwrap();
    check(&format!("GET {path}?&fieldSelector=x%3Dy&limit=2"), "", Value::Null);
    maps.create(&map).await.unwrap();
    check(&format!("POST {path}?"), JSON_MEDIA_TYPE, object.clone());
    maps.replace("a", &map).await.unwrap();
    check(&format!("PUT {path}/a?"), JSON_MEDIA_TYPE, object.clone());
    maps.replace_status("a", &map).await.unwrap();
    check(&format!("PUT {path}/a/status?"), JSON_MEDIA_TYPE, object);
    let uid = Preconditions { uid: Some("u".to_owned()), resource_version: None };
    maps.delete("a", &DeleteParams::default().preconditions(uid)).await.unwrap();
    check(&format!("DELETE {path}/a?"), JSON_MEDIA_TYPE, json!({"preconditions": {"uid": "u"}}));
    let pods = ResourceApi::<Pod>::namespaced(client, "ns");
    let _: Value = pods.create_subresource("binding", "p", &json!({"target": {}})).await.unwrap();
    check("POST /api/v1/namespaces/ns/pods/p/binding?", JSON_MEDIA_TYPE, json!({"target": {}}));
    pods.evict("p").await.unwrap();
    let body = json!({"deleteOptions": null, "metadata": {"name": "p"}});
    check("POST /api/v1/namespaces/ns/pods/p/eviction?", JSON_MEDIA_TYPE, body);
}

#[tokio::test]
async fn patches_set_their_content_type() {
    let (client, last_request) = recording_client();
    let pods = ResourceApi::<Pod>::all(client);
    pods.patch("p", &Patch::Merge(json!({"a": 1}))).await.unwrap();
    let (line, content_type, _, body) = last_request();
    assert_eq!((line.as_str(), body), ("PATCH /api/v1/pods/p?", json!({"a": 1})));
    assert_eq!(content_type, "application/merge-patch+json");
    pods.patch_status("p", &Patch::Strategic(json!({}))).await.unwrap();
    let (line, content_type, ..) = last_request();
    assert_eq!(line, "PATCH /api/v1/pods/p/status?");
    assert_eq!(content_type, "application/strategic-merge-patch+json");
    pods.apply("p", "me", &json!({"kind": "Pod"})).await.unwrap();
    let (line, content_type, _, body) = last_request();
    assert_eq!(line, "PATCH /api/v1/pods/p?&force=true&fieldManager=me");
    assert_eq!((content_type.as_str(), body), ("application/apply-patch+yaml", json!({"kind": "Pod"})));
}

#[tokio::test]
async fn partial_metadata_is_requested_by_accept_header() {
    let (client, last_request) = recording_client();
    let api: ResourceApi<PartialObjectMeta<DynamicObject>> =
        ResourceApi::all_with(client, &ApiResource::erase::<Pod>(&()));
    api.list(&ListParams::default()).await.unwrap();
    assert_eq!(last_request().2, "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1");
    drop(api.to_raw().watch(&WatchParams::default(), "7").await.unwrap());
    let (line, _, accept, _) = last_request();
    assert_eq!(accept, "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1");
    let query = "watch=true&timeoutSeconds=290&allowWatchBookmarks=true&resourceVersion=7";
    assert_eq!(line, format!("GET /api/v1/pods?&{query}"));
}

#[tokio::test]
async fn error_responses_become_status_errors() {
    let get = async |code, body| {
        ResourceApi::<Pod>::all(client_with_response(code, body)).get("p").await.unwrap_err()
    };
    let error =
        get(409, r#"{"kind": "Status", "code": 409, "reason": "Conflict", "message": "changed"}"#).await;
    assert_eq!(error.status_code(), Some(409));
    assert!(matches!(&error, ApiError::Status(status) if status.message == "changed"), "{error}");
    assert_eq!(sys::format_error_chain(&error), "changed: Conflict");
    let error = get(502, "<html>no upstream</html>\n").await;
    assert!(
        matches!(&error, ApiError::Status(status) if status.code == 502 && status.message == "<html>no upstream</html>"),
        "{error}"
    );
    assert!(matches!(get(200, "<html>").await, ApiError::InvalidResponse(_)));
    assert!(matches!(
        ResourceApi::<Pod>::all(client_with_response(200, "{}")).get("").await,
        Err(ApiError::BuildRequest(_))
    ));
}

#[tokio::test]
async fn get_opt_returns_none_only_for_not_found() {
    let get = async |code, body| ResourceApi::<Pod>::all(client_with_response(code, body)).get_opt("p").await;
    assert!(get(200, r#"{"metadata": {}}"#).await.unwrap().is_some());
    assert!(get(404, r#"{"kind": "Status", "code": 404, "reason": "NotFound"}"#).await.unwrap().is_none());
    assert_eq!(get(403, r#"{"kind": "Status", "code": 403}"#).await.unwrap_err().status_code(), Some(403));
}

#[tokio::test]
async fn connection_error_is_kept_as_error_source() {
    let client = ApiClient::new(tower::service_fn(|_: Request<Full<Bytes>>| async {
        Err::<Response<Full<Bytes>>, _>(io::Error::from(ErrorKind::ConnectionRefused))
    }));
    let error = ResourceApi::<Pod>::all(client).get("p").await.unwrap_err();
    assert_eq!(error.to_string(), "ServiceError: connection refused");
    let source = std::error::Error::source(&error).and_then(|source| source.downcast_ref::<io::Error>());
    assert_eq!(source.map(io::Error::kind), Some(ErrorKind::ConnectionRefused));
}

/// Decodes a watch response that arrives in these chunks. Returns the object names, and the errors as text.
async fn decode_watch_chunks(chunks: Vec<Result<Bytes, ErrorKind>>, max_bytes: usize) -> Vec<String> {
    let frames =
        chunks.into_iter().map(|chunk| chunk.map(Frame::data).map_err(|kind| io::Error::from(kind).into()));
    let events = read_events(StreamBody::new(stream::iter(frames)).boxed_unsync(), max_bytes);
    let events = events.filter_map(async |event| match event {
        Ok(event) => decode_watch_event(&event),
        Err(error) => Some(Err(error)),
    });
    let describe = |event: Result<WatchEvent<ConfigMap>, ApiError>| match event {
        Ok(WatchEvent::Added(map)) => map.metadata.name.unwrap_or_default(),
        Ok(WatchEvent::Bookmark(bookmark)) => format!("bookmark {}", bookmark.metadata.resource_version),
        Ok(other) => format!("{other:?}"),
        Err(ApiError::Status(status)) => format!("status {}", status.code),
        Err(ApiError::InvalidResponse(_)) => "invalid".to_owned(),
        Err(error) => error.to_string(),
    };
    events.map(describe).collect().await
}

fn added_event_line(name: &str) -> String {
    format!("{}\n", json!({"type": "ADDED", "object": {"metadata": {"name": name}}}))
}

#[tokio::test]
async fn watch_events_are_decoded_across_chunk_boundaries() {
    let bookmark = json!({"type": "BOOKMARK", "object": {"apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"resourceVersion": "9"}}});
    // Longer than any buffer, with multi-byte characters.
    let long_name = "ü€".repeat(100_000);
    let text =
        [added_event_line("a"), added_event_line(&long_name), format!("{bookmark}\n"), added_event_line("b")]
            .concat();
    for size in [1, 7, 8192, text.len()] {
        let chunks = text.as_bytes().chunks(size).map(|chunk| Ok(Bytes::copy_from_slice(chunk))).collect();
        assert_eq!(
            decode_watch_chunks(chunks, 1 << 20).await,
            ["a", long_name.as_str(), "bookmark 9", "b"],
            "chunks of {size} bytes"
        );
    }
}

#[tokio::test]
async fn watch_ends_at_eof_and_fails_on_connection_reset() {
    let complete_event = || Ok(Bytes::from(added_event_line("a")));
    let event_fragment = || Ok(Bytes::from(r#"{"type": "ADDED", "obj"#));
    assert_eq!(decode_watch_chunks(vec![complete_event(), event_fragment()], 1000).await, ["a"]);
    assert_eq!(decode_watch_chunks(vec![complete_event(), Err(ErrorKind::UnexpectedEof)], 1000).await, ["a"]);
    let events =
        decode_watch_chunks(vec![complete_event(), event_fragment(), Err(ErrorKind::ConnectionReset)], 1000)
            .await;
    assert_eq!(events, ["a", "Error reading events stream: connection reset"]);
}

#[tokio::test]
async fn invalid_watch_events_are_errors() {
    let line = |text: &str| vec![Ok(Bytes::from(format!("{text}\n")))];
    assert_eq!(decode_watch_chunks(line("<html>"), 1000).await, ["invalid"]);
    assert_eq!(decode_watch_chunks(line(r#"{"kind": "Status", "code": 410}"#), 1000).await, ["status 410"]);
    let error = decode_watch_chunks(line(&added_event_line(&"x".repeat(1000))), 1000).await;
    assert_eq!(error[0], "watch event is larger than 1000 bytes");
}
