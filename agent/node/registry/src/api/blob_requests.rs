//! Sends blobs to clients and receives them in one or several requests.

use std::io;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use http::request::Parts;
use http::{Method, StatusCode, header};
use runtime::LayerContent;

use crate::api::error::RegistryApiError;
use crate::api::router::{ImageRegistry, header_text, query_parameter};
use crate::blobs::store::BlobUpload;

pub(crate) const DIGEST_HEADER: &str = "docker-content-digest";

impl ImageRegistry {
    /// Returns the size of a blob, and another node that has it if this one does not.
    pub(crate) async fn locate_blob(&self, digest: &str) -> Option<(u64, Option<String>)> {
        if let Some(size) = self.blobs.find_blobs(&[digest.to_owned()]).await.get(digest) {
            return Some((*size, None));
        }
        self.nodes.find_blob(digest).await.map(|(size, node)| (size, Some(node)))
    }

    /// Reads a blob from `offset` on. `node` is the one that [`Self::locate_blob`] returned.
    pub(crate) async fn open_blob(
        &self,
        digest: &str,
        node: Option<String>,
        offset: u64,
    ) -> Result<LayerContent, RegistryApiError> {
        let content = match node {
            Some(node) => self.nodes.read_content(&node, digest, offset).await.ok(),
            None => self.blobs.read_blob(digest, offset).await,
        };
        content.ok_or_else(|| RegistryApiError::unavailable_blob(digest))
    }

    /// Returns the error for a blob that no reachable node has.
    async fn missing_blob_error(&self, repository: &str, digest: &str, method: &Method) -> RegistryApiError {
        // Clients send HEAD before they push a blob, and have to push it again if it is lost.
        if method == Method::HEAD {
            return RegistryApiError::unknown_blob(digest);
        }
        match self.catalog.find(repository).await {
            Ok(Some(spec)) if spec.used_blobs().any(|blob| blob == digest) => {
                RegistryApiError::unavailable_blob(digest)
            }
            Ok(_) => RegistryApiError::unknown_blob(digest),
            Err(error) => error,
        }
    }

