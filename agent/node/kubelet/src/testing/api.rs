//! The parts of an API server that the kubelet uses, in memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_client::ApiClient;
use axum::body::Body;
use bytes::Bytes;
use futures::StreamExt;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};
use tokio::sync::{broadcast, watch};

#[derive(Default)]
pub struct FakeApiState {
    /// Objects by their API path.
    pub objects: BTreeMap<String, Value>,
    pub revision: u64,
    /// Whether all requests fail with HTTP status 503.
    pub is_unavailable: bool,
    /// Watches that begin at an older revision fail with HTTP status 410.
    pub oldest_watchable_revision: u64,
    /// HTTP status with which every watch fails.
    pub watch_error_status: Option<u16>,
    /// How many times a status was written successfully.
    pub status_write_count: u64,
}

#[derive(Clone)]
pub struct FakeApiServer {
    state: Arc<Mutex<FakeApiState>>,
    changed: Arc<watch::Sender<u64>>,
    watch_events: broadcast::Sender<(String, Value)>,
}

pub const POD_PATH: &str = "/api/v1/namespaces/default/pods/p";

impl FakeApiServer {
    pub fn new() -> FakeApiServer {
        let changed = Arc::new(watch::Sender::new(0));
        FakeApiServer { state: Arc::default(), changed, watch_events: broadcast::channel(1024).0 }
    }

    pub fn client(&self) -> ApiClient {
        let api = self.clone();
        let service = tower::service_fn(move |request: Request<Full<Bytes>>| {
            let api = api.clone();
            async move { Ok::<_, std::convert::Infallible>(api.handle_request(request).await) }
        });
        ApiClient::new(service)
    }

