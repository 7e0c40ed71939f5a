//! Serves a bundle file of this node to another node.
//!
//! The server uses plain HTTP, which the agents of all versions can fetch; the bundle's signature protects its
//! content. Because a bundle may contain private files of a layer, its address has a random path. That is
//! only in the annotation of the Node that is upgraded, and valid only until this node is done.

use std::convert::Infallible;
use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use subtle::ConstantTimeEq;
use tcp_connections::{ConnectionLimiter, accept_connections};
use tokio::net::TcpListener;
use tokio_util::sync::{CancellationToken, DropGuard};

const MAX_CONNECTIONS: usize = 64;
/// A node has one download, but may leave a broken connection behind with each retry.
const MAX_CONNECTIONS_PER_ADDRESS: usize = 8;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const CHUNK_SIZE: usize = 128 * 1024;

/// Serves one file until it is dropped.
#[derive(Debug)]
pub(super) struct BundleServer {
    url: String,
    _stop_on_drop: DropGuard,
}

struct ServedBundle {
    /// Stays open, so that the server sends no other file that gets its name.
    file: File,
    size: u64,
    url_path: String,
}

impl BundleServer {
    /// Listens on a free port of `address`.
    pub(super) async fn start(path: &Path, address: IpAddr) -> io::Result<Self> {
        let file = tokio::fs::File::open(path).await?;
        let size = file.metadata().await?.len();
        let url_path = format!("/{:032x}.update", rand::random::<u128>());
        let listener = TcpListener::bind((address, 0)).await?;
        let url = format!("http://{}{url_path}", listener.local_addr()?);
        let bundle = Arc::new(ServedBundle { file: file.into_std().await, size, url_path });
        let handle_connection = move |stream, permit| {
            let bundle = bundle.clone();
            let service = service_fn(move |request| {
                std::future::ready(Ok::<_, Infallible>(respond(&bundle, &request)))
            });
            let connection = http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(REQUEST_TIMEOUT)
                .keep_alive(false)
                .serve_connection(TokioIo::new(stream), service);
            async move {
                let _permit = permit;
                connection.await
            }
        };
        let limiter = ConnectionLimiter::new(MAX_CONNECTIONS, MAX_CONNECTIONS_PER_ADDRESS);
        let stop = CancellationToken::new();
        tokio::spawn(accept_connections(
            listener,
            limiter,
            stop.clone(),
            stop.clone(),
            None,
            handle_connection,
        ));
        Ok(Self { url, _stop_on_drop: stop.drop_guard() })
    }

    pub(super) fn url(&self) -> &str {
        &self.url
    }
}

/// Ignores `Range`: a node that resumes a download skips the part that it has.
fn respond(
    bundle: &Arc<ServedBundle>,
    request: &Request<Incoming>,
) -> Response<UnsyncBoxBody<Bytes, io::Error>> {
    let mut response = Response::new(UnsyncBoxBody::default());
    let is_bundle_path = bool::from(request.uri().path().as_bytes().ct_eq(bundle.url_path.as_bytes()));
    if request.method() != Method::GET || !is_bundle_path {
        *response.status_mut() = StatusCode::NOT_FOUND;
        return response;
    }
    response.headers_mut().insert(header::CONTENT_LENGTH, bundle.size.into());
    let bundle = bundle.clone();
    let chunks = futures::stream::try_unfold(0, move |offset| {
        let bundle = bundle.clone();
        sys::run_blocking(move || read_chunk(&bundle.file, offset))
    });
    *response.body_mut() = StreamBody::new(chunks).boxed_unsync();
    response
}

/// Returns the chunk at `offset` and the offset after it, or `None` at the end of the file.
fn read_chunk(file: &File, offset: u64) -> io::Result<Option<(Frame<Bytes>, u64)>> {
    let mut chunk = vec![0; CHUNK_SIZE];
    let count = file.read_at(&mut chunk, offset)?;
    chunk.truncate(count);
    Ok((count > 0).then(|| (Frame::data(chunk.into()), offset + count as u64)))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::source::read_head;

    #[tokio::test]
    async fn only_the_bundle_is_served_and_only_until_the_server_is_dropped() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.update");
        let content: Vec<u8> = (0..=250).cycle().take(3 * CHUNK_SIZE + 7).collect();
        std::fs::write(&path, &content).unwrap();
        let server = BundleServer::start(&path, Ipv4Addr::LOCALHOST.into()).await.unwrap();
        let url = server.url().to_owned();
        std::fs::remove_file(&path).unwrap();
        std::fs::write(&path, "another file").unwrap();
        for _ in 0..2 {
            assert!(read_head(&url, 1 << 20).await.unwrap() == content);
        }
        let (base, _) = url.rsplit_once('/').unwrap();
        for other in [format!("{base}/"), format!("{base}/a.update"), format!("{url}x")] {
            assert!(read_head(&other, 1).await.unwrap_err().to_string().contains("404"), "{other}");
        }
        drop(server);
        tokio::task::yield_now().await;
        assert!(read_head(&url, 1).await.is_err());
    }
}
