//! Passes each request to the handler of its type, and streams the response.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::DefaultBodyLimit;
use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use http::{HeaderMap, Method, StatusCode, Uri};
use serde::Serialize;
use tokio::net::UnixListener;
use tokio::sync::mpsc;

use crate::response::{
    AgentResponseLine, BYTE_PROGRESS_HEADER, CommandError, CommandErrorCode, ProgressReporter,
};
use crate::routes::AgentCommand;

/// The largest request contains a backup of the cluster's state.
const MAX_REQUEST_BYTES: usize = 1 << 30;

/// Resolves to the encoded line with the result.
type CommandFuture = BoxFuture<'static, anyhow::Result<Vec<u8>>>;
/// Returns `None` if the body has another type.
type CommandStarter = Box<dyn Fn(&[u8], ProgressReporter) -> Option<CommandFuture> + Send + Sync>;

struct CommandHandler {
    method: Method,
    route: &'static str,
    start: CommandStarter,
}

/// Serves the commands of an agent of the type `A`.
pub struct CommandServer<A> {
    agent: Arc<A>,
    handlers: Vec<CommandHandler>,
}

impl<A: Send + Sync + 'static> CommandServer<A> {
    pub fn new(agent: Arc<A>) -> Self {
        Self { agent, handlers: Vec::new() }
    }

    /// Adds the handler of one type of request. A command also finishes if the user disconnects.
    #[must_use]
    pub fn handle<C, F>(
        mut self,
        execute: impl Fn(Arc<A>, C, ProgressReporter) -> F + Send + Sync + 'static,
    ) -> Self
    where
        C: AgentCommand,
        F: Future<Output = anyhow::Result<C::Response>> + Send + 'static,
    {
        let agent = self.agent.clone();
        let start: CommandStarter = Box::new(move |body, progress| {
            // A request without fields accepts any body, also an empty body.
            let request = serde_json::from_slice(body).or_else(|_| serde_json::from_slice(b"null")).ok()?;
            let result = Box::pin(execute(agent.clone(), request, progress));
            Some(Box::pin(async move { Ok(encode_line(&AgentResponseLine::Done(result.await?))?) }))
        });
        self.handlers.push(CommandHandler { method: C::METHOD, route: C::ROUTE, start });
        self
    }

    pub async fn serve(self, listener: UnixListener) -> io::Result<()> {
        let handlers = Arc::new(self.handlers);
        let respond = move |method: Method, uri: Uri, headers: HeaderMap, body: Bytes| async move {
            start_command(&handlers, &method, uri.path(), &headers, &body)
        };
        let router = axum::Router::new().fallback(respond).layer(DefaultBodyLimit::max(MAX_REQUEST_BYTES));
        axum::serve(listener, router).await
    }
}

fn start_command(
    handlers: &[CommandHandler],
    method: &Method,
    route: &str,
    headers: &HeaderMap,
    body: &[u8],
) -> (StatusCode, Body) {
    // `None` ends the response, because another task can keep the reporter and its sender.
    let (sender, mut receiver) = mpsc::unbounded_channel();
    let (text_sender, byte_sender) = (sender.clone(), sender.clone());
    let mut progress = ProgressReporter::new(move |text| {
        let _ = text_sender.send(Some(encode_notice(&AgentResponseLine::Progress(text))));
    });
    if headers.contains_key(BYTE_PROGRESS_HEADER) {
        progress = progress.sending_bytes(move |bytes| {
            let _ = byte_sender.send(Some(encode_notice(&AgentResponseLine::Bytes(bytes))));
        });
    }
    let mut candidates =
        handlers.iter().filter(|handler| handler.method == method && handler.route == route).peekable();
    let failure_status =
        if candidates.peek().is_some() { StatusCode::UNPROCESSABLE_ENTITY } else { StatusCode::NOT_FOUND };
    let Some(command) = candidates.find_map(|handler| (handler.start)(body, progress.clone())) else {
        let message = "the agent does not know this request, and may be older than this command: type `systemctl restart bramble`";
        return (
            failure_status,
            encode_error(&CommandErrorCode::UnknownRequest.with_message(message).into()).into(),
        );
    };
    sys::spawn_boxed(async move {
        let _ = sender.send(Some(command.await.unwrap_or_else(|error| encode_error(&error))));
        let _ = sender.send(None);
    });
    let connection = progress.disconnect_on_drop();
    let lines = futures::stream::poll_fn(move |context| {
        let _connection = &connection;
        receiver.poll_recv(context).map(Option::flatten)
    });
    (StatusCode::OK, Body::from_stream(lines.map(Ok::<_, Infallible>)))
}

fn encode_line(line: &AgentResponseLine<impl Serialize>) -> serde_json::Result<Vec<u8>> {
    let mut text = serde_json::to_vec(line)?;
    text.push(b'\n');
    Ok(text)
}

