//! Serves watches over WebSocket, and accepts bearer tokens as a WebSocket subprotocol: browsers cannot set
//! headers when they open a WebSocket.

use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use axum::extract::FromRequestParts;
use axum::extract::ws::{CloseFrame, Message, WebSocket, WebSocketUpgrade, close_code};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Buf, Bytes, BytesMut};
use futures::{SinkExt, StreamExt};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use tokio::time::{Instant, interval_at, timeout};
use tracing::{Instrument, Span};

use crate::http::audit::AuditTrail;
use crate::status::{Result, Status};

/// Prefix of the subprotocol that contains a bearer token.
const BEARER_PROTOCOL_PREFIX: &str = "base64url.bearer.authorization.k8s.io.";
/// How often clients are pinged. Only a failed write shows that a client has vanished.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// How long to wait until the client confirms the end of the connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

pub(in crate::http) fn is_websocket_request(headers: &HeaderMap) -> bool {
    headers.get(header::UPGRADE).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

fn offered_subprotocols(headers: &HeaderMap) -> Vec<String> {
    let values = headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).into_iter();
    let words = values.filter_map(|value| value.to_str().ok()).flat_map(|value| value.split(','));
    words.map(|word| word.trim().to_owned()).filter(|word| !word.is_empty()).collect()
}

/// Moves a bearer token from the subprotocols to the header `Authorization`, so that it is neither returned
/// nor forwarded. An existing header is kept.
pub(in crate::http) fn take_bearer_token(headers: &mut HeaderMap) -> Result<()> {
    if !is_websocket_request(headers) {
        return Ok(());
    }
    let (tokens, other_protocols): (Vec<_>, Vec<_>) = offered_subprotocols(headers)
        .into_iter()
        .partition(|protocol| protocol.starts_with(BEARER_PROTOCOL_PREFIX));
    let token = match tokens.as_slice() {
        [] => return Ok(()),
        [token] => token.strip_prefix(BEARER_PROTOCOL_PREFIX).unwrap_or_default(),
        _ => return Err(Status::unauthorized()),
    };
    headers.remove(header::SEC_WEBSOCKET_PROTOCOL);
    // Browsers close the connection unless the server selects a subprotocol, and it must not select the
    // token.
    if other_protocols.is_empty() {
        return Err(Status::unauthorized());
    }
    let protocols =
        HeaderValue::from_bytes(other_protocols.join(", ").as_bytes()).map_err(|_| Status::unauthorized())?;
    headers.insert(header::SEC_WEBSOCKET_PROTOCOL, protocols);
    let token = URL_SAFE_NO_PAD.decode(token).map_err(|_| Status::unauthorized())?;
    let value = HeaderValue::from_bytes(&[b"Bearer ", token.as_slice()].concat());
    let mut value = value.map_err(|_| Status::unauthorized())?;
    value.set_sensitive(true);
    headers.entry(header::AUTHORIZATION).or_insert(value);
    Ok(())
}

/// Sends the events of a watch as WebSocket messages, if the client requests a WebSocket.
pub(in crate::http) async fn upgrade_watch(
    request: Request<Body>,
    watch: Response<Body>,
) -> Result<Response<Body>> {
    if !is_websocket_request(request.headers()) || watch.status() != StatusCode::OK {
        return Ok(watch);
    }
    let trail = AuditTrail::from_request(&request);
    let protocol = offered_subprotocols(request.headers()).into_iter().next();
    let media_type = watch.headers().get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let framing = if media_type.is_some_and(|name| name.contains("protobuf")) {
        EventFraming::Length
    } else {
        EventFraming::Line
    };
    let (mut parts, _) = request.into_parts();
    let upgrade = WebSocketUpgrade::from_request_parts(&mut parts, &()).await;
    let upgrade = upgrade.map_err(|error| Status::bad_request(error.body_text()))?;
    let span = Span::current();
    Ok(upgrade.protocols(protocol).on_upgrade(move |socket| {
        let stream = watch.into_body().into_data_stream();
        let events = WatchEvents { stream, buffer: BytesMut::new(), framing };
        let work = async move {
            send_events(socket, events).await;
            drop(trail);
        };
        work.instrument(span)
    }))
}

/// How the events in the response to a watch are separated.
#[derive(Clone, Copy)]
enum EventFraming {
    /// JSON: an event ends with a line feed.
    Line,
    /// Protobuf: the length comes before an event, in four bytes.
    Length,
}

