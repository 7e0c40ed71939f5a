//! An API server in memory, for the tests of clients. It stores any JSON, ignores selectors, and fails on request.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::ApiClient;

/// Stands for all resources in [`FakeApiServer::set_fault`].
pub const ALL_RESOURCES: &str = "*";
/// Tests with a paused clock reach this limit only when all tasks are idle.
const WAIT_TIMEOUT: Duration = Duration::from_secs(3600);

type FakeResponse = Response<UnsyncBoxBody<Bytes, Infallible>>;

/// How requests fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestFault {
    Status(u16),
    /// Requests wait until the fault ends.
    NoResponse,
}

#[derive(Debug, Default)]
pub struct FakeApiState {
    /// Objects by their API path. Watches do not see direct changes.
    pub objects: BTreeMap<String, Value>,
    pub revision: u64,
    /// Watches that begin at an older revision fail with HTTP status 410.
    pub oldest_watchable_revision: u64,
    /// HTTP status with which every watch fails.
    pub watch_error_status: Option<u16>,
    /// Whether watches get no bookmark on request, as from an older leader.
    pub ignores_bookmark_requests: bool,
    /// How many times a status was written successfully.
    pub status_write_count: u64,
    pub request_count: u64,
    /// The plural names of all requested resources.
    pub requested_resources: BTreeSet<String>,
    /// Resources such as `tokenreviews`, whose objects are completed by a function instead of being stored.
    pub reviews: BTreeMap<&'static str, fn(&mut Value)>,
    faults: BTreeMap<String, RequestFault>,
    history: Vec<RecordedChange>,
    open_watches: usize,
    /// Open watches end when this changes.
    watch_generation: u64,
}

#[derive(Debug)]
struct RecordedChange {
    revision: u64,
    resource: String,
    /// The watch event.
    line: Bytes,
}

impl FakeApiState {
    pub fn open_watches(&self) -> usize {
        self.open_watches
    }

    pub fn fault_of(&self, resource: &str) -> Option<RequestFault> {
        self.faults.get(ALL_RESOURCES).or(self.faults.get(resource)).copied()
    }

    /// The objects of a resource in all namespaces.
    pub fn list(&self, resource: &str) -> Vec<Value> {
        let objects = self.objects.iter().filter(|(path, _)| resource_of_object(path) == resource);
        objects.map(|(_, object)| object.clone()).collect()
    }

    fn record_change(&mut self, path: &str, event_type: &str, object: &mut Value) {
        self.revision += 1;
        object["metadata"]["resourceVersion"] = json!(self.revision.to_string());
        let (resource, line) = (resource_of_object(path).to_owned(), event_line(event_type, object));
        self.history.push(RecordedChange { revision: self.revision, resource, line });
    }
}

/// Clones share the objects.
#[derive(Clone, Debug, Default)]
pub struct FakeApiServer {
    state: Arc<Mutex<FakeApiState>>,
    changes: watch::Sender<()>,
}

impl FakeApiServer {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn client(&self) -> ApiClient {
        let api = self.clone();
        ApiClient::new(tower::service_fn(move |request: Request<Full<Bytes>>| {
            let api = api.clone();
            async move { Ok::<_, Infallible>(api.handle_request(request).await) }
        }))
    }

