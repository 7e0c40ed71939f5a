//! Serves exec and attach over SPDY. The client opens one SPDY stream for each standard stream, one for the
//! final status and one for its terminal's size.

use std::time::Duration;

use bytes::Bytes;
use runtime::{ProcessStreams, RuntimeError};
use tokio::sync::mpsc;

use super::{
    RemoteCommandOptions, SessionInput, SessionKind, SessionOutput, parse_terminal_size, run_session,
};
use crate::server::MESSAGE_QUEUE_CAPACITY;
use crate::server::spdy::session::{SpdySession, SpdyStream, SpdyStreamSender};

/// Supported protocols, preferred first. Since v4, the final status is JSON instead of text. v2 has no
/// terminal size.
pub const SPDY_PROTOCOLS: [&str; 4] =
    ["v5.channel.k8s.io", "v4.channel.k8s.io", "v3.channel.k8s.io", "v2.channel.k8s.io"];
/// How long a client may take to open its streams. Upstream's default.
const STREAM_CREATION_TIMEOUT: Duration = Duration::from_secs(30);

pub async fn serve_over_spdy(
    mut session: SpdySession,
    protocol: &'static str,
    kind: SessionKind,
    options: RemoteCommandOptions,
    streams_future: impl Future<Output = Result<ProcessStreams, RuntimeError>>,
) {
    let has_resize_stream = options.tty && protocol != "v2.channel.k8s.io";
    let streams = ClientStreams::accept_all(&mut session, &options, has_resize_stream);
    let Ok(Some(streams)) = tokio::time::timeout(STREAM_CREATION_TIMEOUT, streams).await else {
        tracing::debug!("client did not open its streams in time");
        return;
    };
    let has_json_status = matches!(protocol, "v5.channel.k8s.io" | "v4.channel.k8s.io");
    let ClientStreams { error, stdin, stdout, stderr, resize } = streams;
    let (input, from_client) = mpsc::channel(MESSAGE_QUEUE_CAPACITY);
    let (to_client, output) = mpsc::channel(MESSAGE_QUEUE_CAPACITY);
    let output_relay = async {
        tokio::join!(
            run_session(kind, options, streams_future, from_client, to_client),
            write_output([stdout, stderr, error], output, has_json_status)
        )
    };
    let input_relay = async { tokio::join!(read_stdin(stdin, &input), read_terminal_sizes(resize, &input)) };
    tokio::select! {
        _ = output_relay => {}
        // The client has disconnected. Returning drops the session.
        () = reject_further_streams(&mut session) => return,
        never = input_relay => match never.0 {},
    }
    session.close().await;
}

/// SPDY streams that the client has opened for one session.
#[derive(Default)]
struct ClientStreams {
    error: Option<SpdyStreamSender>,
    stdin: Option<SpdyStream>,
    stdout: Option<SpdyStreamSender>,
    stderr: Option<SpdyStreamSender>,
    resize: Option<SpdyStream>,
}

impl ClientStreams {
    /// Waits until the client has opened all streams that its request needs. Returns `None` if the client
    /// disconnects first.
    async fn accept_all(
        session: &mut SpdySession,
        options: &RemoteCommandOptions,
        has_resize_stream: bool,
    ) -> Option<ClientStreams> {
        let mut streams = ClientStreams::default();
        while !streams.is_complete(options, has_resize_stream) {
            let stream = session.accept().await?;
            if let Some(surplus_stream) = streams.add_stream(stream) {
                surplus_stream.outgoing.send_reset().await;
            }
        }
        Some(streams)
    }

    fn is_complete(&self, options: &RemoteCommandOptions, has_resize_stream: bool) -> bool {
        self.error.is_some()
            && self.stdin.is_some() >= options.stdin
            && self.stdout.is_some() >= options.stdout
            && self.stderr.is_some() >= options.stderr
            && self.resize.is_some() >= has_resize_stream
    }

    /// Adds a stream. Returns it if its type is unknown, or if the session already has a stream of that type.
    fn add_stream(&mut self, stream: SpdyStream) -> Option<SpdyStream> {
        let kind = stream.header("streamtype").unwrap_or_default().to_owned();
        match kind.as_str() {
            "stdin" if self.stdin.is_none() => self.stdin = Some(stream),
            "resize" if self.resize.is_none() => self.resize = Some(stream),
            "error" if self.error.is_none() => self.error = Some(stream.outgoing),
            "stdout" if self.stdout.is_none() => self.stdout = Some(stream.outgoing),
            "stderr" if self.stderr.is_none() => self.stderr = Some(stream.outgoing),
            _ => return Some(stream),
        }
        None
    }
}

/// Rejects all further streams. Returns when the client disconnects.
async fn reject_further_streams(session: &mut SpdySession) {
    while let Some(stream) = session.accept().await {
        stream.outgoing.send_reset().await;
    }
}

/// Forwards standard input. Never returns, because the session lasts until the command ends.
async fn read_stdin(
    stdin: Option<SpdyStream>,
    input: &mpsc::Sender<SessionInput>,
) -> std::convert::Infallible {
    if let Some(mut stdin) = stdin {
        while let Some(bytes) = stdin.incoming.recv().await {
            // If the command has ended, its input is discarded.
            let _ = input.send(SessionInput::Stdin(bytes)).await;
        }
        // Sending fails if the command has ended.
        let _ = input.send(SessionInput::CloseStdin).await;
    }
    std::future::pending().await
}

async fn read_terminal_sizes(sizes: Option<SpdyStream>, input: &mpsc::Sender<SessionInput>) {
    let Some(mut sizes) = sizes else { return };
    while let Some(bytes) = sizes.incoming.recv().await {
        if let Some(size) = parse_terminal_size(bytes.trim_ascii()) {
            // Sending fails if the command has ended.
            let _ = input.send(SessionInput::Resize(size)).await;
        }
    }
}

async fn write_output(
    streams: [Option<SpdyStreamSender>; 3],
    mut output: mpsc::Receiver<SessionOutput>,
    has_json_status: bool,
) {
    let [stdout, stderr, error] = &streams;
    while let Some(message) = output.recv().await {
        let (stream, bytes) = match message {
            SessionOutput::Stdout(bytes) => (stdout, bytes),
            SessionOutput::Stderr(bytes) => (stderr, bytes),
            SessionOutput::Status(status) if has_json_status => (error, Bytes::from(status.to_string())),
            SessionOutput::Status(status) if status["status"] == "Success" => continue,
            SessionOutput::Status(status) => {
                (error, Bytes::from(status["message"].as_str().unwrap_or_default().to_owned()))
            }
        };
        // The client may have closed this stream while it still reads others.
        if let Some(stream) = stream {
            stream.send(bytes).await;
        }
    }
    for stream in streams.iter().flatten() {
        stream.finish().await;
    }
}