    pub(crate) async fn handle_blob(
        &self,
        repository: &str,
        digest: &str,
        parts: &Parts,
    ) -> Result<Response, RegistryApiError> {
        if !runtime::is_sha256_digest(digest) {
            return Err(RegistryApiError::invalid_digest(digest));
        }
        let (size, node) = match parts.method {
            Method::GET | Method::HEAD => match self.locate_blob(digest).await {
                Some(location) => location,
                None => return Err(self.missing_blob_error(repository, digest, &parts.method).await),
            },
            Method::DELETE => {
                let message = "delete images instead: blobs are deleted when no image needs them";
                return Err(RegistryApiError::unsupported(message));
            }
            _ => return Err(RegistryApiError::unsupported("blobs are pushed as uploads")),
        };
        let range = match header_text(parts, header::RANGE).filter(|_| parts.method == Method::GET) {
            Some(range) => parse_range(range, size)?,
            None => None,
        };
        let (first, last) = range.unwrap_or((0, size.saturating_sub(1)));
        let length = if size == 0 { 0 } else { last - first + 1 };
        let mut response = if parts.method == Method::HEAD {
            Response::new(Body::empty())
        } else {
            let content = self.open_blob(digest, node, first).await?;
            Response::new(Body::from_stream(limit_length(content, length)))
        };
        if range.is_some() {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        let headers = [
            (header::CONTENT_LENGTH, length.to_string()),
            (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
            (header::ACCEPT_RANGES, "bytes".to_owned()),
            (header::ETAG, format!("\"{digest}\"")),
            (header::HeaderName::from_static(DIGEST_HEADER), digest.to_owned()),
        ];
        let content_range = range.map(|_| (header::CONTENT_RANGE, format!("bytes {first}-{last}/{size}")));
        for (name, value) in headers.into_iter().chain(content_range) {
            response.headers_mut().insert(name, to_header_value(&value)?);
        }
        Ok(response)
    }

    /// Starts an upload. A blob that the cluster already has need not be sent if the client may `mount` it,
    /// and a small one can be sent with this request.
    pub(crate) async fn start_upload(
        &self,
        repository: &str,
        may_mount: bool,
        parts: &Parts,
        body: Body,
    ) -> Result<Response, RegistryApiError> {
        if parts.method != Method::POST {
            return Err(RegistryApiError::unsupported("start an upload with POST"));
        }
        if let Some(digest) = query_parameter(parts, "mount").filter(|_| may_mount)
            && self.locate_blob(&digest).await.is_some()
        {
            return created_blob(repository, &digest);
        }
        let (id, upload) = self.uploads.start().await?;
        match query_parameter(parts, "digest") {
            Some(digest) => self.finish_upload(repository, &id, &upload, &digest, body).await,
            None => upload_status(StatusCode::ACCEPTED, repository, &id, &upload),
        }
    }

    pub(crate) async fn handle_upload(
        &self,
        repository: &str,
        id: &str,
        parts: &Parts,
        body: Body,
    ) -> Result<Response, RegistryApiError> {
        let upload = self.uploads.get(id).ok_or_else(RegistryApiError::unknown_upload)?;
        if let Some(offset) = header_text(parts, header::CONTENT_RANGE).map(parse_content_range) {
            upload.ensure_size(offset?)?;
        }
        match parts.method {
            Method::GET => upload_status(StatusCode::NO_CONTENT, repository, id, &upload),
            Method::PATCH => {
                upload.append_body(body).await?;
                upload_status(StatusCode::ACCEPTED, repository, id, &upload)
            }
            Method::PUT => {
                let digest = query_parameter(parts, "digest").unwrap_or_default();
                self.finish_upload(repository, id, &upload, &digest, body).await
            }
            Method::DELETE => {
                self.uploads.remove(id);
                Ok(StatusCode::NO_CONTENT.into_response())
            }
            _ => Err(RegistryApiError::unsupported("uploads support GET, PATCH, PUT and DELETE")),
        }
    }

    /// Appends the body of a request to an upload, and stores the blob.
    async fn finish_upload(
        &self,
        repository: &str,
        id: &str,
        upload: &BlobUpload,
        digest: &str,
        body: Body,
    ) -> Result<Response, RegistryApiError> {
        if !runtime::is_sha256_digest(digest) {
            return Err(RegistryApiError::invalid_digest(digest));
        }
        upload.append_body(body).await?;
        let result = upload.commit(digest).await;
        self.uploads.remove(id);
        result?;
        // The client sends the next blob in the meantime. The manifest has to wait for the copies.
        let (copies, copied_digest) = (self.copies.clone(), digest.to_owned());
        tokio::spawn(async move { copies.ensure_copy(&copied_digest).await });
        created_blob(repository, digest)
    }
}

pub(crate) fn to_header_value(text: &str) -> Result<header::HeaderValue, RegistryApiError> {
    header::HeaderValue::from_bytes(text.as_bytes()).map_err(|_| {
        let message = format!("{text:?} contains characters that HTTP headers do not allow");
        RegistryApiError::new(StatusCode::BAD_REQUEST, "UNSUPPORTED", message)
    })
}

fn created_blob(repository: &str, digest: &str) -> Result<Response, RegistryApiError> {
    let mut response = StatusCode::CREATED.into_response();
    let location = to_header_value(&format!("/v2/{repository}/blobs/{digest}"))?;
    response.headers_mut().insert(header::LOCATION, location);
    response.headers_mut().insert(DIGEST_HEADER, to_header_value(digest)?);
    Ok(response)
}

/// Tells the client where to send the next part, and how much has arrived.
fn upload_status(
    status: StatusCode,
    repository: &str,
    id: &str,
    upload: &BlobUpload,
) -> Result<Response, RegistryApiError> {
    let mut response = status.into_response();
    let headers = response.headers_mut();
    headers.insert(header::LOCATION, to_header_value(&format!("/v2/{repository}/blobs/uploads/{id}"))?);
    headers.insert(header::RANGE, to_header_value(&format!("0-{}", upload.size().saturating_sub(1)))?);
    headers.insert("docker-upload-uuid", to_header_value(id)?);
    Ok(response)
}

/// Parses the `Range` header of a download. Returns the first and the last byte, or `None` if the whole blob
/// has to be sent.
fn parse_range(range: &str, size: u64) -> Result<Option<(u64, u64)>, RegistryApiError> {
    let Some((first, last)) = range.strip_prefix("bytes=").and_then(|range| range.split_once('-')) else {
        return Ok(None);
    };
    let (first, last) = match (first.parse::<u64>(), last.parse::<u64>()) {
        (Ok(first), Ok(last)) => (first, last.min(size.saturating_sub(1))),
        (Ok(first), Err(_)) if last.is_empty() => (first, size.saturating_sub(1)),
        // The last bytes of the blob.
        (Err(_), Ok(length)) if first.is_empty() => (size.saturating_sub(length), size.saturating_sub(1)),
        // Several ranges, or a mistake.
        _ => return Ok(None),
    };
    if first >= size || first > last {
        let message = format!("the blob has only {size} bytes");
        return Err(RegistryApiError::new(StatusCode::RANGE_NOT_SATISFIABLE, "SIZE_INVALID", message));
    }
    Ok(Some((first, last)))
}

/// Returns the offset of an upload's next part: 512 for `512-1023`.
fn parse_content_range(range: &str) -> Result<u64, RegistryApiError> {
    let first = range.trim_start_matches("bytes ").split_once('-').and_then(|(first, _)| first.parse().ok());
    first.ok_or_else(|| {
        let message = format!("{range:?} is not a valid Content-Range");
        RegistryApiError::new(StatusCode::BAD_REQUEST, "BLOB_UPLOAD_INVALID", message)
    })
}

/// Ends a stream after `length` bytes.
fn limit_length(content: LayerContent, length: u64) -> LayerContent {
    let mut remaining = length;
    let limit_part = move |part: io::Result<bytes::Bytes>| {
        part.map(|mut part| {
            part.truncate(usize::try_from(remaining).unwrap_or(usize::MAX));
            remaining -= part.len() as u64;
            part
        })
    };
    let is_content = |part: &io::Result<bytes::Bytes>| {
        std::future::ready(!part.as_ref().is_ok_and(bytes::Bytes::is_empty))
    };
    content.map(limit_part).take_while(is_content).boxed()
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt;

    use super::*;

    #[test]
    fn ranges_are_limited_to_the_blob() {
        for (range, expected) in [
            ("bytes=0-", Some((0, 9))),
            ("bytes=4-5", Some((4, 5))),
            ("bytes=4-99", Some((4, 9))),
            ("bytes=-3", Some((7, 9))),
            ("bytes=0-1,4-5", None),
            ("lines=1-2", None),
        ] {
            assert_eq!(parse_range(range, 10).unwrap(), expected, "{range}");
        }
        assert!(parse_range("bytes=10-", 10).is_err() && parse_range("bytes=0-", 0).is_err());
        assert_eq!(parse_content_range("512-1023").unwrap(), 512);
        assert!(parse_content_range("x").is_err());
    }

    #[tokio::test]
    async fn content_ends_after_its_range() {
        let parts = ["abc", "def", "ghi"].map(|part| Ok(bytes::Bytes::from(part)));
        let limited = limit_length(futures::stream::iter(parts).boxed(), 4);
        let parts: Vec<bytes::Bytes> = limited.try_collect().await.unwrap();
        assert_eq!(parts.concat(), b"abcd");
    }
}
