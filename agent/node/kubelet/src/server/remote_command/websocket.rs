//! Serves exec and attach over WebSocket. The first byte of each message is its channel number.

use axum::extract::ws::WebSocket;
use bytes::Bytes;
use runtime::{ProcessStreams, RuntimeError};
use tokio::sync::mpsc;

use super::{
    RemoteCommandOptions, SessionInput, SessionKind, SessionOutput, parse_terminal_size, run_session,
};
use crate::server::MESSAGE_QUEUE_CAPACITY;
use crate::server::websocket::{CLOSE_CHANNEL, channel_message, relay_websocket};

/// Upstream's subprotocols. v5 lets the client close standard input. In the protocols without a version, the
/// final status is plain text, and it is empty for success. Clients that offer no subprotocol are served in
/// the same way.
pub const WEBSOCKET_PROTOCOLS: [&str; 5] = [
    "v5.channel.k8s.io",
    "v4.channel.k8s.io",
    "v4.base64.channel.k8s.io",
    "channel.k8s.io",
    "base64.channel.k8s.io",
];

const STDIN_CHANNEL: u8 = 0;
const STDOUT_CHANNEL: u8 = 1;
const STDERR_CHANNEL: u8 = 2;
const ERROR_CHANNEL: u8 = 3;
const RESIZE_CHANNEL: u8 = 4;

pub async fn serve_over_websocket(
    socket: WebSocket,
    kind: SessionKind,
    options: RemoteCommandOptions,
    streams_future: impl Future<Output = Result<ProcessStreams, RuntimeError>>,
) {
    let (input, from_client) = mpsc::channel(MESSAGE_QUEUE_CAPACITY);
    let (to_client, output) = mpsc::channel(MESSAGE_QUEUE_CAPACITY);
    let on_message = async move |bytes| {
        if let Some(message) = decode_input(bytes) {
            // If the command has ended, its input is discarded.
            let _ = input.send(message).await;
        }
    };
    let mut session = std::pin::pin!(run_session(kind, options, streams_future, from_client, to_client));
    let has_version = socket.protocol().is_some_and(|protocol| protocol.as_bytes().starts_with(b"v"));
    let mut relay = std::pin::pin!(relay_websocket(
        socket,
        on_message,
        output,
        if has_version { encode_output } else { encode_unversioned_output }
    ));
    tokio::select! {
        // The client has disconnected. Returning drops the session.
        () = &mut relay => return,
        () = &mut session => {}
    }
    relay.await;
}

fn decode_input(message: Bytes) -> Option<SessionInput> {
    match (*message.first()?, message.slice(1..)) {
        // An empty message only announces that the client uses the channel.
        (STDIN_CHANNEL, bytes) => (!bytes.is_empty()).then_some(SessionInput::Stdin(bytes)),
        (RESIZE_CHANNEL, bytes) => parse_terminal_size(&bytes).map(SessionInput::Resize),
        (CLOSE_CHANNEL, bytes) => (bytes.first() == Some(&STDIN_CHANNEL)).then_some(SessionInput::CloseStdin),
        _ => None,
    }
}

fn encode_output(message: SessionOutput) -> Bytes {
    match message {
        SessionOutput::Stdout(bytes) => channel_message(STDOUT_CHANNEL, &bytes),
        SessionOutput::Stderr(bytes) => channel_message(STDERR_CHANNEL, &bytes),
        SessionOutput::Status(status) => channel_message(ERROR_CHANNEL, status.to_string().as_bytes()),
    }
}

/// Encodes output for subprotocols without a version, where an empty status means success.
fn encode_unversioned_output(message: SessionOutput) -> Bytes {
    match message {
        SessionOutput::Status(status) if status["status"] == "Success" => channel_message(ERROR_CHANNEL, b""),
        SessionOutput::Status(status) => {
            channel_message(ERROR_CHANNEL, status["message"].as_str().unwrap_or_default().as_bytes())
        }
        other => encode_output(other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_framed_by_channel() {
        let parse = |bytes: &'static [u8]| decode_input(Bytes::from_static(bytes));
        assert_eq!(parse(b"\x00hi"), Some(SessionInput::Stdin(Bytes::from_static(b"hi"))));
        assert_eq!(parse(b"\xff\x00"), Some(SessionInput::CloseStdin));
        let size = runtime::TerminalSize { width: 80, height: 24 };
        assert_eq!(parse(b"\x04{\"Width\":80,\"Height\":24}"), Some(SessionInput::Resize(size)));
        for message in
            [&b""[..], b"\x00", b"\xff", b"\xff\x01", b"\x04junk", b"\x01x", b"{\"Width\":80,\"Height\":24}"]
        {
            assert_eq!(parse(message), None, "{message:?}");
        }
        assert_eq!(
            encode_output(SessionOutput::Stderr(Bytes::from_static(b"x"))),
            Bytes::from_static(b"\x02x")
        );
        let status = encode_output(SessionOutput::Status(super::super::exit_code_status(3)));
        assert_eq!(status[0], ERROR_CHANNEL);
        let status: serde_json::Value = serde_json::from_slice(&status[1..]).unwrap();
        assert_eq!(status["details"]["causes"][0]["message"], "3");
        assert_eq!(
            encode_unversioned_output(SessionOutput::Status(super::super::exit_code_status(0))),
            Bytes::from_static(b"\x03")
        );
        assert!(
            encode_unversioned_output(SessionOutput::Status(super::super::exit_code_status(3)))
                .ends_with(b"exit status 3")
        );
    }
}
