//! The audit log: records requests and their outcome as `audit.k8s.io/v1` events, one JSON object per line.
//!
//! A request that the policy selects carries an [`AuditTrail`], which collects the event while the request is
//! handled. [`AuditTrail::record_response`] writes it. The response to a watch or another stream holds the
//! trail, and the event is written when the last holder drops it.
//!
//! Requests wait while the queue of events is full. Dropping a trail cannot wait, so those events can be
//! lost, and are counted.

mod event;
mod log;

pub use crate::audit_policy::{AuditPolicy, AuditPolicyError};
pub(super) use event::{AUDIT_ID_HEADER, audit_attributes, audit_id};
pub use log::AuditLogLimits;

use super::encoding::request_body;
use super::route::Route;
use crate::audit_policy::{AuditDecision, AuditLevel, AuditStage};
use crate::authorization::User;
use crate::object::{self, str_at};
use crate::request::AuditAnnotations;
use axum::body::{Body, HttpBody};
use bytes::Bytes;
use event::{anonymous_user, micro_time_now, new_event};
use http::{Request, Response, header};
use http_body_util::BodyExt;
use log::RotatingLogFile;
use parking_lot::Mutex;
use serde_json::{Map, Value, json};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::mpsc;

/// Larger events are written without the request and response objects.
const MAX_EVENT_BYTES: usize = 100 << 10;
const EVENT_QUEUE_LENGTH: usize = 64;
/// Longer URLs, user agents and object names are truncated in events.
const MAX_FIELD_BYTES: usize = 4 << 10;
/// Subresources whose responses are streams that can last for hours.
const STREAMING_SUBRESOURCES: [&str; 5] = ["attach", "exec", "log", "portforward", "proxy"];

/// The IP address that a request came from. The listener adds it to the request's extensions.
#[derive(Clone, Copy, Debug)]
pub struct ClientAddress(pub IpAddr);

/// Selects requests by the audit policy and sends their events to the log.
#[derive(Debug)]
pub struct AuditLogger {
    policy: AuditPolicy,
    lines: mpsc::Sender<Vec<u8>>,
    written_events: AtomicU64,
    lost_events: Arc<AtomicU64>,
}

impl AuditLogger {
    /// Sends the events to `lines`.
    #[must_use]
    pub fn new(policy: AuditPolicy, lines: mpsc::Sender<Vec<u8>>) -> Self {
        Self { policy, lines, written_events: AtomicU64::new(0), lost_events: Arc::default() }
    }

    /// Writes the events to a file, in a thread of its own.
    pub fn to_file(policy: AuditPolicy, path: &Path, limits: AuditLogLimits) -> std::io::Result<Self> {
        let log = RotatingLogFile::open(path, limits)?;
        let (sender, lines) = mpsc::channel(EVENT_QUEUE_LENGTH);
        let audit = Self::new(policy, sender);
        let lost = Arc::clone(&audit.lost_events);
        std::thread::Builder::new()
            .name("audit".into())
            .spawn(move || log::write_events(log, lines, &lost))?;
        Ok(audit)
    }

    /// Returns how many events were written (including lost ones), and how many were lost.
    pub(crate) fn event_counts(&self) -> (u64, u64) {
        (self.written_events.load(Ordering::Relaxed), self.lost_events.load(Ordering::Relaxed))
    }

