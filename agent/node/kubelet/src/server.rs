//! The kubelet's HTTP API. Clients must be authorized before their requests reach its router.
//!
//! `stream_upgrade` upgrades the connections of exec, attach and port-forward to WebSocket or SPDY/3.1.
//! `remote_command` then carries the streams of exec and attach, and `port_forward` those of port-forward.
//!
//! All queues are bounded, so a slow reader slows down the writer. If a client disconnects, its command is
//! killed. While nothing reads the client's input, pings detect the disconnection.

use std::sync::Arc;

use axum::extract::{Path, Query, Request, State};
use axum::http::StatusCode;
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, delete, get};
use axum::{Extension, Router};
use k8s_openapi::api::core::v1::Pod;
use local_volumes::LocalVolumeError;
use runtime::RuntimeContainer;
use tracing::Instrument;

use crate::container::spec::label;
use crate::error_message::ErrorMessage;
use crate::node::local_node::LocalNode;

mod exec;
mod logs;
mod metrics;
mod node_logs;
mod node_state;
mod port_forward;
mod remote_command;
pub(crate) mod spdy;
mod stats_summary;
mod stream_upgrade;
mod websocket;

pub use logs::read_log_tail;

use crate::server::spdy::session::{CLIENT_CLOSE_TIMEOUT, PING_INTERVAL};

/// Stream data is forwarded in chunks of at most this size.
const MAX_CHUNK_BYTES: usize = 32 << 10;
/// Maximum number of messages that wait in each direction of a session.
const MESSAGE_QUEUE_CAPACITY: usize = 8;

pub(crate) fn create_api_router(node: Arc<LocalNode>) -> Router {
    Router::new()
        .route("/healthz", get(async || "ok"))
        .route("/configz", get(node_state::serve_configuration))
        .route("/pods", get(node_state::serve_pods))
        .route("/runningpods", get(node_state::serve_running_pods))
        .route("/runningpods/", get(node_state::serve_running_pods))
        .route("/logs", get(node_logs::serve_node_logs))
        .route("/logs/", get(node_logs::serve_node_logs))
        .route("/logs/{*path}", get(node_logs::serve_node_logs))
        .route(
            "/stats/summary",
            get(stats_summary::serve_stats_summary)
                .layer(Extension(stats_summary::DirectorySizeCache::default())),
        )
        .route("/metrics", get(metrics::serve_kubelet_metrics))
        .route("/metrics/resource", get(metrics::serve_resource_metrics))
        .route("/metrics/cadvisor", get(metrics::serve_cadvisor_metrics))
        .route("/metrics/probes", get(metrics::serve_probe_metrics))
        .route("/containerLogs/{namespace}/{pod}/{container}", get(logs::serve_container_logs))
        .route("/endedLogs/{namespace}/{pod}/{since}", get(serve_ended_log))
        .route("/exec/{namespace}/{pod}/{container}", any(exec::serve_exec))
        .route("/attach/{namespace}/{pod}/{container}", any(exec::serve_attach))
        .route("/portForward/{namespace}/{pod}", any(port_forward::serve_port_forward))
        .route("/volumes/{name}", delete(delete_volume_data))
        .with_state(node)
        .layer(middleware::from_fn(trace_request))
}

/// The authenticated client of a request, for logs.
#[derive(Clone, Debug)]
pub struct ClientUser(pub String);

/// Adds the request to everything that is logged while it is served.
async fn trace_request(request: Request, next: Next) -> Response {
    let user = request.extensions().get::<ClientUser>().map(|user| &*user.0);
    let (verb, path) = (request.method().as_str(), request.uri().path());
    let span = tracing::debug_span!("request", verb, path, user);
    let serve = async {
        let response = next.run(request).await;
        tracing::debug!(status = response.status().as_u16(), "served request");
        response
    };
    serve.instrument(span).await
}

#[derive(serde::Deserialize)]
struct EndedLogQuery {
    /// The container's ID.
    container: String,
}

/// Serves the last lines of an ended container. `since` is the creation of the namespace in seconds since 1970, because an
/// earlier namespace of that name may have had other users.
async fn serve_ended_log(
    State(node): State<Arc<LocalNode>>,
    Path((namespace, pod, since)): Path<(String, String, i64)>,
    Query(query): Query<EndedLogQuery>,
) -> Response {
    match node.workloads.find_ended_container(&namespace, &query.container) {
        Some(ended) if ended.pod == pod && ended.finished_at >= since => ended.last_lines.into_response(),
        _ => error_response(StatusCode::NOT_FOUND, "the node no longer has the lines of this container"),
    }
}

/// Puts aside or erases the files of a persistent volume that Bramble provisioned on this node.
async fn delete_volume_data(State(node): State<Arc<LocalNode>>, Path(name): Path<String>) -> Response {
    let is_provisioned =
        name.starts_with("pvc-") && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    if !is_provisioned {
        return error_response(StatusCode::BAD_REQUEST, "not a volume that Bramble provisioned on this node");
    }
    match node.local_volumes.reclaim_volume(&node.client, &name).await {
        Ok(()) => StatusCode::OK.into_response(),
        // The controller repeats the deletion of a volume that is still in use.
        Err(error @ LocalVolumeError::InUse(_)) => {
            error_response(StatusCode::SERVICE_UNAVAILABLE, error.to_string())
        }
        Err(error) => {
            error_response(StatusCode::INTERNAL_SERVER_ERROR, ErrorMessage::new(&error).to_string())
        }
    }
}

fn error_response(status: StatusCode, message: impl Into<String>) -> Response {
    (status, message.into()).into_response()
}

// Responses are large, but boxing them gains nothing: there is one per request.
#[allow(clippy::result_large_err)]
fn find_pod(node: &LocalNode, namespace: &str, name: &str) -> Result<Arc<Pod>, Response> {
    node.find_pod(namespace, name).ok_or_else(|| {
        if node.has_listed_pods() {
            let message = format!("pod \"{name}\" not found in namespace \"{namespace}\"");
            error_response(StatusCode::NOT_FOUND, message)
        } else {
            error_response(
                StatusCode::SERVICE_UNAVAILABLE,
                "the kubelet has just started and does not know its pods yet",
            )
        }
    })
}

/// Returns all containers that the runtime has for one container of a pod, oldest first. Each restart creates
/// a new one.
#[allow(clippy::result_large_err, reason = "the error is the response to the client")]
async fn find_container_instances(
    node: &LocalNode,
    namespace: &str,
    pod: &str,
    name: &str,
) -> Result<Vec<RuntimeContainer>, Response> {
    let pod_object = find_pod(node, namespace, pod)?;
    let has_container = pod_object
        .spec
        .as_ref()
        .is_some_and(|spec| crate::pod::containers::find_container(spec, name).is_some());
    if !has_container {
        return Err(error_response(
            StatusCode::NOT_FOUND,
            format!("container {name} is not valid for pod {pod}"),
        ));
    }
    let mut instances = node.runtime.list_containers().await;
    instances.retain(|container| {
        container.labels.get(label::POD_UID_LABEL) == pod_object.metadata.uid.as_ref()
            && container.labels.get(label::CONTAINER_NAME_LABEL).map(String::as_str) == Some(name)
    });
    let restart_count = |c: &RuntimeContainer| {
        c.labels.get(label::RESTART_COUNT_LABEL).and_then(|a| a.parse::<u32>().ok()).unwrap_or(0)
    };
    instances.sort_by_key(restart_count);
    Ok(instances)
}

#[cfg(test)]
mod tests;
