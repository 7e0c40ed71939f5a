//! The HTTP routes and response headers of the status pages.

pub(crate) mod compression;
pub(crate) mod event_stream;
pub(crate) mod host_names;
pub(crate) mod list_permission;
pub(crate) mod sessions;
pub(crate) mod sign_in;
mod status_json;
pub(crate) mod text_access;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use http::{HeaderValue, Method, StatusCode, Uri, header};
use prometheus_text::MetricsText;
use tokio::sync::Semaphore;

use crate::data::monitoring::MonitoringClient;
use crate::data::page_data::PageData;
use crate::filter::RowFilter;
use crate::pages::frame::sign_in_path;
use crate::pages::handler::{HandlerState, UserToken, accepts_html, not_found, redirect};
use crate::pages::{
    certificates_page, error_page, login_page, node_page, overview_page, pod_page, workload_page,
};
use crate::web::sessions::SessionStore;
use crate::web::sign_in::{RequiredPermission, TokenClient, TokenError};
use crate::{AppendMetrics, DashboardConfig, metrics};

/// Forbids content from other servers, inline scripts and styles, and embedding in frames.
const CONTENT_SECURITY_POLICY: &str =
    "default-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'";

pub(crate) fn build_router(
    config: DashboardConfig,
    sessions: Arc<SessionStore>,
    page_data: PageData,
    monitoring: MonitoringClient,
    token_client: TokenClient,
    append_component_metrics: AppendMetrics,
) -> Router {
    let state = HandlerState {
        config: Arc::new(config),
        page_data,
        monitoring: Arc::new(monitoring),
        token_client: Arc::new(token_client),
        sessions,
        stream_permits: Arc::new(Semaphore::new(event_stream::MAX_EVENT_STREAMS)),
        append_component_metrics,
    };
    let pages = Router::new()
        .route("/", get(overview_page::get_overview))
        .route("/nodes/{name}", get(node_page::get_node_page))
        .route("/certificates", get(certificates_page::get_certificates_page))
        .route("/raft", get(overview_page::get_raft_page))
        .route("/pods/{namespace}/{name}", get(pod_page::get_pod_page))
        .route("/workloads/{namespace}/{kind}/{name}", get(workload_page::get_workload_page))
        .route("/api/status", get(get_status))
        .route("/changes", get(get_events))
        .route("/metrics", get(get_metrics))
        .layer(from_fn_with_state(state.clone(), require_permission))
        .layer(from_fn_with_state(state.clone(), host_names::refuse_foreign_host));
    let public_pages = Router::new()
        .route("/healthz", get(|| async { "ok\n" }))
        // A device needs the home CA before its user can sign in safely.
        .route("/home-ca.crt", get(certificates_page::get_home_ca_der))
        .route("/home-ca.pem", get(certificates_page::get_home_ca_pem))
        .route("/login", get(login_page::get_login_page).post(login_page::sign_in))
        .route("/login/{code}", get(login_page::follow_link))
        .route("/logout", post(login_page::sign_out));
    let get_asset =
        async |uri: Uri| find_asset(uri.path()).unwrap_or_else(|| not_found("This page does not exist.\n"));
    pages
        .merge(public_pages)
        .fallback(get_asset)
        .layer(from_fn_with_state(state.clone(), error_page::render_errors))
        .layer(from_fn(compression::compress_response))
        .layer(from_fn(enforce_read_only))
        .with_state(state)
}

/// Rejects all methods except GET and HEAD, and adds security headers to each response. Only the sign-in uses POST: it
/// changes nothing but the user's session.
async fn enforce_read_only(request: Request, next: Next) -> Response {
    let is_sign_in = matches!(request.uri().path(), "/login" | "/logout");
    add_security_headers(match *request.method() {
        Method::GET | Method::HEAD => next.run(request).await,
        Method::POST if is_sign_in => next.run(request).await,
        _ => refuse_method(),
    })
}