impl EventFraming {
    /// Removes the first event from the buffer, if it is complete.
    fn take_event(self, buffer: &mut BytesMut) -> Option<Bytes> {
        match self {
            Self::Line => {
                let end = buffer.iter().position(|byte| *byte == b'\n')?;
                Some(buffer.split_to(end + 1).freeze())
            }
            Self::Length => {
                let length = u32::from_be_bytes(*buffer.first_chunk()?);
                let length = usize::try_from(length).ok()?;
                if buffer.len() - 4 < length {
                    return None;
                }
                buffer.advance(4);
                Some(buffer.split_to(length).freeze())
            }
        }
    }

    fn to_message(self, event: Bytes) -> Message {
        match self {
            // JSON is always UTF-8.
            Self::Line => String::from_utf8_lossy(&event).into_owned().into(),
            Self::Length => event.into(),
        }
    }
}

/// Splits the response to a watch into events.
struct WatchEvents {
    stream: BodyDataStream,
    buffer: BytesMut,
    framing: EventFraming,
}

impl WatchEvents {
    async fn next(&mut self) -> Option<Message> {
        loop {
            if let Some(event) = self.framing.take_event(&mut self.buffer) {
                return Some(self.framing.to_message(event));
            }
            let chunk = self.stream.next().await?.ok()?;
            self.buffer.extend_from_slice(&chunk);
        }
    }
}

/// Sends events until the watch ends or the client closes the connection. Ignores what the client sends.
async fn send_events(socket: WebSocket, mut events: WatchEvents) {
    let (mut sink, mut source) = socket.split();
    let mut closed = std::pin::pin!(async { while let Some(Ok(_)) = source.next().await {} });
    let sent = async {
        let mut ping = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
        loop {
            let message = tokio::select! {
                event = events.next() => match event {
                    Some(event) => event,
                    None => break,
                },
                _ = ping.tick() => Message::Ping(Bytes::new()),
            };
            sink.send(message).await?;
        }
        let end = CloseFrame { code: close_code::NORMAL, reason: "".into() };
        sink.send(Message::Close(Some(end))).await
    };
    tokio::select! {
        () = &mut closed => return,
        sent = sent => if let Err(error) = sent {
            return tracing::debug!(%error, "WebSocket client of a watch disconnected");
        }
    }
    let _ = timeout(CLOSE_TIMEOUT, closed).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers_with_protocols(protocols: &[&str]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(header::UPGRADE, HeaderValue::from_static("WebSocket"));
        for protocol in protocols {
            headers.append(header::SEC_WEBSOCKET_PROTOCOL, protocol.parse().unwrap());
        }
        headers
    }

    #[test]
    fn bearer_token_is_moved_to_the_authorization_header() {
        // The encoded token is "secret".
        let token = format!("{BEARER_PROTOCOL_PREFIX}c2VjcmV0");
        let mut headers =
            headers_with_protocols(&[&format!("v4.channel.k8s.io, {token}"), "base64.channel.k8s.io"]);
        take_bearer_token(&mut headers).unwrap();
        assert_eq!(headers[header::AUTHORIZATION], "Bearer secret");
        assert_eq!(offered_subprotocols(&headers), ["v4.channel.k8s.io", "base64.channel.k8s.io"]);
        let mut authorized_headers = headers_with_protocols(&[&token, "a"]);
        authorized_headers.insert(header::AUTHORIZATION, HeaderValue::from_static("Bearer other"));
        take_bearer_token(&mut authorized_headers).unwrap();
        assert_eq!(
            (offered_subprotocols(&authorized_headers), &authorized_headers[header::AUTHORIZATION]),
            (vec!["a".to_owned()], &"Bearer other".parse().unwrap())
        );
        let mut headers_without_token = headers_with_protocols(&["a, b"]);
        take_bearer_token(&mut headers_without_token).unwrap();
        assert_eq!(
            (
                offered_subprotocols(&headers_without_token).len(),
                headers_without_token.get(header::AUTHORIZATION)
            ),
            (2, None)
        );
        for protocols in [
            &[token.as_str()][..],
            &[&token, &token, "a"],
            &[&format!("{BEARER_PROTOCOL_PREFIX}c2Vjc%"), "a"],
        ] {
            assert_eq!(
                take_bearer_token(&mut headers_with_protocols(protocols)).unwrap_err().code,
                401,
                "{protocols:?}"
            );
        }
    }

    #[test]
    fn incomplete_events_stay_in_the_buffer() {
        let mut lines = BytesMut::from("{\"a\":1}\n{\"b\"");
        assert_eq!(EventFraming::Line.take_event(&mut lines).unwrap(), "{\"a\":1}\n");
        assert_eq!(EventFraming::Line.take_event(&mut lines), None);
        let mut messages = BytesMut::from(&b"\0\0\0\x02ab\0\0\0\x01"[..]);
        assert_eq!(EventFraming::Length.take_event(&mut messages).unwrap(), "ab");
        assert_eq!(EventFraming::Length.take_event(&mut messages), None);
    }
}
