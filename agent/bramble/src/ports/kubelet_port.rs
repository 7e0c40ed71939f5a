//! Serves the kubelet's port with TLS. Only clients with an administrator's certificate can use all endpoints. Clients with a
//! bearer token, such as Prometheus, can read what RBAC allows. Other nodes can read the state of the machine,
//! and have the paths between pods tested.

use std::sync::Arc;

use anyhow::Result;
use api_client::{ApiClient, ResourceApi};
use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use bramble_control_plane::kubelet_dialer::{HANDSHAKE_TIMEOUT, PEER_TIMEOUT};
use bramble_control_plane::peers::client_identity::{TlsClientIdentity, accept_tls, identify_client};
use cluster::member_roster::MemberRoster;
use cluster::pki::MASTERS_GROUP;
use http::{Method, StatusCode, header};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec, UserInfo};
use k8s_openapi::api::authorization::v1::{ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec};
use kubelet::ClientUser;
use rustls::ServerConfig;
use tcp_connections::{ConnectionLimiter, ConnectionPermit, MonitoredStream, accept_connections};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use crate::ports::machine_reports::MACHINE_REPORT_PATH;

/// Maximum number of connections. Most of them are for logs and `kubectl exec`.
const MAX_CONNECTIONS: usize = 256;

/// The endpoints that a client can use, depending on its certificate.
#[derive(Clone)]
struct KubeletRouters {
    for_administrators: axum::Router,
    /// For other nodes of the cluster.
    for_nodes: axum::Router,
    /// For clients with a bearer token.
    for_tokens: axum::Router,
    for_unknown_nodes: axum::Router,
}

impl KubeletRouters {
    /// Also tells the kubelet's endpoints which administrator sends the request.
    fn select(&self, client: TlsClientIdentity<'_>, request: &mut Request<Incoming>) -> axum::Router {
        let router = match client {
            TlsClientIdentity::User(subject) if subject.groups.iter().any(|group| group == MASTERS_GROUP) => {
                request.extensions_mut().insert(ClientUser(subject.user.clone()));
                &self.for_administrators
            }
            TlsClientIdentity::Member(_) => &self.for_nodes,
            TlsClientIdentity::User(_) | TlsClientIdentity::Anonymous => &self.for_tokens,
            TlsClientIdentity::UnknownNode => &self.for_unknown_nodes,
        };
        router.clone()
    }
}

/// Serves the kubelet's endpoints until `shutdown`. Nodes can use `machine_router` without a token.
pub async fn serve_kubelet_port(
    listener: TcpListener,
    tls: watch::Receiver<Arc<ServerConfig>>,
    kubelet_router: axum::Router,
    machine_router: axum::Router,
    authorizer: KubeletAuthorizer,
    shutdown: CancellationToken,
) {
    let roster = authorizer.roster.clone();
    let refuse_node = || async {
        (StatusCode::FORBIDDEN, "the certificate belongs to no member of the cluster that this node knows")
    };
    let router = kubelet_router.merge(machine_router.clone());
    let for_tokens = router.clone().layer(middleware::from_fn_with_state(authorizer, authorize_read_request));
    let routers = KubeletRouters {
        for_administrators: router,
        for_nodes: machine_router.fallback_service(for_tokens.clone()),
        for_tokens,
        for_unknown_nodes: axum::Router::new().fallback(refuse_node),
    };
    let handle = |stream, permit| {
        handle_connection(stream, permit, tls.borrow().clone(), routers.clone(), roster.clone())
    };
    accept_connections(
        listener,
        ConnectionLimiter::new(MAX_CONNECTIONS, MAX_CONNECTIONS / 4 * 3),
        shutdown.clone(),
        shutdown,
        Some("kubelet"),
        handle,
    )
    .await;
}

/// Decides what clients may do. For a bearer token, it asks the API server.
#[derive(Clone)]
pub struct KubeletAuthorizer {
    /// Accesses the API as this node.
    pub client: ApiClient,
    pub node_name: String,
    pub roster: MemberRoster,
}

