//! Reads bundles and update indexes from files and servers. The download of a bundle resumes after interruptions.

use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;
use std::time::Duration;

use bytes::{Buf, Bytes};
use http::{StatusCode, header};
use tls_trust::{TrustError, TrustedCertificates, client_config_builder};
use tokio::sync::mpsc;
use url_credentials::hide_credentials;

/// Maximum number of downloaded chunks that wait to be written to the card.
const MAX_QUEUED_CHUNKS: usize = 16;
/// Maximum number of retries of an interrupted download. Progress resets the count.
const MAX_RETRIES: u32 = 5;
const NETWORK_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum duration of the request in [`read_head`].
const HEAD_TIMEOUT: Duration = Duration::from_secs(120);

/// Why a bundle or an index cannot be read from a file or a server.
#[derive(Debug, thiserror::Error)]
pub enum BundleSourceError {
    #[error("{}: only http and https addresses, and files, can be read", hide_credentials(.0))]
    UnsupportedScheme(String),
    #[error("cannot open {}", hide_credentials(&path.to_string_lossy()))]
    Open {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot prepare HTTP requests")]
    HttpClient(#[source] reqwest::Error),
    #[error("cannot prepare HTTPS requests")]
    Trust(#[from] TrustError),
    #[error("cannot request {}", hide_credentials(url))]
    Request {
        url: String,
        #[source]
        source: reqwest::Error,
    },
    #[error("{}: the server answers {status}", hide_credentials(url))]
    UnexpectedStatus { url: String, status: StatusCode },
    #[error("{}: the download was interrupted", hide_credentials(url))]
    Interrupted {
        url: String,
        #[source]
        source: reqwest::Error,
    },
}

pub(crate) fn is_web_address(location: &str) -> bool {
    location.starts_with("http://") || location.starts_with("https://")
}

pub(crate) fn location_for_board(location: &str, board: &str) -> String {
    location.replace("{board}", board)
}

pub(crate) async fn open_bundle(location: &str) -> Result<Box<dyn Read + Send>, BundleSourceError> {
    if is_web_address(location) {
        return Ok(Box::new(start_download(location, RETRY_INTERVAL).await?));
    }
    Ok(Box::new(open_file(location)?))
}

/// Returns the first `limit` bytes of a file or a download, or all if there are fewer.
pub(crate) async fn read_head(location: &str, limit: usize) -> Result<Vec<u8>, BundleSourceError> {
    let (location, mut head) = (location.to_owned(), Vec::new());
    if !is_web_address(&location) {
        return sys::run_blocking(move || {
            let result = open_file(&location)?.take(limit as u64).read_to_end(&mut head);
            result.map(|_| head).map_err(|source| BundleSourceError::Open { path: location.into(), source })
        })
        .await;
    }
    let client = http_client_builder().await?.timeout(HEAD_TIMEOUT).build();
    let mut response =
        request_from_offset(&client.map_err(BundleSourceError::HttpClient)?, &location, 0).await?;
    while head.len() < limit {
        match response.chunk().await {
            Ok(Some(chunk)) => head.extend_from_slice(&chunk),
            Ok(None) => break,
            Err(source) => {
                return Err(BundleSourceError::Interrupted { url: location, source: source.without_url() });
            }
        }
    }
    head.truncate(limit);
    Ok(head)
}

fn open_file(location: &str) -> Result<File, BundleSourceError> {
    if location.contains("://") {
        return Err(BundleSourceError::UnsupportedScheme(location.to_owned()));
    }
    File::open(location).map_err(|source| BundleSourceError::Open { path: location.into(), source })
}

async fn http_client_builder() -> Result<reqwest::ClientBuilder, BundleSourceError> {
    let certificates = sys::run_blocking(TrustedCertificates::from_system).await?;
    Ok(reqwest::Client::builder()
        .tls_backend_preconfigured(client_config_builder(certificates).with_no_client_auth())
        .connect_timeout(NETWORK_TIMEOUT)
        .read_timeout(NETWORK_TIMEOUT))
}

/// Reads the body of an HTTP response while it arrives.
#[derive(Debug)]
struct DownloadReader {
    chunks: mpsc::Receiver<io::Result<Bytes>>,
    chunk: Bytes,
}

impl Read for DownloadReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            match self.chunks.blocking_recv() {
                Some(piece) => self.chunk = piece?,
                None => return Ok(0),
            }
        }
        let count = buffer.len().min(self.chunk.len());
        buffer[..count].copy_from_slice(&self.chunk.split_to(count));
        Ok(count)
    }
}

async fn start_download(url: &str, pause: Duration) -> Result<DownloadReader, BundleSourceError> {
    let client = http_client_builder().await?.build().map_err(BundleSourceError::HttpClient)?;
    let response = request_from_offset(&client, url, 0).await?;
    let (sender, pieces) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let url = url.to_owned();
    tokio::spawn(async move {
        if let Err(error) = forward_download(&client, &url, response, &sender, pause).await {
            let error = io::Error::new(io::ErrorKind::ConnectionAborted, error);
            // If the receiver is closed, the update has already been refused.
            let _ = sender.send(Err(error)).await;
        }
    });
    Ok(DownloadReader { chunks: pieces, chunk: Bytes::new() })
}

