//! Serves the exec and attach requests of `kubectl exec` and `kubectl attach`.

use std::sync::Arc;

use axum::extract::{Path as UrlPath, Query, Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use runtime::{ExecSpec, ProcessStreams, RuntimeError};

use super::remote_command::{self, RemoteCommandOptions, SessionKind};
use super::{error_response, stream_upgrade};
use crate::node::local_node::LocalNode;

type QueryPairs = Query<Vec<(String, String)>>;

pub(super) async fn serve_exec(
    State(node): State<Arc<LocalNode>>,
    UrlPath(container): UrlPath<(String, String, String)>,
    Query(pairs): QueryPairs,
    request: Request,
) -> Response {
    if !pairs.iter().any(|(key, _)| key == "command") {
        return error_response(
            StatusCode::BAD_REQUEST,
            "you must specify at least 1 command for the container",
        );
    }
    serve_remote_command(node, SessionKind::Exec, container, &pairs, request).await
}

pub(super) async fn serve_attach(
    State(node): State<Arc<LocalNode>>,
    UrlPath(container): UrlPath<(String, String, String)>,
    Query(pairs): QueryPairs,
    request: Request,
) -> Response {
    serve_remote_command(node, SessionKind::Attach, container, &pairs, request).await
}

/// Upgrades the connection to the protocol that the client offers, and then opens the container's streams.
async fn serve_remote_command(
    node: Arc<LocalNode>,
    kind: SessionKind,
    (namespace, pod, name): (String, String, String),
    pairs: &[(String, String)],
    request: Request,
) -> Response {
    let options = match RemoteCommandOptions::parse(pairs) {
        Ok(options) => options,
        Err(message) => return error_response(StatusCode::BAD_REQUEST, message),
    };
    let id = match find_running_container(&node, &namespace, &pod, &name).await {
        Ok(id) => id,
        Err(response) => return response,
    };
    let streams_future = open_streams(node, kind, id, options.clone());
    if stream_upgrade::requests_upgrade_to(request.headers(), "websocket") {
        let serve_socket = move |socket| {
            remote_command::websocket::serve_over_websocket(socket, kind, options, streams_future)
        };
        return stream_upgrade::upgrade_to_websocket(
            request,
            &remote_command::websocket::WEBSOCKET_PROTOCOLS,
            serve_socket,
        )
        .await;
    }
    stream_upgrade::upgrade_to_spdy(
        request,
        &remote_command::spdy::SPDY_PROTOCOLS,
        move |session, protocol| {
            remote_command::spdy::serve_over_spdy(session, protocol, kind, options, streams_future)
        },
    )
}

async fn open_streams(
    node: Arc<LocalNode>,
    kind: SessionKind,
    id: String,
    options: RemoteCommandOptions,
) -> Result<ProcessStreams, RuntimeError> {
    match kind {
        SessionKind::Exec => {
            let spec = ExecSpec { command: options.command, tty: options.tty, stdin: options.stdin };
            node.runtime.exec_in_container(&id, spec).await
        }
        SessionKind::Attach => node.runtime.attach_to_container(&id, options.stdin).await,
    }
}

#[allow(clippy::result_large_err, reason = "the error is the response to the client")]
async fn find_running_container(
    node: &LocalNode,
    namespace: &str,
    pod: &str,
    name: &str,
) -> Result<String, Response> {
    let instances = super::find_container_instances(node, namespace, pod, name).await?;
    let running_instance = instances.into_iter().rev().find(|container| container.exit.is_none());
    let not_found_response =
        || error_response(StatusCode::NOT_FOUND, format!("container not found (\"{name}\")"));
    running_instance.map(|container| container.id).ok_or_else(not_found_response)
}