    async fn send_event(&self, line: Vec<u8>) {
        self.written_events.fetch_add(1, Ordering::Relaxed);
        if self.lines.send(line).await.is_err() {
            self.lost_events.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn try_send_event(&self, line: Vec<u8>) {
        self.written_events.fetch_add(1, Ordering::Relaxed);
        if self.lines.try_send(line).is_err() {
            self.lost_events.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// The event of a request while it is being handled.
#[derive(Debug)]
struct AuditedRequest {
    logger: Arc<AuditLogger>,
    decision: AuditDecision,
    is_streaming: bool,
    /// The other layers add annotations, too.
    annotations: AuditAnnotations,
    event: Mutex<Map<String, Value>>,
}

/// Collects the audit event of a request. It is empty if the policy does not select the request.
#[derive(Clone, Debug, Default)]
pub(super) struct AuditTrail(Option<Arc<AuditedRequest>>);

impl AuditTrail {
    /// Starts the event of a new request. `user` is `None` if authentication failed.
    pub fn new(
        audit: Option<&Arc<AuditLogger>>,
        request: &Request<Body>,
        route: &Route,
        user: Option<&User>,
        id: &str,
    ) -> Self {
        let Some(audit) = audit else { return Self::default() };
        let anonymous = anonymous_user();
        let user = user.unwrap_or(&anonymous);
        let attributes = audit_attributes(request, route, user);
        let decided = audit.policy.evaluate(&attributes);
        if decided.level == AuditLevel::None {
            return Self::default();
        }
        let streams = attributes.verb == "watch" || STREAMING_SUBRESOURCES.contains(&attributes.subresource);
        let event = Mutex::new(new_event(request, route, user, &attributes, &decided, id));
        Self(Some(Arc::new(AuditedRequest {
            logger: Arc::clone(audit),
            decision: decided,
            is_streaming: streams,
            annotations: AuditAnnotations::recorded(),
            event,
        })))
    }

    pub async fn record_request_received(&self) {
        self.log_stage(AuditStage::RequestReceived).await;
    }

    /// Adds the trail to the request's extensions, unless it is empty.
    pub fn add_to_request(&self, request: &mut Request<Body>) {
        if self.0.is_some() {
            request.extensions_mut().insert(self.clone());
        }
    }

    /// Returns the trail from the request's extensions.
    pub fn from_request(request: &Request<Body>) -> Self {
        request.extensions().get::<Self>().cloned().unwrap_or_default()
    }

    /// Returns the annotations of the event, to add more.
    pub fn annotations(&self) -> AuditAnnotations {
        self.0.as_ref().map(|record| record.annotations.clone()).unwrap_or_default()
    }

    pub fn record_authorization(&self, allowed: bool, why: &str) {
        let Some(record) = &self.0 else { return };
        record.annotations.add("authorization.k8s.io/decision", if allowed { "allow" } else { "forbid" });
        record.annotations.add("authorization.k8s.io/reason", why);
    }

    pub fn record_impersonation(&self, user: &User) {
        if let Some(record) = &self.0 {
            record.event.lock().insert("impersonatedUser".to_owned(), user.to_user_info());
        }
    }

    /// Adds the object that the client sent, and its name if the URL has none.
    pub fn record_request_object(&self, object: &Value) {
        let Some(record) = &self.0 else { return };
        let mut event = record.event.lock();
        if let Some(Value::Object(about)) = event.get_mut("objectRef") {
            for field in ["namespace", "name", "uid", "resourceVersion"] {
                let value = str_at(object, &format!("/metadata/{field}"));
                if !value.is_empty() && value.len() <= MAX_FIELD_BYTES && !about.contains_key(field) {
                    about.insert(field.to_owned(), value.into());
                }
            }
        }
        if record.decision.level >= AuditLevel::Request
            && event.contains_key("objectRef")
            && !object.is_null()
        {
            event.insert("requestObject".to_owned(), record.copy_for_log(object));
        }
    }

    /// Adds the response and writes the event. `status` is the Status object of a failed request.
    pub async fn record_response(self, response: Response<Body>, status: Option<Value>) -> Response<Body> {
        let Some(record) = &self.0 else { return response };
        let mut response_status = json!({"metadata": {}, "code": response.status().as_u16()});
        for (field, value) in status.iter().flat_map(|status| status.as_object().into_iter().flatten()) {
            if !["kind", "apiVersion"].contains(&field.as_str()) {
                response_status[field] = value.clone();
            }
        }
        record.event.lock().insert("responseStatus".to_owned(), response_status);
        if record.is_streaming && status.is_none() {
            self.log_stage(AuditStage::ResponseStarted).await;
            // The body holds the trail, so the event is completed when the body is dropped.
            return response.map(|body| {
                Body::new(body.map_frame(move |frame| {
                    let _held = &self;
                    frame
                }))
            });
        }
        let response = self.record_response_object(response).await;
        self.log_stage(AuditStage::ResponseComplete).await;
        response
    }

    /// Adds the response object, if the policy wants it and it is small enough.
    async fn record_response_object(&self, response: Response<Body>) -> Response<Body> {
        let wanted = |record: &Arc<AuditedRequest>| record.decision.level == AuditLevel::RequestResponse;
        let Some(record) = self.0.as_ref().filter(|record| wanted(record)) else { return response };
        if !record.event.lock().contains_key("objectRef") {
            return response;
        }
        let (parts, body) = response.into_parts();
        let size = HttpBody::size_hint(&body).exact();
        if size.is_none_or(|size| size > MAX_EVENT_BYTES as u64)
            || parts.headers.contains_key(header::CONTENT_ENCODING)
        {
            record.event.lock().remove("requestObject");
            record.annotations.add(TRUNCATED_ANNOTATION, "true");
            return Response::from_parts(parts, body);
        }
        let bytes = match body.collect().await {
            Ok(collected) => collected.to_bytes(),
            Err(error) => {
                let broken = futures::stream::once(async { Err::<Bytes, _>(error) });
                return Response::from_parts(parts, Body::from_stream(broken));
            }
        };
        if let Ok((object, _)) =
            request_body::decode_body(&request_body::media_type(&parts.headers), &bytes, MAX_EVENT_BYTES)
        {
            let logged_object = record.copy_for_log(&object);
            record.event.lock().insert("responseObject".to_owned(), logged_object);
        }
        Response::from_parts(parts, Body::from(bytes))
    }

    async fn log_stage(&self, stage: AuditStage) {
        let Some(record) = &self.0 else { return };
        if let Some(line) = record.serialize_event(stage) {
            record.logger.send_event(line).await;
        }
    }
}

const TRUNCATED_ANNOTATION: &str = "audit.k8s.io/truncated";

impl AuditedRequest {
    /// Copies an object, without `managedFields` if the policy omits them.
    fn copy_for_log(&self, object: &Value) -> Value {
        let mut copy = object.clone();
        if self.decision.omit_managed_fields {
            let items = copy.get_mut("items").and_then(Value::as_array_mut);
            for item in items.into_iter().flatten() {
                object::metadata_mut(item).remove("managedFields");
            }
            if copy["metadata"].is_object() {
                object::metadata_mut(&mut copy).remove("managedFields");
            }
        }
        copy
    }

    /// Returns the event as JSON for `stage`, or `None` if the policy omits that stage or the event was
    /// already completed.
    fn serialize_event(&self, stage: AuditStage) -> Option<Vec<u8>> {
        let mut event = self.event.lock();
        let previous_stage = event.insert("stage".to_owned(), stage.name().into());
        if previous_stage.is_some_and(|told| told == AuditStage::ResponseComplete.name()) {
            event.insert("stage".to_owned(), AuditStage::ResponseComplete.name().into());
            return None;
        }
        if self.decision.omit_stages.contains(&stage) {
            return None;
        }
        event.insert("stageTimestamp".to_owned(), micro_time_now().into());
        event.extend(self.annotations.to_value().map(|all| ("annotations".to_owned(), all)));
        let line = serde_json::to_vec(&*event).ok()?;
        if line.len() <= MAX_EVENT_BYTES {
            return Some(line);
        }
        event.remove("requestObject");
        event.remove("responseObject");
        self.annotations.add(TRUNCATED_ANNOTATION, "true");
        event.extend(self.annotations.to_value().map(|all| ("annotations".to_owned(), all)));
        serde_json::to_vec(&*event).ok()
    }
}

impl Drop for AuditedRequest {
    fn drop(&mut self) {
        // `drop` cannot wait for space in the queue. Nothing is sent if the event was already completed.
        if let Some(line) = self.serialize_event(AuditStage::ResponseComplete) {
            self.logger.try_send_event(line);
        }
    }
}
