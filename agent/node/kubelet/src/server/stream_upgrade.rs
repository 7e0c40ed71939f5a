//! Upgrades HTTP requests to WebSocket or SPDY/3.1, with a subprotocol that both sides support.

use axum::body::Body;
use axum::extract::ws::{WebSocket, WebSocketUpgrade};
use axum::extract::{FromRequestParts, Request};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use hyper_util::rt::TokioIo;
use tracing::{Instrument, Span};

use super::error_response;
use crate::server::spdy::session::SpdySession;

/// The limit is large because the Python client sends all of standard input as one message.
const MAX_WEBSOCKET_MESSAGE_BYTES: usize = 4 << 20;
const STREAM_PROTOCOL_HEADER: &str = "x-stream-protocol-version";

pub fn requests_upgrade_to(headers: &HeaderMap, protocol: &str) -> bool {
    header_values(headers, header::UPGRADE.as_str()).any(|word| word.eq_ignore_ascii_case(protocol))
}

pub fn offers_websocket_protocol(headers: &HeaderMap, protocol: &str) -> bool {
    header_values(headers, header::SEC_WEBSOCKET_PROTOCOL.as_str()).any(|word| word == protocol)
}

/// Returns the values of a header, which can be a list and can be repeated.
fn header_values<'a>(headers: &'a HeaderMap, name: &str) -> impl Iterator<Item = &'a str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim).filter(|word| !word.is_empty())
}

/// Returns the first supported protocol that the client offers.
fn negotiate_protocol(supported: &[&'static str], offered_protocols: &[&str]) -> Option<&'static str> {
    supported.iter().find(|protocol| offered_protocols.contains(protocol)).copied()
}

/// Upgrades to WebSocket with the first subprotocol offered by the client that is in `protocols`. A client
/// may offer none.
pub async fn upgrade_to_websocket<F, Fut>(
    request: Request,
    protocols: &[&'static str],
    serve_socket: F,
) -> Response
where
    F: FnOnce(WebSocket) -> Fut + Send + 'static,
    Fut: Future<Output = ()> + Send + 'static,
{
    let (mut parts, _) = request.into_parts();
    let offered_protocols: Vec<&str> =
        header_values(&parts.headers, header::SEC_WEBSOCKET_PROTOCOL.as_str()).collect();
    let protocol = offered_protocols
        .iter()
        .find_map(|offer| protocols.iter().find(|protocol| *protocol == offer))
        .copied();
    if protocol.is_none() && !offered_protocols.is_empty() {
        let message =
            format!("requested protocol(s) are not supported: {offered_protocols:?}; supports {protocols:?}");
        return error_response(StatusCode::BAD_REQUEST, message);
    }
    let span = Span::current();
    match WebSocketUpgrade::from_request_parts(&mut parts, &()).await {
        Ok(upgrade) => upgrade
            .protocols(protocol)
            .max_message_size(MAX_WEBSOCKET_MESSAGE_BYTES)
            .max_frame_size(MAX_WEBSOCKET_MESSAGE_BYTES)
            .on_upgrade(move |socket| serve_socket(socket).instrument(span)),
        Err(rejection) => rejection.into_response(),
    }
}

/// Upgrades to SPDY/3.1 with the first of `protocols` that the client offers.
pub fn upgrade_to_spdy<F, Fut>(mut request: Request, protocols: &[&'static str], serve_session: F) -> Response
where
    F: FnOnce(SpdySession, &'static str) -> Fut + Send + 'static,
    Fut: Future<Output = ()> + Send,
{
    if !requests_upgrade_to(request.headers(), "spdy/3.1") {
        return error_response(
            StatusCode::BAD_REQUEST,
            "Upgrade request required: use WebSocket or SPDY/3.1",
        );
    }
    let offered_protocols: Vec<&str> = header_values(request.headers(), STREAM_PROTOCOL_HEADER).collect();
    let Some(protocol) = negotiate_protocol(protocols, &offered_protocols) else {
        let message =
            format!("unable to upgrade: client supports {offered_protocols:?}, server accepts {protocols:?}");
        return error_response(StatusCode::FORBIDDEN, message);
    };
    let upgrade = hyper::upgrade::on(&mut request);
    let serve = async move {
        match upgrade.await.map(|io| SpdySession::new(TokioIo::new(io))) {
            Ok(Ok(session)) => serve_session(session, protocol).await,
            Ok(Err(error)) => tracing::debug!(%error, "failed to create SPDY session"),
            Err(error) => tracing::debug!(%error, "failed to upgrade connection to SPDY"),
        }
    };
    sys::spawn_boxed(serve.in_current_span());
    let response = Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "SPDY/3.1")
        .header(STREAM_PROTOCOL_HEADER, protocol)
        .body(Body::empty());
    response.unwrap_or_else(|error| error_response(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offers_are_read_from_lists_and_repeated_headers() {
        let mut headers = HeaderMap::new();
        headers.append("upgrade", "SPDY/3.1".parse().unwrap());
        headers.append(STREAM_PROTOCOL_HEADER, "v4.channel.k8s.io, v3.channel.k8s.io".parse().unwrap());
        headers.append(STREAM_PROTOCOL_HEADER, "channel.k8s.io".parse().unwrap());
        assert!(requests_upgrade_to(&headers, "spdy/3.1") && !requests_upgrade_to(&headers, "websocket"));
        let offered_protocols: Vec<&str> = header_values(&headers, STREAM_PROTOCOL_HEADER).collect();
        assert_eq!(offered_protocols, ["v4.channel.k8s.io", "v3.channel.k8s.io", "channel.k8s.io"]);
        assert_eq!(
            negotiate_protocol(&["v5.channel.k8s.io", "v3.channel.k8s.io"], &offered_protocols),
            Some("v3.channel.k8s.io")
        );
        assert_eq!(negotiate_protocol(&["v5.channel.k8s.io"], &offered_protocols), None);
    }
}