impl KubeletAuthorizer {
    /// Returns the user of this token if they may read at least one of these subresources of this node.
    async fn authorize_token(&self, token: &str, subresources: &[&str]) -> Result<Option<ClientUser>> {
        let token_review = TokenReview {
            spec: TokenReviewSpec { token: token.to_owned(), audiences: None },
            ..TokenReview::default()
        };
        let reviews: ResourceApi<TokenReview> = ResourceApi::all(self.client.clone());
        let token_status = reviews.create(&token_review).await?.status.unwrap_or_default();
        let Some(user) = token_status.user.filter(|_| token_status.authenticated == Some(true)) else {
            return Ok(None);
        };
        for subresource in subresources {
            if self.may_read(user.clone(), subresource).await? {
                return Ok(Some(ClientUser(user.username.unwrap_or_default())));
            }
        }
        Ok(None)
    }

    async fn may_read(&self, user: UserInfo, subresource: &str) -> Result<bool> {
        let attributes = ResourceAttributes {
            verb: Some("get".into()),
            version: Some("v1".into()),
            resource: Some("nodes".into()),
            subresource: Some(subresource.to_owned()),
            name: Some(self.node_name.clone()),
            ..ResourceAttributes::default()
        };
        let access_review = SubjectAccessReview {
            spec: SubjectAccessReviewSpec {
                user: user.username,
                groups: user.groups,
                uid: user.uid,
                extra: user.extra,
                resource_attributes: Some(attributes),
                ..SubjectAccessReviewSpec::default()
            },
            ..SubjectAccessReview::default()
        };
        let reviews: ResourceApi<SubjectAccessReview> = ResourceApi::all(self.client.clone());
        let access_review = reviews.create(&access_review).await?;
        Ok(access_review.status.is_some_and(|status| status.allowed))
    }
}

/// The subresources of the node that each allow reading this path. `None` if tokens do not give access to it.
fn authorizing_subresources(path: &str) -> Option<&'static [&'static str]> {
    Some(match path {
        "/metrics" | "/metrics/resource" | "/metrics/cadvisor" | "/metrics/probes" => &["metrics"],
        "/stats/summary" | MACHINE_REPORT_PATH => &["stats"],
        "/pods" | "/runningpods" | "/runningpods/" => &["pods", "proxy"],
        "/healthz" => &["healthz", "proxy"],
        "/configz" => &["configz", "proxy"],
        _ if path == "/logs" || path.starts_with("/logs/") => &["log"],
        _ => return None,
    })
}

async fn authorize_read_request(
    State(authorizer): State<KubeletAuthorizer>,
    mut request: Request,
    next: Next,
) -> Response {
    let token = request.headers().get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    let Some(token) = token.and_then(|text| text.strip_prefix("Bearer ")).map(str::to_owned) else {
        return (StatusCode::UNAUTHORIZED, "Unauthorized").into_response();
    };
    let subresources =
        authorizing_subresources(request.uri().path()).filter(|_| request.method() == Method::GET);
    let Some(subresources) = subresources else {
        return (StatusCode::FORBIDDEN, "Forbidden: only the API server can use this endpoint")
            .into_response();
    };
    match authorizer.authorize_token(&token, subresources).await {
        Ok(Some(client)) => {
            request.extensions_mut().insert(client);
            next.run(request).await
        }
        Ok(None) => (
            StatusCode::FORBIDDEN,
            format!("Forbidden (verb=get, resource=nodes, subresource={})", subresources.join(" or ")),
        )
            .into_response(),
        Err(error) => {
            tracing::debug!(error = format_args!("{error:#}"), "cannot authorize request");
            (StatusCode::SERVICE_UNAVAILABLE, "the API server cannot check your permissions now: try again")
                .into_response()
        }
    }
}

async fn handle_connection(
    stream: TcpStream,
    permit: ConnectionPermit,
    tls: Arc<ServerConfig>,
    routers: KubeletRouters,
    roster: MemberRoster,
) -> Result<()> {
    let stream = MonitoredStream::new(stream, PEER_TIMEOUT, Some(permit))?;
    let (stream, certificate) = accept_tls(stream, tls, HANDSHAKE_TIMEOUT).await?;
    let service = hyper::service::service_fn(move |mut request| {
        routers.select(identify_client(certificate.as_ref(), &roster), &mut request).oneshot(request)
    });
    let mut builder = auto::Builder::new(TokioExecutor::new()).http1_only();
    builder.http1().timer(TokioTimer::new()).header_read_timeout(HANDSHAKE_TIMEOUT);
    let result = builder.serve_connection_with_upgrades(TokioIo::new(stream), service).await;
    result.map_err(|e| anyhow::anyhow!(e))
}
