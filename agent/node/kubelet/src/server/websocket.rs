//! Relays messages between WebSocket clients and the sessions of exec, attach, port-forward and logs.

use std::sync::atomic::{AtomicBool, Ordering};

use axum::extract::ws::{CloseFrame, Message, WebSocket, close_code};
use axum::http::HeaderValue;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::stream::{SplitSink, SplitStream};
use futures::{SinkExt, StreamExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, interval_at};

use super::{CLIENT_CLOSE_TIMEOUT, PING_INTERVAL};

/// Channel number of messages that close a different channel. The number of that channel follows. Clients
/// send such messages since v5.
pub const CLOSE_CHANNEL: u8 = 255;

/// How the subprotocol encodes messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MessageEncoding {
    Binary,
    /// `base64.binary.k8s.io`: text messages in base64.
    Base64,
    /// `base64.channel.k8s.io`: text messages with the channel number as a digit, then base64.
    Base64Channels,
}

impl MessageEncoding {
    fn for_protocol(protocol: Option<&HeaderValue>) -> MessageEncoding {
        match protocol.map_or(&b""[..], HeaderValue::as_bytes) {
            b"base64.binary.k8s.io" => MessageEncoding::Base64,
            protocol if protocol.ends_with(b"base64.channel.k8s.io") => MessageEncoding::Base64Channels,
            _ => MessageEncoding::Binary,
        }
    }

    fn encode(self, bytes: Bytes) -> Message {
        match (self, bytes.split_first()) {
            (MessageEncoding::Binary, _) => Message::Binary(bytes),
            (MessageEncoding::Base64Channels, Some((channel, rest))) => {
                Message::text(format!("{}{}", char::from(b'0'.wrapping_add(*channel)), STANDARD.encode(rest)))
            }
            _ => Message::text(STANDARD.encode(bytes)),
        }
    }

    /// Returns `None` if the client sent invalid base64.
    fn decode(self, bytes: Bytes) -> Option<Bytes> {
        match (self, bytes.split_first()) {
            (MessageEncoding::Base64Channels, Some((channel, rest))) => {
                let rest = STANDARD.decode(rest.trim_ascii()).ok()?;
                Some(channel_message(channel.wrapping_sub(b'0'), &rest))
            }
            _ => Some(bytes),
        }
    }
}

/// Relays messages between a WebSocket and a session, until `to_client` ends or the client disconnects.
///
/// `on_message` handles each message of the client. The next message is read only after `on_message` has
/// returned, so a client has to wait if nothing reads its input.
pub async fn relay_websocket<T>(
    socket: WebSocket,
    on_message: impl AsyncFnMut(Bytes),
    to_client: mpsc::Receiver<T>,
    frame: fn(T) -> Bytes,
) {
    let encoding = MessageEncoding::for_protocol(socket.protocol());
    let (sink, source) = socket.split();
    let is_input_blocked = AtomicBool::new(false);
    let mut reader = std::pin::pin!(read_messages(source, encoding, on_message, &is_input_blocked));
    tokio::select! {
        () = &mut reader => return,
        result = write_messages(sink, to_client, |message| encoding.encode(frame(message)), &is_input_blocked) => {
            if let Err(error) = result {
                tracing::debug!(%error, "client disconnected");
                return;
            }
        }
    }
    // Closing a socket with unread input resets the connection, and the client would lose output that it has
    // not read yet.
    let _ = tokio::time::timeout(CLIENT_CLOSE_TIMEOUT, reader).await;
}

/// Reads messages until the client closes the connection.
async fn read_messages(
    mut source: SplitStream<WebSocket>,
    encoding: MessageEncoding,
    mut on_message: impl AsyncFnMut(Bytes),
    is_input_blocked: &AtomicBool,
) {
    while let Some(Ok(message)) = source.next().await {
        let bytes = match message {
            Message::Binary(bytes) => bytes,
            Message::Text(text) => Bytes::from(text),
            // The WebSocket library responds to these messages during the next read. After a close message,
            // the next read ends the loop.
            Message::Close(_) | Message::Ping(_) | Message::Pong(_) => continue,
        };
        let Some(bytes) = encoding.decode(bytes) else { continue };
        is_input_blocked.store(true, Ordering::Relaxed);
        on_message(bytes).await;
        is_input_blocked.store(false, Ordering::Relaxed);
    }
}

/// Writes messages until the queue ends, then closes the connection. A client whose input is blocked is
/// pinged: as its messages are not read, only a failed write shows that it has disconnected.
async fn write_messages<T>(
    mut sink: SplitSink<WebSocket, Message>,
    mut queue: mpsc::Receiver<T>,
    frame: impl Fn(T) -> Message,
    is_input_blocked: &AtomicBool,
) -> Result<(), axum::Error> {
    let mut ping = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
    loop {
        let message = tokio::select! {
            next = queue.recv() => match next {
                Some(next) => frame(next),
                None => break,
            },
            _ = ping.tick() => {
                if !is_input_blocked.load(Ordering::Relaxed) {
                    continue;
                }
                Message::Ping(Bytes::new())
            }
        };
        sink.send(message).await?;
    }
    // Without this code (RFC 6455, 7.4.1), clients report a broken connection.
    sink.send(Message::Close(Some(CloseFrame { code: close_code::NORMAL, reason: "".into() }))).await
}

/// Prefixes a message with its channel number.
pub fn channel_message(channel: u8, bytes: &[u8]) -> Bytes {
    let mut message = Vec::with_capacity(bytes.len() + 1);
    message.push(channel);
    message.extend_from_slice(bytes);
    message.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base64_messages_start_with_the_channel_as_a_digit() {
        let encoding_for =
            |protocol: &'static str| MessageEncoding::for_protocol(Some(&HeaderValue::from_static(protocol)));
        assert_eq!(
            (MessageEncoding::for_protocol(None), encoding_for("v4.channel.k8s.io")),
            (MessageEncoding::Binary, MessageEncoding::Binary)
        );
        let channels = encoding_for("v4.base64.channel.k8s.io");
        assert_eq!(
            (channels, encoding_for("base64.channel.k8s.io")),
            (MessageEncoding::Base64Channels, MessageEncoding::Base64Channels)
        );
        assert_eq!(channels.encode(channel_message(1, b"\n")), Message::text("1Cg=="));
        assert_eq!(channels.decode(Bytes::from_static(b"0Zm9vCgo=")), Some(channel_message(0, b"foo\n\n")));
        assert_eq!(channels.decode(Bytes::from_static(b"0?")), None);
        assert_eq!(
            encoding_for("base64.binary.k8s.io").encode(Bytes::from_static(b"foo")),
            Message::text("Zm9v")
        );
    }
}