    pub fn lock_state(&self) -> MutexGuard<'_, FakeApiState> {
        self.state.lock()
    }

    pub fn get(&self, path: &str) -> Option<Value> {
        self.lock_state().objects.get(path).cloned()
    }

    pub fn put(&self, path: &str, mut object: Value) -> Value {
        let mut state = self.lock_state();
        state.revision += 1;
        object["metadata"]["resourceVersion"] = json!(state.revision.to_string());
        let kind = if state.objects.insert(path.to_owned(), object.clone()).is_some() {
            "MODIFIED"
        } else {
            "ADDED"
        };
        drop(state);
        self.notify_watches(path, kind, &object);
        object
    }

    pub fn remove(&self, path: &str) -> Option<Value> {
        let mut state = self.lock_state();
        state.revision += 1;
        let mut object = state.objects.remove(path)?;
        object["metadata"]["resourceVersion"] = json!(state.revision.to_string());
        drop(state);
        self.notify_watches(path, "DELETED", &object);
        Some(object)
    }

    fn notify_watches(&self, path: &str, kind: &str, object: &Value) {
        // Sending fails if there is no watch.
        let _ = self.watch_events.send((collection_path(path), json!({"type": kind, "object": object})));
        self.changed.send_modify(|count| *count += 1);
    }

    pub fn watch_count(&self) -> usize {
        self.watch_events.receiver_count()
    }

    pub fn set_unavailable(&self, is_unavailable: bool) {
        self.lock_state().is_unavailable = is_unavailable;
    }

    pub fn end_watches(&self) {
        let _ = self.watch_events.send((String::new(), Value::Null));
    }

    /// Waits until an object satisfies a condition, and returns it. A missing object is `null`.
    pub async fn wait_until(
        &self,
        path: &str,
        expected: &str,
        is_expected: impl Fn(&Value) -> bool,
    ) -> Value {
        let mut changes = self.changed.subscribe();
        let wait = async {
            loop {
                changes.borrow_and_update();
                let object = self.get(path).unwrap_or_default();
                if is_expected(&object) {
                    return object;
                }
                changes.changed().await.unwrap();
            }
        };
        // Tests pause the clock, so this timeout ends only when all tasks are idle.
        match tokio::time::timeout(std::time::Duration::from_secs(3600), wait).await {
            Ok(object) => object,
            Err(_) => panic!("{path} never was {expected}: {:#}", self.get(path).unwrap_or_default()),
        }
    }

    /// Waits until an event with this reason is written, and returns it.
    pub async fn wait_for_event(&self, reason: &str) -> Value {
        let mut changes = self.changed.subscribe();
        loop {
            changes.borrow_and_update();
            let event = self.lock_state().objects.values().find(|object| object["reason"] == reason).cloned();
            if let Some(event) = event {
                return event;
            }
            changes.changed().await.unwrap();
        }
    }

    async fn handle_request(&self, request: Request<Full<Bytes>>) -> Response<Body> {
        let (parts, body) = request.into_parts();
        if self.lock_state().is_unavailable {
            return json_response(StatusCode::SERVICE_UNAVAILABLE, &json!({}));
        }
        let body = body.collect().await.unwrap().to_bytes();
        let mut body: Value = serde_json::from_slice(&body).unwrap_or_default();
        let path = parts.uri.path().to_owned();
        let query = parts.uri.query().unwrap_or_default();
        let object_path = path.trim_end_matches("/status").to_owned();
        match parts.method {
            Method::GET if query.contains("watch=true") => self.open_watch(&path, query),
            Method::GET => self.get_or_list(&path),
            Method::POST => {
                let name = body["metadata"]["name"].as_str().unwrap_or_default().to_owned();
                body["metadata"]["uid"] = json!(format!("created-{}", self.lock_state().revision));
                json_response(StatusCode::CREATED, &self.put(&format!("{path}/{name}"), body))
            }
            Method::PATCH => {
                let Some(mut stored_object) = self.get(&object_path) else { return not_found_response() };
                let differs = |field: &str| {
                    let expected = &body["metadata"][field];
                    !expected.is_null() && stored_object["metadata"][field] != *expected
                };
                if differs("uid") || differs("resourceVersion") {
                    return json_response(
                        StatusCode::CONFLICT,
                        &json!({"kind": "Status", "code": 409, "status": "Failure", "message": "changed"}),
                    );
                }
                apply_merge_patch(&mut stored_object, &body);
                if path.ends_with("/status") {
                    self.lock_state().status_write_count += 1;
                }
                json_response(StatusCode::OK, &self.put(&object_path, stored_object))
            }
            Method::DELETE => self
                .remove(&path)
                .map_or_else(not_found_response, |object| json_response(StatusCode::OK, &object)),
            _ => not_found_response(),
        }
    }

    fn get_or_list(&self, path: &str) -> Response<Body> {
        let state = self.lock_state();
        if let Some(object) = state.objects.get(path) {
            return json_response(StatusCode::OK, object);
        }
        if !path.ends_with('s') {
            return not_found_response();
        }
        let collection = collection_path(&format!("{path}/"));
        let items: Vec<_> = state
            .objects
            .iter()
            .filter(|(key, _)| collection_path(key) == collection)
            .map(|(_, o)| o)
            .collect();
        let list = json!({"kind": "List", "apiVersion": "v1",
            "metadata": {"resourceVersion": state.revision.to_string()}, "items": items});
        json_response(StatusCode::OK, &list)
    }

    fn open_watch(&self, path: &str, query: &str) -> Response<Body> {
        let state = self.lock_state();
        let revision = query.split('&').find_map(|pair| pair.strip_prefix("resourceVersion="));
        let is_expired = revision
            .and_then(|revision| revision.parse().ok())
            .is_some_and(|r: u64| r < state.oldest_watchable_revision);
        if let Some(code) = state.watch_error_status.or(is_expired.then_some(410)) {
            let status = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
                "message": "refused by the test", "reason": "Refused", "code": code});
            return json_response(StatusCode::from_u16(code).unwrap(), &status);
        }
        drop(state);
        let events = self.watch_events.subscribe();
        let path = collection_path(&format!("{path}/"));
        let lines = futures::stream::unfold((events, path), |(mut events, path)| async move {
            loop {
                let (collection, event) = events.recv().await.ok()?;
                if collection.is_empty() {
                    return None;
                }
                if collection == path {
                    return Some((
                        Ok::<_, std::io::Error>(Bytes::from(format!("{event}\n"))),
                        (events, path),
                    ));
                }
            }
        });
        Response::new(Body::from_stream(lines.boxed()))
    }
}

/// Returns the path of an object's collection, without the namespace: `/api/v1/pods` for
/// `/api/v1/namespaces/n/pods/p`.
fn collection_path(path: &str) -> String {
    let parts: Vec<_> = path.split('/').collect();
    match parts.iter().position(|part| *part == "namespaces") {
        Some(index) => [&parts[..index], &parts[index + 2..parts.len() - 1]].concat().join("/"),
        None => parts[..parts.len() - 1].join("/"),
    }
}

/// Replaces lists as a whole, which the kubelet requests with `$patch` where a strategic merge patch would not.
fn apply_merge_patch(target: &mut Value, patch: &Value) {
    let Some(patch) = patch.as_object() else {
        *target = patch.clone();
        if let Some(items) = target.as_array_mut() {
            items.retain(|item| *item != json!({"$patch": "replace"}));
        }
        return;
    };
    if !target.is_object() {
        *target = json!({});
    }
    for (key, value) in patch {
        if value.is_null() {
            target.as_object_mut().unwrap().remove(key);
        } else {
            apply_merge_patch(&mut target[key], value);
        }
    }
}

fn not_found_response() -> Response<Body> {
    let status = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
        "message": "not found", "reason": "NotFound", "code": 404});
    json_response(StatusCode::NOT_FOUND, &status)
}

fn json_response(status: StatusCode, body: &Value) -> Response<Body> {
    Response::builder().status(status).body(Body::from(body.to_string())).unwrap()
}
