//! Gives errors the layout of the other pages, and a way on.

use askama::Template;
use axum::body::to_bytes;
use axum::extract::{FromRequestParts, Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http::header;

use crate::pages::frame::PageFrame;
use crate::pages::handler::{HandlerState, accepts_html, html_response};

/// The messages of errors are shorter.
const MAX_MESSAGE_BYTES: usize = 16 << 10;

#[derive(Template)]
#[template(path = "error.html")]
pub(crate) struct ErrorTemplate<'a> {
    pub(crate) frame: PageFrame,
    pub(crate) title: &'a str,
    pub(crate) message: &'a str,
    /// The text and the path of a link.
    pub(crate) next_page: Option<(String, String)>,
}

/// Turns each error in plain text into a page, if a browser has sent the request.
pub(crate) async fn render_errors(
    State(state): State<HandlerState>,
    request: Request,
    next: Next,
) -> Response {
    let (mut parts, body) = request.into_parts();
    let response = next.run(Request::from_parts(parts.clone(), body)).await;
    let is_text = response
        .headers()
        .get(header::CONTENT_TYPE)
        .is_some_and(|media| media.as_bytes().starts_with(b"text/plain"));
    if response.status().as_u16() < 400 || !is_text || !accepts_html(&parts.headers) {
        return response;
    }
    let (mut head, body) = response.into_parts();
    let message = to_bytes(body, MAX_MESSAGE_BYTES).await.unwrap_or_default();
    let Ok(frame) = PageFrame::from_request_parts(&mut parts, &state).await;
    let title = head.status.canonical_reason().unwrap_or("Error");
    let page = ErrorTemplate { frame, title, message: &String::from_utf8_lossy(&message), next_page: None };
    head.headers.remove(header::CONTENT_TYPE);
    head.headers.remove(header::CONTENT_LENGTH);
    (head, html_response(&page)).into_response()
}
