//! The HTTP routes and response headers of the status pages.

pub(crate) mod compression;
pub(crate) mod event_stream;
mod host_names;
pub(crate) mod list_permission;
pub(crate) mod sessions;
pub(crate) mod sign_in;
mod status_json;
pub(crate) mod text_access;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Query, Request, State};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use http::{HeaderValue, Method, StatusCode, header};
use jiff::Timestamp;
use prometheus_text::MetricsText;
use tokio::sync::Semaphore;

use crate::data::monitoring::MonitoringClient;
use crate::data::page_data::PageData;
use crate::filter::RowFilter;
use crate::pages::handler::{HandlerState, UserToken, html_response, not_found, redirect};
use crate::pages::render::{PageTemplate, RaftPageTemplate};
use crate::pages::{certificates_page, login_page, node_page, pod_page, render};
use crate::status::sanitize_raft_status;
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
        .route("/", get(get_page))
        .route("/nodes/{name}", get(node_page::get_node_page))
        .route("/certificates", get(certificates_page::get_certificates_page))
        .route("/raft", get(get_raft_page))
        .route("/pods/{namespace}/{name}", get(pod_page::get_pod_page))
        .route("/api/status", get(get_status))
        .route("/events", get(get_events))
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
        .route("/logout", post(login_page::sign_out))
        .route("/style.css", get(|| asset_response("text/css; charset=utf-8", render::STYLE_SHEET)))
        .route("/live.js", get(|| asset_response("text/javascript; charset=utf-8", render::LIVE_SCRIPT)))
        .route("/icon.svg", get(|| asset_response("image/svg+xml", render::ICON)));
    pages
        .merge(public_pages)
        .fallback(|| async { not_found("page not found\n") })
        .layer(from_fn(compression::compress_response))
        .layer(from_fn(enforce_read_only))
        .with_state(state)
}

/// Rejects all methods except GET and HEAD, and adds security headers to each response. Only the sign-in uses POST: it
/// changes nothing but the user's session.
async fn enforce_read_only(request: Request, next: Next) -> Response {
    let is_sign_in = matches!(request.uri().path(), "/login" | "/logout");
    let mut response = match *request.method() {
        Method::GET | Method::HEAD => next.run(request).await,
        Method::POST if is_sign_in => next.run(request).await,
        _ => {
            let allow = [(header::ALLOW, "GET, HEAD")];
            (StatusCode::METHOD_NOT_ALLOWED, allow, "the status pages are read-only\n").into_response()
        }
    };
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
            (StatusCode::SERVICE_UNAVAILABLE, retry, "the API cannot check your token now: try again\n")
                .into_response()
        }
        Ok(false) | Err(_) => sign_in_response(&request),
    }
}

/// Sends browsers to the sign-in. Other clients get HTTP 401.
fn sign_in_response(request: &Request) -> Response {
    let accept = request.headers().get(header::ACCEPT).and_then(|value| value.to_str().ok());
    if accept.is_some_and(|media_types| media_types.contains("text/html")) {
        // Names of objects need no encoding in a query.
        return redirect(&format!("/login?next={}", request.uri().path()), None);
    }
    let challenge = [(header::WWW_AUTHENTICATE, "Bearer")];
    let message = "send the token of a user who may list all pods, with https:// at this port\n";
    (StatusCode::UNAUTHORIZED, challenge, message).into_response()
}

async fn get_page(
    State(state): State<HandlerState>,
    Query(filter): Query<RowFilter>,
    UserToken(token): UserToken,
) -> Response {
    let view = state.status_for_user(filter.sanitized(), token.as_deref()).await;
    html_response(&PageTemplate {
        config: &state.config,
        view: &view,
        now: Timestamp::now(),
        is_signed_in: token.is_some(),
    })
}

async fn get_raft_page(State(state): State<HandlerState>, UserToken(token): UserToken) -> Response {
    let raft = sanitize_raft_status(&state.page_data.raft_status());
    html_response(&RaftPageTemplate { config: &state.config, raft, is_signed_in: token.is_some() })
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

async fn asset_response(media_type: &'static str, text: &'static str) -> Response {
    ([(header::CONTENT_TYPE, media_type)], text).into_response()
}