    pub fn lock_state(&self) -> MutexGuard<'_, FakeApiState> {
        self.state.lock()
    }

    pub fn get(&self, path: &str) -> Option<Value> {
        self.lock_state().objects.get(path).cloned()
    }

    /// Creates or replaces the object at an API path, and returns it with its resourceVersion.
    pub fn put(&self, path: &str, mut object: Value) -> Value {
        self.modify(|state| {
            let event_type = if state.objects.contains_key(path) { "MODIFIED" } else { "ADDED" };
            state.record_change(path, event_type, &mut object);
            state.objects.insert(path.to_owned(), object.clone());
        });
        object
    }

    /// Creates or replaces an object that clients only list and watch.
    pub fn put_object(&self, resource: &str, object: Value) {
        self.put(&listed_object_path(resource, &object), object);
    }

    pub fn remove(&self, path: &str) -> Option<Value> {
        self.modify(|state| {
            let mut object = state.objects.remove(path)?;
            state.record_change(path, "DELETED", &mut object);
            Some(object)
        })
    }

    /// Removes an object of [`Self::put_object`].
    pub fn remove_object(&self, resource: &str, object: &Value) {
        self.remove(&listed_object_path(resource, object));
    }

    /// Lets new requests for a resource, or for [`ALL_RESOURCES`], fail or work again.
    pub fn set_fault(&self, resource: &str, fault: Option<RequestFault>) {
        self.modify(|state| match fault {
            Some(fault) => state.faults.insert(resource.to_owned(), fault),
            None => state.faults.remove(resource),
        });
    }

    pub fn clear_faults(&self) {
        self.modify(|state| state.faults.clear());
    }

    /// While the server is unavailable, all new requests fail with HTTP status 503.
    pub fn set_unavailable(&self, is_unavailable: bool) {
        self.set_fault(ALL_RESOURCES, is_unavailable.then_some(RequestFault::Status(503)));
    }

    pub fn watch_count(&self) -> usize {
        self.lock_state().open_watches
    }

    pub fn end_watches(&self) {
        self.modify(|state| state.watch_generation += 1);
    }

    /// Waits until `find` returns a value. It is called after each change of an object, a fault or the open watches.
    pub async fn wait_for_state<T>(&self, find: impl Fn(&FakeApiState) -> Option<T>) -> T {
        let mut changes = self.changes.subscribe();
        loop {
            let found = find(&self.lock_state());
            if let Some(found) = found {
                return found;
            }
            // The wait cannot fail, because `self` holds the sender.
            let _ = changes.changed().await;
        }
    }

    /// Waits until an object satisfies a condition, and returns it. A missing object is `null`.
    pub async fn wait_until(
        &self,
        path: &str,
        expected: &str,
        is_expected: impl Fn(&Value) -> bool,
    ) -> Value {
        let mut changes = self.changes.subscribe();
        let wait = async {
            loop {
                let object = self.get(path).unwrap_or_default();
                if is_expected(&object) {
                    return object;
                }
                let _ = changes.changed().await;
            }
        };
        match tokio::time::timeout(WAIT_TIMEOUT, wait).await {
            Ok(object) => object,
            Err(_) => panic!("{path} never was {expected}: {:#}", self.get(path).unwrap_or_default()),
        }
    }

    /// Waits until an event with this reason is written, and returns it.
    pub async fn wait_for_event(&self, reason: &str) -> Value {
        self.wait_for_state(|state| state.objects.values().find(|object| object["reason"] == reason).cloned())
            .await
    }

    fn modify<T>(&self, change: impl FnOnce(&mut FakeApiState) -> T) -> T {
        let result = change(&mut self.lock_state());
        self.changes.send_replace(());
        result
    }

    async fn handle_request(&self, request: Request<Full<Bytes>>) -> FakeResponse {
        let (parts, body) = request.into_parts();
        let (path, query) = (parts.uri.path(), parts.uri.query().unwrap_or_default());
        let (resource, is_collection) = parse_request_path(path);
        {
            let mut state = self.lock_state();
            state.request_count += 1;
            state.requested_resources.insert(resource.to_owned());
        }
        let find_status = |state: &FakeApiState| match state.fault_of(resource) {
            Some(RequestFault::NoResponse) => None,
            Some(RequestFault::Status(code)) => Some(Some(code)),
            None => Some(None),
        };
        if let Some(code) = self.wait_for_state(find_status).await {
            return error_response(code);
        }
        let Ok(body) = body.collect().await;
        let body: Value = serde_json::from_slice(&body.to_bytes()).unwrap_or_default();
        let result = match parts.method {
            Method::GET if query.contains("watch=true") => return self.open_watch(resource, query),
            Method::GET if is_collection => {
                let state = self.lock_state();
                let metadata = json!({"resourceVersion": state.revision.to_string()});
                Ok(
                    json!({"kind": "List", "apiVersion": "v1", "metadata": metadata, "items": state.list(resource)}),
                )
            }
            Method::GET => self.get(path).ok_or(404),
            Method::POST => self.create(path, resource, body),
            Method::PUT => self.update(path, body, |stored, object| *stored = object.clone()),
            Method::PATCH => self.update(path, body, apply_merge_patch),
            Method::DELETE => self.remove(path).ok_or(404),
            _ => Err(405),
        };
        result.map_or_else(error_response, |object| json_response(&object))
    }

    fn create(&self, path: &str, resource: &str, mut object: Value) -> Result<Value, u16> {
        let review = self.lock_state().reviews.get(resource).copied();
        if let Some(review) = review {
            review(&mut object);
            return Ok(object);
        }
        let name = object["metadata"]["name"].as_str().unwrap_or_default();
        let path = format!("{path}/{name}");
        if !name.is_empty() && self.get(&path).is_some() {
            return Err(409);
        }
        object["metadata"]["uid"] = json!(format!("created-{}", self.lock_state().revision));
        Ok(self.put(&path, object))
    }

    fn update(&self, path: &str, body: Value, apply: fn(&mut Value, &Value)) -> Result<Value, u16> {
        let object_path = path.trim_end_matches("/status");
        let mut object = self.get(object_path).ok_or(404_u16)?;
        let differs = |field: &str| {
            let expected = &body["metadata"][field];
            !expected.is_null() && object["metadata"][field] != *expected
        };
        if differs("uid") || differs("resourceVersion") {
            return Err(409);
        }
        apply(&mut object, &body);
        self.lock_state().status_write_count += u64::from(path != object_path);
        Ok(self.put(object_path, object))
    }

    fn open_watch(&self, resource: &str, query: &str) -> FakeResponse {
        let mut state = self.lock_state();
        let revision = query.split('&').find_map(|pair| pair.strip_prefix("resourceVersion=")?.parse().ok());
        let revision = revision.unwrap_or(state.revision);
        if let Some(code) =
            state.watch_error_status.or((revision < state.oldest_watchable_revision).then_some(410))
        {
            return error_response(code);
        }
        state.open_watches += 1;
        let watch = OpenWatch {
            api: self.clone(),
            resource: resource.to_owned(),
            revision,
            generation: state.watch_generation,
            is_bookmark_due: query.contains("sendProgressBookmark=true") && !state.ignores_bookmark_requests,
        };
        drop(state);
        self.changes.send_replace(());
        let frames = futures::stream::unfold(watch, |mut watch| async move {
            let line = watch.next_line().await?;
            Some((Ok(Frame::data(line)), watch))
        });
        Response::new(StreamBody::new(frames).boxed_unsync())
    }
}