async fn request_from_offset(
    client: &reqwest::Client,
    url: &str,
    offset: u64,
) -> Result<reqwest::Response, BundleSourceError> {
    let mut request = client.get(url);
    if offset > 0 {
        request = request.header(header::RANGE, format!("bytes={offset}-"));
    }
    let response = request
        .send()
        .await
        .map_err(|source| BundleSourceError::Request { url: url.to_owned(), source: source.without_url() })?;
    let is_continuation = offset > 0 && response.status() == StatusCode::PARTIAL_CONTENT;
    if !is_continuation && response.status() != StatusCode::OK {
        return Err(BundleSourceError::UnexpectedStatus { url: url.to_owned(), status: response.status() });
    }
    Ok(response)
}

/// Forwards the body of a download. If the connection breaks, the rest is requested. Servers without range
/// requests, such as Python's `http.server`, send everything again, and the known part is skipped. The
/// checksums of the bundle detect a wrong continuation.
async fn forward_download(
    client: &reqwest::Client,
    url: &str,
    first_response: reqwest::Response,
    sender: &mpsc::Sender<io::Result<Bytes>>,
    pause: Duration,
) -> Result<(), BundleSourceError> {
    let (mut response, mut received_bytes, mut bytes_to_skip, mut tries) =
        (Some(first_response), 0_u64, 0_u64, 0);
    loop {
        let error = match &mut response {
            Some(response) => match response.chunk().await {
                Ok(Some(mut piece)) => {
                    let known_bytes = bytes_to_skip.min(piece.len() as u64);
                    bytes_to_skip -= known_bytes;
                    piece.advance(known_bytes as usize);
                    if piece.is_empty() {
                        continue;
                    }
                    received_bytes += piece.len() as u64;
                    tries = 0;
                    if sender.send(Ok(piece)).await.is_err() {
                        return Ok(());
                    }
                    continue;
                }
                Ok(None) => return Ok(()),
                Err(source) => {
                    BundleSourceError::Interrupted { url: url.to_owned(), source: source.without_url() }
                }
            },
            None => match request_from_offset(client, url, received_bytes).await {
                Ok(new_response) => {
                    bytes_to_skip = if new_response.status() == StatusCode::OK { received_bytes } else { 0 };
                    response = Some(new_response);
                    continue;
                }
                Err(error) => error,
            },
        };
        tries += 1;
        if tries > MAX_RETRIES || received_bytes == 0 {
            return Err(error);
        }
        response = None;
        tokio::time::sleep(pause).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    const SERVED_BODY: &[u8] = b"0123456789abcdef";

    /// Serves the body on one connection for each item of `limits`, and closes it after that many bytes. With
    /// `ranges` the server supports range requests.
    async fn serve_interrupted(limits: &'static [usize], ranges: bool) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            for limit in limits {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = Vec::new();
                while !request.ends_with(b"\r\n\r\n") {
                    request.push(stream.read_u8().await.unwrap());
                }
                let request = String::from_utf8(request).unwrap().to_ascii_lowercase();
                let range_header = request.split_once("range: bytes=").filter(|_| ranges);
                let range_start = range_header.map(|(_, r)| r.split('-').next().unwrap());
                let rest = &SERVED_BODY[range_start.map_or(0, |start| start.parse().unwrap())..];
                let status = if range_start.is_some() { "206 Partial Content" } else { "200 OK" };
                let head = format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n", rest.len());
                stream.write_all(head.as_bytes()).await.unwrap();
                stream.write_all(&rest[..rest.len().min(*limit)]).await.unwrap();
            }
        });
        format!("http://{address}/bundle")
    }

    async fn download_all(url: &str) -> io::Result<Vec<u8>> {
        let mut reader = start_download(url, Duration::ZERO).await.unwrap();
        let read_task = tokio::task::spawn_blocking(move || {
            let mut body = Vec::new();
            reader.read_to_end(&mut body).map(|_| body)
        });
        read_task.await.unwrap()
    }

    #[tokio::test]
    async fn interrupted_download_resumes() {
        assert_eq!(download_all(&serve_interrupted(&[5; 4], true).await).await.unwrap(), SERVED_BODY);
    }

    #[tokio::test]
    async fn download_resumes_without_range_requests() {
        assert_eq!(download_all(&serve_interrupted(&[5, 3, 9, 16], false).await).await.unwrap(), SERVED_BODY);
        let error = download_all(&serve_interrupted(&[5; 7], false).await).await.unwrap_err();
        assert!(error.to_string().contains("was interrupted"), "{error}");
    }

    #[tokio::test]
    async fn download_fails_if_the_server_stays_unreachable() {
        let error = download_all(&serve_interrupted(&[5; 2], true).await).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionAborted);
    }

    #[tokio::test]
    async fn unsupported_urls_and_missing_files_are_refused() {
        assert!(open_bundle("ftp://x/y").await.err().unwrap().to_string().contains("only http"));
        assert!(open_bundle("/nowhere/x").await.err().unwrap().to_string().contains("/nowhere/x"));
    }
}