pub(crate) fn refuse_method() -> Response {
    (StatusCode::METHOD_NOT_ALLOWED, [(header::ALLOW, "GET, HEAD")], "the status pages are read-only\n")
        .into_response()
}

pub(crate) fn add_security_headers(mut response: Response) -> Response {
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::CACHE_CONTROL, "no-store"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Answers only users whose token allows them to see the pages, unless everyone may.
async fn require_permission(
    State(state): State<HandlerState>,
    UserToken(token): UserToken,
    request: Request,
    next: Next,
) -> Response {
    if state.config.is_open_to(request.extensions()) {
        return next.run(request).await;
    }
    let permission = match request.uri().path() {
        "/metrics" => RequiredPermission::ReadMetrics,
        _ => RequiredPermission::ListAllPods,
    };
    let result = match token {
        Some(token) => state.token_client.has_permission(&token, permission).await,
        None => Ok(false),
    };
    match result {
        Ok(true) => next.run(request).await,
        Err(TokenError::ApiUnavailable) => {
            let retry = [(header::RETRY_AFTER, "5")];
            (StatusCode::SERVICE_UNAVAILABLE, retry, "The API cannot check your token now.\n").into_response()
        }
        Ok(false) | Err(_) => sign_in_response(&request),
    }
}

/// Sends browsers to the sign-in. Other clients get HTTP 401.
fn sign_in_response(request: &Request) -> Response {
    if accepts_html(request.headers()) {
        return redirect(&sign_in_path(request.uri()), None);
    }
    let challenge = [(header::WWW_AUTHENTICATE, "Bearer")];
    let message = "send the token of a user who may list all pods, with https:// at this port\n";
    (StatusCode::UNAUTHORIZED, challenge, message).into_response()
}

async fn get_status(State(state): State<HandlerState>, UserToken(token): UserToken) -> Response {
    state.page_data.wait_for_slow_reports().await;
    let filter = RowFilter { lists_each_job: true, ..RowFilter::default() };
    let status = state.status_for_user(filter, token.as_deref()).await;
    match status_json::to_reviewed_json(&status) {
        Ok(json) => ([(header::CONTENT_TYPE, "application/json")], json).into_response(),
        Err(error) => {
            tracing::error!(%error, "cannot serialize status");
            StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}

async fn get_events(State(state): State<HandlerState>, request: Request) -> Response {
    match *request.method() {
        // A HEAD request must not start the watches, and an event stream has no length to report.
        Method::HEAD => [(header::CONTENT_TYPE, "text/event-stream")].into_response(),
        _ => event_stream::event_stream_response(&state, state.config.is_open_to(request.extensions())),
    }
}

async fn get_metrics(State(state): State<HandlerState>, UserToken(token): UserToken) -> Response {
    let shows_version = state.token_client.allows(token.as_deref(), RequiredPermission::ReadMetrics).await;
    let version = if shows_version { state.config.version.as_str() } else { "" };
    let view = state.page_data.status_with_machine(&state.config.node_name).await;
    let mut text = metrics::cluster_metrics(&view, metrics::ProcessUsage::read(), version);
    if let Some(machine) = view.machines.first() {
        machine.report.append_metrics(&mut text);
    }
    (state.append_component_metrics)(&mut text);
    ([(header::CONTENT_TYPE, MetricsText::CONTENT_TYPE)], text.into_string()).into_response()
}

pub(crate) fn find_asset(path: &str) -> Option<Response> {
    let (media_type, text) = match path {
        "/style.css" => ("text/css; charset=utf-8", include_str!("../assets/style.css")),
        "/live.js" => ("text/javascript; charset=utf-8", include_str!("../assets/live.js")),
        "/icon.svg" => ("image/svg+xml", include_str!("../assets/icon.svg")),
        _ => return None,
    };
    Some(([(header::CONTENT_TYPE, media_type)], text).into_response())
}
