//! Compresses responses. The tables of a large cluster then fit into a few kilobytes, which matters on slow Wi-Fi.

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::{HeaderMap, HeaderValue, Method, header};
use std::io::Write as _;

/// Compression does not make smaller responses faster.
const MIN_COMPRESSED_BYTES: usize = 1024;

/// The fastest level uses fixed codes, which make a page much larger.
const COMPRESSION_LEVEL: Compression = Compression::new(3);

/// Compresses complete responses if the client supports gzip. Event streams stay as they are.
pub(crate) async fn compress_response(request: Request, next: Next) -> Response {
    let accepts_gzip = request.method() == Method::GET && accepts_gzip(request.headers());
    let response = next.run(request).await;
    let content_type = response.headers().get(header::CONTENT_TYPE);
    let is_stream = content_type.is_some_and(|media_type| media_type.as_bytes() == b"text/event-stream");
    if !accepts_gzip || is_stream {
        return response;
    }
    let (mut parts, body) = response.into_parts();
    // The pages create all of these bodies in memory, so reading them can neither fail nor wait.
    let bytes = to_bytes(body, usize::MAX).await.unwrap_or_default();
    if bytes.len() < MIN_COMPRESSED_BYTES {
        return Response::from_parts(parts, bytes.into());
    }
    let content = bytes.clone();
    match tokio::task::spawn_blocking(move || compress(&content)).await {
        Ok(Ok(compressed)) => {
            parts.headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
            parts.headers.insert(header::VARY, HeaderValue::from_static("accept-encoding"));
            parts.headers.remove(header::CONTENT_LENGTH);
            Response::from_parts(parts, Body::from(compressed))
        }
        _ => Response::from_parts(parts, bytes.into()),
    }
}

fn accepts_gzip(headers: &HeaderMap) -> bool {
    let encodings = headers.get(header::ACCEPT_ENCODING).and_then(|value| value.to_str().ok());
    encodings.unwrap_or_default().split(',').any(|encoding| {
        let (name, quality) = encoding.split_once(';').unwrap_or((encoding, ""));
        name.trim() == "gzip" && quality.trim() != "q=0"
    })
}

fn compress(bytes: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::with_capacity(bytes.len() / 4), COMPRESSION_LEVEL);
    encoder.write_all(bytes)?;
    encoder.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gzip_is_only_used_if_the_client_accepts_it() {
        for (value, expected) in
            [("gzip, deflate, br", true), ("br;q=1.0, gzip;q=0.8", true), ("gzip;q=0", false), ("br", false)]
        {
            let headers = [(header::ACCEPT_ENCODING, value.parse().unwrap())].into_iter().collect();
            assert_eq!(accepts_gzip(&headers), expected, "{value}");
        }
        assert!(!accepts_gzip(&HeaderMap::new()));
    }
}
