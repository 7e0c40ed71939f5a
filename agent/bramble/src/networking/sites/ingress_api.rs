//! Passes the API requests of the ingress process on with the node's identity. The process must not have the node's key,
//! with which it could fetch the keys of the cluster.

use std::convert::Infallible;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use api_client::ApiClient;
use axum::body::Body;
use axum::response::IntoResponse;
use bramble_control_plane::peers::node_client::{Http2Client, NodeClient};
use bytes::Bytes;
use confinement::Confinement;
use http::{Method, Request, StatusCode, Uri};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use percent_encoding::percent_decode_str;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;

/// The socket is in the working directory of the process, whose user cannot enter the directories above.
const SOCKET_NAME: &str = "api.sock";
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

pub fn working_directory(run_dir: &Path) -> PathBuf {
    run_dir.join("ingress")
}

/// The client of the ingress process.
pub fn connect_through_agent() -> ApiClient {
    let connect = |_: Uri| Box::pin(async { UnixStream::connect(SOCKET_NAME).await.map(TokioIo::new) });
    let client = Http2Client::new(tower::service_fn(connect));
    ApiClient::new(tower::service_fn(move |request: Request<Full<Bytes>>| {
        let client = client.clone();
        async move { client.send_request(request.map(Body::new)).await }
    }))
}

/// Replaces the socket of an earlier agent. The directory stays, because a running process is in it.
pub fn bind_socket(directory: &Path) -> io::Result<UnixListener> {
    fs::create_dir_all(directory)?;
    fs::set_permissions(directory, Permissions::from_mode(0o711))?;
    let path = directory.join(SOCKET_NAME);
    sys::ignore_missing(fs::remove_file(&path))?;
    let listener = UnixListener::bind(&path)?;
    fs::set_permissions(&path, Permissions::from_mode(0o600))?;
    chown(&path, Some(Confinement::INGRESS.user_id), None)?;
    Ok(listener)
}

/// Serves the process until the future is dropped.
pub async fn pass_requests_on(listener: UnixListener, client: NodeClient) {
    let mut connections = JoinSet::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        while connections.try_join_next().is_some() {}
        let client = client.clone();
        let service = hyper::service::service_fn(move |request: Request<Incoming>| {
            let client = client.clone();
            async move {
                if !is_needed_by_ingress(request.method(), request.uri()) {
                    tracing::warn!(path = request.uri().path(), "refused API request of ingress process");
                    return Ok::<_, Infallible>(StatusCode::FORBIDDEN.into_response());
                }
                let response = client.send_request(request.map(Body::new)).await;
                Ok(response.unwrap_or_else(|_| StatusCode::SERVICE_UNAVAILABLE.into_response()))
            }
        });
        let server = http2::Builder::new(TokioExecutor::new()).max_concurrent_streams(None).clone();
        connections.spawn(server.serve_connection(TokioIo::new(stream), service));
    }
}

/// The ingress lists the objects of routes, and records events. The API limits its Secrets to those that the node may read.
fn is_needed_by_ingress(method: &Method, uri: &Uri) -> bool {
    let segments: Vec<&str> = uri.path().split('/').skip(1).collect();
    let (group, path) = match &segments[..] {
        ["api", _, path @ ..] => ("", path),
        ["apis", group, _, path @ ..] => (*group, path),
        _ => return false,
    };
    let path = match path {
        ["namespaces", _, path @ ..] => path,
        path => path,
    };
    let query = percent_decode_str(uri.query().unwrap_or_default()).decode_utf8_lossy();
    match (group, path) {
        _ if uri.path().contains('%') => false,
        ("", ["events"] | ["events", _]) => method == Method::POST || method == Method::PATCH,
        _ if method != Method::GET => false,
        // The settings contain the passwords of image registries.
        ("", ["secrets"]) => !query.contains(cluster_settings::RECORD_NAME),
        ("", ["configmaps" | "namespaces" | "nodes" | "pods" | "services"]) => true,
        (_, [_]) => {
            ["apiregistration.k8s.io", "discovery.k8s.io"].contains(&group)
                || group.ends_with("networking.k8s.io")
                || group.starts_with("traefik.")
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ingress_gets_routes_but_no_keys_or_tokens() {
        for (method, path, is_allowed) in [
            ("GET", "/apis/networking.k8s.io/v1/ingresses?watch=true", true),
            ("GET", "/api/v1/namespaces", true),
            ("GET", "/api/v1/namespaces/shop/secrets?fieldSelector=metadata.name%3Dtls", true),
            ("POST", "/api/v1/namespaces/shop/events", true),
            ("GET", "/bramble/v1/state", false),
            ("GET", "/api/v1/namespaces/kube-system/secrets/bramble-settings", false),
            ("GET", "/api/v1/secrets?fieldSelector=metadata.name%3Dbramble%2Dsettings", false),
            ("GET", "/api/v1/nodes/node1/proxy/logs/", false),
            ("GET", "/api/v1/namespaces/a%2Fsecrets%2Fb/pods", false),
            ("POST", "/api/v1/namespaces/shop/serviceaccounts/default/token", false),
            ("POST", "/api/v1/namespaces/shop/pods", false),
            ("DELETE", "/apis/networking.k8s.io/v1/ingresses", false),
        ] {
            let result = is_needed_by_ingress(&method.parse().unwrap(), &path.parse().unwrap());
            assert_eq!(result, is_allowed, "{method} {path}");
        }
    }
}
