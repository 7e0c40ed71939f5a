//! Refuses foreign host names. Otherwise a web site could let its own name resolve to a node (DNS rebinding), and read the
//! pages through the browser of any user in the network.

use std::net::IpAddr;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http::uri::{Authority, InvalidUri};
use http::{StatusCode, header};
use problems::rows::matches_host_pattern;

use crate::ConfiguredHostNames;
use crate::pages::handler::{HandlerState, UserToken};
use crate::web::sign_in::RequiredPermission;

pub(crate) async fn refuse_foreign_host(
    State(state): State<HandlerState>,
    UserToken(token): UserToken,
    request: Request,
    next: Next,
) -> Response {
    // A browser sends no session to a foreign name, so pages that need a token are safe. Prometheus may know a node
    // by any name, and the metrics have no text of objects.
    if !state.config.is_open_to(request.extensions()) || request.uri().path() == "/metrics" {
        return next.run(request).await;
    }
    let host = match requested_host(&request) {
        Ok(Some(host)) => host,
        // Browsers always send a host.
        Ok(None) => return next.run(request).await,
        Err(_) => return (StatusCode::BAD_REQUEST, "the header Host is not valid\n").into_response(),
    };
    let configured_names = request.extensions().get::<ConfiguredHostNames>().cloned();
    // A browser sends a session only to the name at which its user has signed in, so another web site has no token.
    if is_local_host(&host)
        || configured_names.is_some_and(|names| names.0().iter().any(|name| matches_name(&host, name)))
        || state.token_client.allows(token.as_deref(), RequiredPermission::ListAllPods).await
        || state.page_data.is_published_host(&host).await
    {
        return next.run(request).await;
    }
    let message = format!(
        "The status page refuses the name {host}, because another web site could use it to read the page (DNS rebinding).\n\
         Open the page with the address of a node, or sign in at /login. If the name is yours, add {host} to the list \
         spec.statusPage.hostNames with: kubectl edit clustersettings cluster\n"
    );
    (StatusCode::FORBIDDEN, message).into_response()
}

fn requested_host(request: &Request) -> Result<Option<String>, InvalidUri> {
    let authority = match request.headers().get(header::HOST) {
        Some(value) => Some(Authority::try_from(value.as_bytes())?),
        None => request.uri().authority().cloned(),
    };
    Ok(authority.map(|authority| authority.host().trim_end_matches('.').to_ascii_lowercase()))
}

pub(crate) fn has_local_host(request: &Request) -> bool {
    requested_host(request).is_ok_and(|host| host.as_deref().is_none_or(is_local_host))
}

/// Whether the host is an address, or a name that only the local network can resolve.
fn is_local_host(host: &str) -> bool {
    host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        || resources::rules::home_names::is_home_name(host)
}

fn matches_name(host: &str, name: &str) -> bool {
    matches_host_pattern(host, &name.trim_end_matches('.').to_ascii_lowercase())
}
