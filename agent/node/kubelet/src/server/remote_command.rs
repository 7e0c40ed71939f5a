//! Connects the streams of a command or container with a client, independent of the client's protocol.
//!
//! The client receives all output before the status, and the status before the connection is closed. If a
//! client disconnects, its session and the runtime's streams are dropped, which kills the command.

use bytes::Bytes;
use runtime::{ProcessStreams, RuntimeError, TerminalSize};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;

use super::MAX_CHUNK_BYTES;

pub mod spdy;
pub mod websocket;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RemoteCommandOptions {
    pub command: Vec<String>,
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    pub tty: bool,
}

impl RemoteCommandOptions {
    /// Accepts the parameter names of the API and the kubelet's older ones, because clients use both.
    pub fn parse(pairs: &[(String, String)]) -> Result<RemoteCommandOptions, &'static str> {
        let flag = |names: &[&str]| {
            pairs
                .iter()
                .any(|(key, value)| names.contains(&key.as_str()) && matches!(value.as_str(), "1" | "true"))
        };
        let command = pairs.iter().filter(|(key, _)| key == "command").map(|(_, value)| value.clone());
        let tty = flag(&["tty"]);
        let options = RemoteCommandOptions {
            // Not limited in length: a truncated command would be a different command.
            command: command.collect(),
            stdin: flag(&["stdin", "input"]),
            stdout: flag(&["stdout", "output"]),
            // A terminal has only one output stream.
            stderr: flag(&["stderr", "error"]) && !tty,
            tty,
        };
        if options.stdin || options.stdout || options.stderr {
            Ok(options)
        } else {
            Err("you must specify at least 1 of stdin, stdout, stderr")
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub enum SessionInput {
    Stdin(Bytes),
    CloseStdin,
    Resize(TerminalSize),
}

#[derive(Debug, PartialEq, Eq)]
pub enum SessionOutput {
    Stdout(Bytes),
    Stderr(Bytes),
    /// The last message: a Kubernetes `Status` that says how the session ended.
    Status(Value),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionKind {
    /// Runs a command and reports its exit code.
    Exec,
    /// Attaches to a running container. Its end counts as success, regardless of the exit code.
    Attach,
}

/// Opens the streams and relays them until they end. All output and the final status have then been sent to
/// `output`.
pub async fn run_session(
    kind: SessionKind,
    options: RemoteCommandOptions,
    streams_future: impl Future<Output = Result<ProcessStreams, RuntimeError>>,
    input: mpsc::Receiver<SessionInput>,
    output: mpsc::Sender<SessionOutput>,
) {
    let status = match streams_future.await {
        Ok(streams) => relay_streams(kind, &options, streams, input, &output).await,
        Err(error) => internal_error_status(&format!("error executing command in container: {error}")),
    };
    // Sending fails if the client has disconnected.
    let _ = output.send(SessionOutput::Status(status)).await;
}

async fn relay_streams(
    kind: SessionKind,
    options: &RemoteCommandOptions,
    streams: ProcessStreams,
    input: mpsc::Receiver<SessionInput>,
    output: &mpsc::Sender<SessionOutput>,
) -> Value {
    let ProcessStreams { stdin, stdout, stderr, resize, exit } = streams;
    let output_relay = async {
        tokio::join!(
            relay_output(stdout, options.stdout, output, SessionOutput::Stdout),
            relay_output(stderr, options.stderr, output, SessionOutput::Stderr)
        );
        exit.await
    };
    let exit = tokio::select! {
        exit = output_relay => exit,
        never = relay_input(stdin, resize, input) => match never {},
    };
    match exit {
        Ok(Ok(_)) if kind == SessionKind::Attach => success_status(),
        Ok(Ok(code)) => exit_code_status(code),
        Ok(Err(error)) => internal_error_status(&error.to_string()),
        Err(_) => internal_error_status("the command was lost"),
    }
}

/// Writes the client's input to the command. Never returns, because the session lasts until the command ends.
async fn relay_input(
    mut stdin: Option<Box<dyn AsyncWrite + Send + Unpin>>,
    resize: Option<mpsc::Sender<TerminalSize>>,
    mut input: mpsc::Receiver<SessionInput>,
) -> std::convert::Infallible {
    while let Some(message) = input.recv().await {
        match message {
            SessionInput::Stdin(bytes) => {
                let Some(writer) = &mut stdin else { continue };
                let write = async {
                    writer.write_all(&bytes).await?;
                    writer.flush().await
                };
                if write.await.is_err() {
                    // The command has closed its input, so the rest is discarded.
                    stdin = None;
                }
            }
            SessionInput::CloseStdin => {
                if let Some(mut writer) = stdin.take() {
                    // The command may have closed its input first.
                    let _ = writer.shutdown().await;
                }
            }
            SessionInput::Resize(size) => {
                if let Some(resize) = &resize {
                    // The terminal may already be closed.
                    let _ = resize.send(size).await;
                }
            }
        }
    }
    std::future::pending().await
}

/// Reads a stream to its end, and sends the data to the client if the client requested it. Other output is
/// read, too, because the command would block otherwise.
async fn relay_output(
    stream: Option<Box<dyn AsyncRead + Send + Unpin>>,
    is_requested: bool,
    output: &mpsc::Sender<SessionOutput>,
    wrap: fn(Bytes) -> SessionOutput,
) {
    let Some(mut stream) = stream else { return };
    let mut buffer = vec![0; MAX_CHUNK_BYTES];
    // A read error counts as the end of the stream.
    while let Ok(length @ 1..) = stream.read(&mut buffer).await {
        if is_requested && output.send(wrap(Bytes::copy_from_slice(&buffer[..length]))).await.is_err() {
            return;
        }
    }
}

fn success_status() -> Value {
    json!({"metadata": {}, "status": "Success"})
}

/// Returns the status from which clients read a command's exit code.
pub fn exit_code_status(code: i32) -> Value {
    if code == 0 {
        return success_status();
    }
    json!({
        "metadata": {},
        "status": "Failure",
        "message": format!("command terminated with non-zero exit code: exit status {code}"),
        "reason": "NonZeroExitCode",
        "details": {"causes": [{"reason": "ExitCode", "message": code.to_string()}]},
    })
}

pub fn internal_error_status(message: &str) -> Value {
    json!({"metadata": {}, "status": "Failure", "message": format!("Internal error occurred: {message}"),
        "reason": "InternalError", "code": 500})
}

/// Parses the JSON message that clients send when their terminal changes its size.
pub fn parse_terminal_size(text: &[u8]) -> Option<TerminalSize> {
    #[derive(serde::Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct TerminalSizeMessage {
        width: u16,
        height: u16,
    }
    let size: TerminalSizeMessage = serde_json::from_slice(text).ok()?;
    Some(TerminalSize { width: size.width, height: size.height })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_and_new_parameter_names_are_accepted() {
        let parse = |pairs: &[(&str, &str)]| {
            let pairs = pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
            RemoteCommandOptions::parse(&pairs.collect::<Vec<_>>())
        };
        let new_options =
            parse(&[("command", "ls"), ("command", "-l"), ("stdin", "true"), ("stderr", "true")]).unwrap();
        assert_eq!(new_options.command, ["ls", "-l"]);
        assert!(new_options.stdin && new_options.stderr && !new_options.stdout && !new_options.tty);
        let old_options = parse(&[("input", "1"), ("output", "1"), ("error", "1"), ("tty", "1")]).unwrap();
        assert!(old_options.stdin && old_options.stdout && old_options.tty && !old_options.stderr);
        assert!(parse(&[("command", "ls"), ("tty", "true")]).is_err());
    }
}
