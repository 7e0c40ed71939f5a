//! Serves gRPC methods with one response on a Unix socket.

use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tonic::{Request, Response, Status};

use crate::authority::copy_with_valid_authority;
use crate::codec::BytesCodec;

/// A node has a few plugins. Further connections wait.
const MAX_CONNECTIONS: usize = 64;
const PIPE_BYTES: usize = 16 << 10;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

pub trait GrpcService: Send + Sync + 'static {
    /// Answers the encoded request of a method, such as `/v1beta1.Registration/Register`. Must not block.
    fn call(&self, method: &str, request: &[u8]) -> Result<Vec<u8>, Status>;
}

/// Listens on a socket, and replaces the one that an earlier process has left.
pub fn bind_socket(path: &Path) -> io::Result<UnixListener> {
    sys::ignore_missing(std::fs::remove_file(path))?;
    UnixListener::bind(path)
}

/// Serves until the future is dropped, which closes all connections.
pub async fn serve(listener: UnixListener, service: Arc<dyn GrpcService>) -> Infallible {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            result = listener.accept(), if connections.len() < MAX_CONNECTIONS => match result {
                Ok((stream, _)) => drop(connections.spawn(serve_connection(stream, service.clone()).boxed())),
                Err(error) => {
                    tracing::debug!(%error, "cannot accept gRPC connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn serve_connection(stream: UnixStream, service: Arc<dyn GrpcService>) {
    let (from_client, to_client) = stream.into_split();
    let (to_pipe, from_pipe) = tokio_util::io::simplex::new(PIPE_BYTES);
    let handler = hyper::service::service_fn(move |request| answer_request(service.clone(), request));
    let stream = TokioIo::new(tokio::io::join(from_pipe, to_client));
    tokio::select! {
        result = http2::Builder::new(TokioExecutor::new()).serve_connection(stream, handler) => {
            tracing::debug!(?result, "closed gRPC connection");
        }
        Err(error) = copy_with_valid_authority(from_client, to_pipe) => {
            tracing::debug!(%error, "lost gRPC connection");
        }
    }
}

async fn answer_request(
    service: Arc<dyn GrpcService>,
    request: http::Request<Incoming>,
) -> Result<http::Response<tonic::body::Body>, Infallible> {
    let method = request.uri().path().to_owned();
    let handler = tower::service_fn(move |request: Request<Bytes>| {
        std::future::ready(service.call(&method, request.get_ref()).map(Response::new))
    });
    Ok(tonic::server::Grpc::new(BytesCodec).unary(handler, request).await)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Code, GrpcError, call_socket, decode_message, encode_message};

    struct Greeter;

    impl GrpcService for Greeter {
        fn call(&self, method: &str, request: &[u8]) -> Result<Vec<u8>, Status> {
            match method {
                "/test/Greet" => Ok(encode_message(&format!("hello {}", decode_message::<String>(request)?))),
                _ => Err(Status::unimplemented("no such method: ä")),
            }
        }
    }

    async fn call(socket: &Path, method: &'static str, timeout_millis: u64) -> Result<String, GrpcError> {
        call_socket(socket, method, &"pi".repeat(30_000), Duration::from_millis(timeout_millis)).await
    }

    #[tokio::test]
    async fn client_gets_the_response_or_the_status() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("test.sock");
        drop(bind_socket(&socket).unwrap());
        assert!(matches!(call(&socket, "/test/Greet", 60_000).await, Err(GrpcError::Connect { .. })));
        let listener = bind_socket(&socket).unwrap();
        assert!(matches!(call(&socket, "/test/Greet", 10).await, Err(GrpcError::Timeout(_))));

        tokio::spawn(serve(listener, Arc::new(Greeter)));
        assert_eq!(
            call(&socket, "/test/Greet", 60_000).await.unwrap(),
            format!("hello {}", "pi".repeat(30_000))
        );
        let error = call(&socket, "/test/Other", 60_000).await.unwrap_err();
        assert_eq!(error.status_code(), Some(Code::Unimplemented));
        assert_eq!(error.to_string(), "rpc error: code = Unimplemented desc = no such method: ä");
    }

    #[tokio::test]
    async fn server_that_ends_during_a_call_has_not_answered() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("test.sock");
        let listener = bind_socket(&socket).unwrap();
        let end_after_request = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            tokio::io::AsyncReadExt::read_exact(&mut stream, &mut [0; 1000]).await.unwrap();
        };
        let (result, ()) = tokio::join!(call(&socket, "/test/Greet", 60_000), end_after_request);
        assert!(matches!(result, Err(GrpcError::Interrupted(_))), "{result:?}");
    }
}
