//! The page on which users enter a token.

use std::time::Duration;

use askama::Template;
use axum::body::to_bytes;
use axum::extract::{Path, Query, Request, State};
use axum::response::{IntoResponse, Response};
use http::uri::Authority;
use http::{HeaderMap, Method, StatusCode, Uri, header};
use tokio::time::timeout;

use crate::pages::frame::PageFrame;
use crate::pages::handler::{HandlerState, html_response, redirect};
use crate::web::sessions::session_cookie;
use crate::web::sign_in::{RequiredPermission, TokenError, is_token};
use crate::{DashboardConfig, EncryptedConnection, VisitorAddress};

/// A token and the path of a page are shorter.
const MAX_FORM_BYTES: usize = 16 << 10;
/// How long the browser may take to send the form. A connection that waits for it takes the place of another.
const FORM_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Template)]
#[template(path = "login.html")]
struct LoginTemplate<'a> {
    frame: PageFrame,
    config: &'a DashboardConfig,
    /// The path of the page to show after the sign-in.
    next: &'a str,
    /// Why the last token was not accepted. Empty at the first attempt.
    error: &'a str,
    /// Whether the page asks for the token. Otherwise it has links to HTTPS and to the form without encryption.
    has_form: bool,
    /// The host and the port for the link to HTTPS.
    host: Option<Authority>,
    /// False if others in the network can read the token.
    is_confidential: bool,
}

#[derive(serde::Deserialize)]
pub(crate) struct LoginQuery {
    #[serde(default)]
    next: String,
    /// Present if the user has chosen to sign in without encryption.
    unencrypted: Option<String>,
}

#[derive(serde::Deserialize)]
struct LoginForm {
    token: String,
    #[serde(default)]
    next: String,
}

pub(crate) async fn get_login_page(
    State(state): State<HandlerState>,
    Query(query): Query<LoginQuery>,
    frame: PageFrame,
    request: Request,
) -> Response {
    let is_confidential = is_confidential(&request);
    html_response(&LoginTemplate {
        has_form: is_confidential || query.unencrypted.is_some(),
        host: requested_host(&request),
        frame,
        ..login_template(&state, &query.next, is_confidential)
    })
}

/// Checks the token with the API, and starts a session.
pub(crate) async fn sign_in(State(state): State<HandlerState>, request: Request) -> Response {
    let (is_encrypted, is_confidential) = (is_encrypted(&request), is_confidential(&request));
    let client = request.extensions().get::<VisitorAddress>().copied();
    let is_open = state.config.is_open_to(request.extensions());
    let Some(form) = read_form(request).await else {
        return (StatusCode::BAD_REQUEST, "the form is incomplete\n").into_response();
    };
    let token = form.token.trim();
    if let Err(error) = check_token(&state, token, is_open).await {
        let template = login_template(&state, &form.next, is_confidential);
        return html_response(&LoginTemplate { error: &error.to_string(), ..template });
    }
    let id = state.sessions.start(token, client);
    redirect(local_path(&form.next), session_cookie(Some(id), is_encrypted))
}

/// Starts a session with a link of `kube-config sign-in`. Programs that only test a link send HEAD, and do not use it up.
pub(crate) async fn follow_link(
    State(state): State<HandlerState>,
    Path(code): Path<String>,
    request: Request,
) -> Response {
    let token = (request.method() == Method::GET).then(|| state.sessions.use_link(&code)).flatten();
    let Some(token) = token else {
        let error = "This link was used before, or has expired. Create another one with: kube-config sign-in";
        let page = LoginTemplate { error, has_form: false, ..login_template(&state, "/", true) };
        return (StatusCode::FORBIDDEN, html_response(&page)).into_response();
    };
    let id = state.sessions.start(&token, request.extensions().get::<VisitorAddress>().copied());
    redirect("/", session_cookie(Some(id), is_encrypted(&request)))
}

/// Ends the session, and deletes the browser's cookie.
pub(crate) async fn sign_out(State(state): State<HandlerState>, headers: HeaderMap) -> Response {
    state.sessions.end(&headers);
    redirect("/", session_cookie(None, false))
}