/// Encodes a line without a result, which cannot fail.
fn encode_notice(line: &AgentResponseLine<()>) -> Vec<u8> {
    encode_line(line).unwrap_or_default()
}

fn encode_error(error: &anyhow::Error) -> Vec<u8> {
    let mut lines = encode_notice(&AgentResponseLine::Error(format!("{error:#}")));
    if let Some(CommandError { code, .. }) =
        error.downcast_ref().filter(|error: &&CommandError| error.code != CommandErrorCode::Other)
    {
        lines.extend(encode_notice(&AgentResponseLine::Code(*code)));
    }
    lines
}

#[cfg(test)]
mod tests {
    use std::path::{Path, PathBuf};

    use anyhow::{Context, bail};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixStream;
    use tokio::sync::Notify;

    use super::*;
    use crate::{
        AgentRequestError, ByteActivity, ByteProgress, ImageCommand, ImageQuery, JoinTokenRequest,
        ProblemQuery, ProgressMessage, ServiceQuery, VolumeRequest, call_agent, call_agent_with_progress,
    };

    const BYTES: ByteProgress = ByteProgress {
        activity: ByteActivity::Copying,
        done_bytes: 1,
        total_bytes: None,
        bytes_per_second: None,
    };

    fn start_server(directory: &Path, finished: Arc<Notify>) -> PathBuf {
        let server = CommandServer::new(finished)
            .handle(async |_, ImageQuery::List, _| Ok(Vec::new()))
            .handle(async |_, _: ImageCommand, progress| {
                progress.report("one");
                progress.with_bytes(async {}, async { progress.report_bytes(Some(BYTES)) }).await;
                bail!("two")
            })
            .handle(async |_, JoinTokenRequest, _| Ok("token".to_owned()))
            .handle(async |_, ServiceQuery, _| {
                Err(CommandErrorCode::NodeNotRunning.with_message("cause")).context("context")
            })
            .handle(async |finished, _: VolumeRequest, progress| {
                progress.report("started");
                progress.client_disconnected().await;
                finished.notify_one();
                Ok(())
            });
        let socket = directory.join("agent.sock");
        tokio::spawn(server.serve(UnixListener::bind(&socket).unwrap()));
        socket
    }

    #[tokio::test]
    async fn released_requests_get_their_released_responses() {
        let directory = tempfile::tempdir().unwrap();
        let socket = start_server(directory.path(), Arc::default());
        for (route, body, expected) in [
            ("/image-command", r#""list""#, "{\"done\":[]}\n"),
            ("/image-command", r#""prune""#, "{\"progress\":\"one\"}\n{\"error\":\"two\"}\n"),
            ("/token", "", "{\"done\":\"token\"}\n"),
        ] {
            let mut stream = UnixStream::connect(&socket).await.unwrap();
            let request = format!("POST {route} HTTP/1.0\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            stream.write_all(request.as_bytes()).await.unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).await.unwrap();
            assert_eq!(response.split_once("\r\n\r\n").unwrap().1, expected);
        }
    }

    #[tokio::test]
    async fn client_that_asks_for_bytes_gets_them_and_their_end() {
        use ProgressMessage::{Bytes, Text};
        let (directory, mut messages) = (tempfile::tempdir().unwrap(), Vec::new());
        let socket = start_server(directory.path(), Arc::default());
        call_agent_with_progress(&socket, &ImageCommand::Prune, true, |message| messages.push(message))
            .await
            .unwrap_err();
        assert_eq!(messages, [Text("one".to_owned()), Bytes(Some(BYTES)), Bytes(None)]);
    }

    #[tokio::test]
    async fn errors_keep_their_code_and_context() {
        let directory = tempfile::tempdir().unwrap();
        let socket = start_server(directory.path(), Arc::default());
        let describe = |error: AgentRequestError| (error.code(), error.to_string());
        let error = call_agent(&socket, &ServiceQuery, |_| {}).await.unwrap_err();
        assert_eq!(describe(error), (Some(CommandErrorCode::NodeNotRunning), "context: cause".to_owned()));
        let error = call_agent(&socket, &ImageCommand::Prune, |_| {}).await.unwrap_err();
        assert_eq!(describe(error), (Some(CommandErrorCode::Other), "two".to_owned()));
        let error = call_agent(&socket, &ProblemQuery, |_| {}).await.unwrap_err();
        assert_eq!(error.code(), Some(CommandErrorCode::UnknownRequest));
    }

    #[tokio::test]
    async fn command_notices_a_disconnection_and_finishes() {
        let (directory, started, finished) =
            (tempfile::tempdir().unwrap(), Notify::new(), Arc::new(Notify::new()));
        let socket = start_server(directory.path(), finished.clone());
        tokio::select! {
            result = call_agent(&socket, &VolumeRequest::Verify { claim: None }, |_| started.notify_one()) => panic!("{result:?}"),
            () = started.notified() => {}
        }
        finished.notified().await;
    }
}
