//! Sends requests to the agent.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Uri, header};
use http_body_util::{BodyExt, Full};
use serde_json::Value;
use tcp_connections::send_http_request;
use tokio::net::UnixStream;

use crate::messages::node::{AgentInfo, InfoQuery};
use crate::response::{
    AgentResponseLine, BYTE_PROGRESS_HEADER, CommandError, CommandErrorCode, ProgressMessage,
};
use crate::routes::AgentCommand;

pub const AGENT_SOCKET: &str = "/run/bramble/agent.sock";

/// Why a request to the agent failed.
#[derive(Debug, thiserror::Error)]
pub enum AgentRequestError {
    #[error("the agent does not answer at {}", socket.display())]
    Connect {
        socket: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The agent ended, or closed the connection, before the last line.
    #[error("the agent's response is incomplete; see its log (journalctl -u bramble)")]
    IncompleteResponse(#[source] Option<hyper::Error>),
    /// The agent's response is not in the format of this program's version.
    #[error(
        "the agent's response is invalid: restart the agent if its version differs from that of this program"
    )]
    InvalidMessage(#[from] serde_json::Error),
    /// The agent reported this error.
    #[error(transparent)]
    Failed(CommandError),
}

impl AgentRequestError {
    /// Returns `None` if the agent has not reported an error.
    pub fn code(&self) -> Option<CommandErrorCode> {
        if let Self::Failed(error) = self { Some(error.code) } else { None }
    }
}

impl From<hyper::Error> for AgentRequestError {
    fn from(error: hyper::Error) -> Self {
        Self::IncompleteResponse(Some(error))
    }
}

/// Executes a command of the agent. Calls `on_progress` for each progress line, and
/// returns the result in the last line.
///
/// # Errors
/// If the agent does not answer, or the command fails.
pub async fn call_agent<C: AgentCommand>(
    socket: &Path,
    command: &C,
    mut on_progress: impl FnMut(&str) + Send,
) -> Result<C::Response, AgentRequestError> {
    let on_message = |message| {
        if let ProgressMessage::Text(text) = message {
            on_progress(&text);
        }
    };
    call_agent_with_progress(socket, command, false, on_message).await
}

/// Like [`call_agent`]. With `wants_bytes`, the agent also reports how far the command's transfers have come.
///
/// # Errors
/// If the agent does not answer, or the command fails.
pub async fn call_agent_with_progress<C: AgentCommand>(
    socket: &Path,
    command: &C,
    wants_bytes: bool,
    mut on_progress: impl FnMut(ProgressMessage) + Send,
) -> Result<C::Response, AgentRequestError> {
    let body = serde_json::to_vec(command)?;
    let result = send_request(socket, C::METHOD, C::ROUTE, body, wants_bytes, &mut on_progress).await?;
    Ok(serde_json::from_value(result)?)
}

/// Requests the state of the node.
///
/// # Errors
/// If the agent does not answer.
pub async fn request_agent_info(socket: &Path) -> Result<AgentInfo, AgentRequestError> {
    call_agent(socket, &InfoQuery, |_| {}).await
}

async fn send_request(
    socket: &Path,
    method: Method,
    path: &'static str,
    body: Vec<u8>,
    wants_bytes: bool,
    on_progress: &mut (dyn FnMut(ProgressMessage) + Send),
) -> Result<Value, AgentRequestError> {
    let stream = UnixStream::connect(socket)
        .await
        .map_err(|source| AgentRequestError::Connect { socket: socket.to_owned(), source })?;
    let mut request = Request::new(Full::new(Bytes::from(body)));
    *request.method_mut() = method;
    *request.uri_mut() = Uri::from_static(path);
    request.headers_mut().insert(header::HOST, HeaderValue::from_static("agent"));
    request.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if wants_bytes {
        request.headers_mut().insert(BYTE_PROGRESS_HEADER, HeaderValue::from_static("true"));
    }
    let mut response = send_http_request(stream, request).await?.into_body();
    let (mut buffer, mut error_message, mut code) = (Vec::new(), None, CommandErrorCode::Other);
    while let Some(frame) = response.frame().await {
        // A line can have many megabytes, so each byte is searched only once.
        let mut searched_bytes = buffer.len();
        buffer.extend_from_slice(frame?.data_ref().map_or(&[], |d| d.as_ref()));
        while let Some(length) = buffer[searched_bytes..].iter().position(|b| *b == b'\n') {
            let line: Vec<u8> = buffer.drain(..=searched_bytes + length).collect();
            searched_bytes = 0;
            match serde_json::from_slice(&line)? {
                AgentResponseLine::Progress(text) => on_progress(ProgressMessage::Text(text)),
                AgentResponseLine::Bytes(progress) => on_progress(ProgressMessage::Bytes(progress)),
                AgentResponseLine::Error(text) => error_message = Some(text),
                AgentResponseLine::Code(reported_code) => code = reported_code,
                AgentResponseLine::Done(value) => return Ok(value),
            }
        }
    }
    Err(error_message.map_or(AgentRequestError::IncompleteResponse(None), |text| {
        AgentRequestError::Failed(code.with_message(text))
    }))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixListener;

    use super::*;
    use crate::messages::node::EnableMasterRequest;

    #[tokio::test]
    async fn command_is_sent_and_its_progress_and_result_received() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("agent.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let agent = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = Vec::new();
            while !request.ends_with(br#"{"address":null,"from_copy":false}"#) {
                assert_ne!(stream.read_buf(&mut request).await.unwrap(), 0);
            }
            let lines = "{\"progress\":\"one\"}\n{\"done\":\"two\"}\n";
            let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{lines}", lines.len());
            stream.write_all(response.as_bytes()).await.unwrap();
            String::from_utf8(request).unwrap()
        };
        let mut progress = Vec::new();
        let command = EnableMasterRequest::default();
        let result = call_agent(&socket, &command, |line| progress.push(line.to_owned()));
        let (request, result) = tokio::join!(agent, result);
        assert!(request.starts_with("POST /enable-master HTTP/1.1\r\n"), "{request}");
        assert_eq!((progress, result.unwrap()), (vec!["one".to_owned()], "two".to_owned()));
    }
}