#[derive(Debug, thiserror::Error)]
enum SignInError {
    #[error("This is not a token.")]
    NoToken,
    #[error("This token may not list the pods of all namespaces, which these pages show.")]
    TooFewRights,
    #[error("The API does not know this token, or it has expired.")]
    UnknownToken,
    #[error("The API cannot check the token now. Try again in a moment.")]
    ApiUnavailable,
    #[error("The API refuses this token: {message}")]
    Refused { message: String },
}

async fn check_token(state: &HandlerState, token: &str, is_open: bool) -> Result<(), SignInError> {
    if !is_token(token) {
        return Err(SignInError::NoToken);
    }
    let result = match is_open {
        true => state.token_client.verify_token(token).await.map(|()| true),
        false => state.token_client.has_permission(token, RequiredPermission::ListAllPods).await,
    };
    match result {
        Ok(true) => Ok(()),
        Ok(false) => Err(SignInError::TooFewRights),
        Err(TokenError::Invalid) => Err(SignInError::UnknownToken),
        Err(TokenError::ApiUnavailable) => Err(SignInError::ApiUnavailable),
        Err(TokenError::Forbidden(message) | TokenError::Refused(message)) => {
            Err(SignInError::Refused { message: message.to_string() })
        }
    }
}

async fn read_form(request: Request) -> Option<LoginForm> {
    let bytes = timeout(FORM_TIMEOUT, to_bytes(request.into_body(), MAX_FORM_BYTES)).await.ok()?.ok()?;
    // Forms have the format of a query.
    let uri: Uri = format!("/?{}", std::str::from_utf8(&bytes).ok()?).parse().ok()?;
    let Query(form) = Query::try_from_uri(&uri).ok()?;
    Some(form)
}

fn login_template<'a>(state: &'a HandlerState, next: &'a str, is_confidential: bool) -> LoginTemplate<'a> {
    LoginTemplate {
        config: &state.config,
        next: local_path(next),
        error: "",
        has_form: true,
        host: None,
        is_confidential,
        frame: PageFrame::anonymous(&state.config.node_name),
    }
}

/// Returns the path if it is one of this server, and otherwise the start page. A link to the sign-in must not send
/// users to another site. Browsers remove tabs and line breaks from a URL, and read a backslash as a slash.
fn local_path(path: &str) -> &str {
    let has_plain_characters = path.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\');
    if has_plain_characters && path.starts_with('/') && !path.starts_with("//") { path } else { "/" }
}

/// The host and the port in the browser's address bar.
fn requested_host(request: &Request) -> Option<Authority> {
    Authority::try_from(request.headers().get(header::HOST)?.as_bytes()).ok()
}

/// Whether other machines cannot read what the browser sends. A client that falsely claims to be a proxy with TLS
/// only exposes its own token.
fn is_confidential(request: &Request) -> bool {
    let client = request.extensions().get::<VisitorAddress>();
    is_encrypted(request)
        || client.is_some_and(|client| client.0.to_canonical().is_loopback())
        || ["x-forwarded-proto", "x-scheme"]
            .iter()
            .any(|name| request.headers().get(*name).is_some_and(|scheme| scheme == "https"))
}

fn is_encrypted(request: &Request) -> bool {
    request.extensions().get::<EncryptedConnection>().is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::body::{Body, Bytes};
    use std::convert::Infallible;

    #[tokio::test(start_paused = true)]
    async fn form_that_never_arrives_is_given_up() {
        let body = Body::from_stream(futures::stream::pending::<Result<Bytes, Infallible>>());
        let form = timeout(FORM_TIMEOUT * 2, read_form(Request::new(body))).await;
        assert!(form.expect("reading ends").is_none());
    }

    #[test]
    fn sign_in_leads_only_to_pages_of_this_server() {
        for (path, expected) in [
            ("/pods/default/web", "/pods/default/web"),
            ("", "/"),
            ("https://example.org/", "/"),
            ("//example.org/", "/"),
            ("/\\example.org/", "/"),
            ("/a\r\nset-cookie: b", "/"),
            ("/\t/example.org/", "/"),
            ("/\t\\example.org/", "/"),
            ("\t//example.org/", "/"),
            (" //example.org/", "/"),
            ("/\0/example.org/", "/"),
            ("/\u{feff}/example.org/", "/"),
            ("/pods/default/web?container=c&previous=true", "/pods/default/web?container=c&previous=true"),
        ] {
            assert_eq!(local_path(path), expected, "{path}");
        }
    }
}