struct OpenWatch {
    api: FakeApiServer,
    resource: String,
    /// The changes up to this revision were sent or skipped.
    revision: u64,
    generation: u64,
    is_bookmark_due: bool,
}

impl OpenWatch {
    /// Returns `None` at the end of the watch.
    async fn next_line(&mut self) -> Option<Bytes> {
        let mut changes = self.api.changes.subscribe();
        loop {
            {
                let state = self.api.lock_state();
                if state.watch_generation != self.generation {
                    return None;
                }
                let unread_changes =
                    &state.history[state.history.partition_point(|c| c.revision <= self.revision)..];
                if let Some(change) = unread_changes.iter().find(|change| change.resource == self.resource) {
                    self.revision = change.revision;
                    return Some(change.line.clone());
                }
                self.revision = state.revision;
            }
            if std::mem::take(&mut self.is_bookmark_due) {
                let metadata = json!({"resourceVersion": self.revision.to_string()});
                return Some(event_line(
                    "BOOKMARK",
                    &json!({"kind": "Object", "apiVersion": "v1", "metadata": metadata}),
                ));
            }
            changes.changed().await.ok()?;
        }
    }
}

impl Drop for OpenWatch {
    fn drop(&mut self) {
        self.api.modify(|state| state.open_watches -= 1);
    }
}

/// Returns the plural name of the requested resource, and whether the path names no object.
fn parse_request_path(path: &str) -> (&str, bool) {
    let segments: Vec<&str> = path.split('/').skip(if path.starts_with("/apis/") { 4 } else { 3 }).collect();
    match segments[..] {
        ["namespaces", _, resource] | [resource] => (resource, true),
        ["namespaces", _, resource, ..] | [resource, ..] => (resource, false),
        [] => ("", false),
    }
}

fn resource_of_object(path: &str) -> &str {
    path.rsplit('/').nth(1).unwrap_or_default()
}

fn listed_object_path(resource: &str, object: &Value) -> String {
    // The names of tests may contain a slash.
    let [namespace, name] =
        ["namespace", "name"].map(|field| object["metadata"][field].to_string().replace('/', "%2F"));
    format!("/{namespace}/{resource}/{name}")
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
        if !value.is_null() {
            apply_merge_patch(&mut target[key], value);
        } else if let Some(fields) = target.as_object_mut() {
            fields.remove(key);
        }
    }
}

fn event_line(event_type: &str, object: &Value) -> Bytes {
    format!("{}\n", json!({"type": event_type, "object": object})).into()
}

fn error_response(code: u16) -> FakeResponse {
    let reason = match code {
        404 => "NotFound",
        409 => "Conflict",
        _ => "Refused",
    };
    let mut response =
        json_response(&json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
        "message": "refused by the test", "reason": reason, "code": code}));
    *response.status_mut() = StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response
}

fn json_response(body: &Value) -> FakeResponse {
    Response::new(Full::new(Bytes::from(body.to_string())).boxed_unsync())
}
