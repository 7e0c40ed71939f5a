//! What the handlers of all pages share: their state, and how they respond.

use std::convert::Infallible;
use std::sync::Arc;

use askama::Template;
use axum::extract::FromRequestParts;
use axum::response::{Html, IntoResponse, Response};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use tokio::sync::Semaphore;

use crate::data::monitoring::MonitoringClient;
use crate::data::page_data::PageData;
use crate::filter::RowFilter;
use crate::status::DashboardStatus;
use crate::web::list_permission::ListPermission;
use crate::web::sessions::SessionStore;
use crate::web::sign_in::TokenClient;
use crate::web::text_access::TextAccess;
use crate::{AppendMetrics, DashboardConfig, VisitorAddress};

#[derive(Clone)]
pub(crate) struct HandlerState {
    pub(crate) config: Arc<DashboardConfig>,
    pub(crate) page_data: PageData,
    pub(crate) monitoring: Arc<MonitoringClient>,
    pub(crate) token_client: Arc<TokenClient>,
    pub(crate) sessions: Arc<SessionStore>,
    pub(crate) stream_permits: Arc<Semaphore>,
    pub(crate) append_component_metrics: AppendMetrics,
}

impl HandlerState {
    /// Returns the status with the messages that the API would show to the user of the token.
    pub(crate) async fn status_for_user(&self, filter: RowFilter, token: Option<&str>) -> DashboardStatus {
        let public_status = self.page_data.current_status(&filter).await;
        // A search for an address finds nothing at first, and so would ask for no permission.
        let mut wanted = public_status.missing_permissions.clone();
        wanted.extend(["Pod", "Service"].map(|kind| ListPermission::new(kind, "")));
        let text_access = TextAccess::review(&self.token_client, token, &wanted).await;
        if text_access.is_empty() {
            return public_status;
        }
        drop(public_status);
        self.page_data.current_status(&RowFilter { text_access, ..filter }).await
    }
}

/// The token of the user who sends a request, if there is one.
pub(crate) struct UserToken(pub(crate) Option<String>);

impl FromRequestParts<HandlerState> for UserToken {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, state: &HandlerState) -> Result<Self, Infallible> {
        let client = parts.extensions.get::<VisitorAddress>().copied();
        Ok(Self(state.sessions.request_token(&parts.headers, client)))
    }
}

/// Browsers name HTML, and programs such as curl do not.
pub(crate) fn accepts_html(headers: &HeaderMap) -> bool {
    let accept = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
    accept.is_some_and(|media_types| media_types.contains("text/html"))
}

/// Renders a page.
pub(crate) fn html_response(template: &impl Template) -> Response {
    match template.render() {
        Ok(html) => Html(html).into_response(),
        Err(error) => {
            tracing::error!(%error, "cannot render status page");
            StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}

pub(crate) fn not_found(message: &'static str) -> Response {
    (StatusCode::NOT_FOUND, message).into_response()
}

/// For objects that may exist, but are not listed yet.
pub(crate) fn unavailable(message: &'static str) -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, [(header::RETRY_AFTER, "5")], message).into_response()
}

/// Lets the browser load another page with GET.
pub(crate) fn redirect(path: &str, cookie: Option<HeaderValue>) -> Response {
    let location = HeaderValue::try_from(path).unwrap_or(HeaderValue::from_static("/"));
    let mut response = (StatusCode::SEE_OTHER, [(header::LOCATION, location)]).into_response();
    if let Some(cookie) = cookie {
        response.headers_mut().insert(header::SET_COOKIE, cookie);
    }
    response
}
