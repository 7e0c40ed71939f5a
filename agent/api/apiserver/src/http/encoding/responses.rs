//! Headers and bodies that several kinds of responses share.

use std::hash::{DefaultHasher, Hash, Hasher};

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use serde_json::Value;

use crate::http::encoding::response_format::header_str;
use crate::status::{Result, Status};

/// Maximum number of characters of all warnings in one response. Above this limit, each warning is cut to
/// `MAX_WARNING_CHARS`.
const MAX_TOTAL_WARNING_CHARS: usize = 4096;
const MAX_WARNING_CHARS: usize = 256;

/// Adds warnings as `Warning` headers with code 299 (RFC 7234, 5.5).
pub(in crate::http) fn add_warning_headers(
    mut response: Response<Body>,
    warnings: &[String],
) -> Response<Body> {
    // As upstream, single warnings are only cut if the total is too long.
    let total: usize = warnings.iter().map(|warning| warning.chars().count()).sum();
    let max_chars = if total > MAX_TOTAL_WARNING_CHARS { MAX_WARNING_CHARS } else { usize::MAX };
    let mut written_chars = 0;
    for warning in warnings {
        if written_chars > MAX_TOTAL_WARNING_CHARS {
            break;
        }
        let text: String = warning.chars().filter(|c| !c.is_control()).take(max_chars).collect();
        written_chars += text.chars().count();
        let text = text.replace('\\', "\\\\").replace('"', "\\\"");
        if let Ok(value) = HeaderValue::from_bytes(format!("299 - \"{text}\"").as_bytes()) {
            response.headers_mut().append(header::WARNING, value);
        }
    }
    response
}

/// Removes the body of a response to HEAD, which must not have one in HTTP/2. `Content-Length` still has the
/// body's size.
pub(in crate::http) fn without_body(response: Response<Body>) -> Response<Body> {
    use axum::body::HttpBody;
    let (mut parts, body) = response.into_parts();
    if let Some(length) = body.size_hint().exact().filter(|length| *length > 0) {
        parts.headers.insert(header::CONTENT_LENGTH, length.into());
    }
    Response::from_parts(parts, Body::empty())
}

pub(in crate::http) fn json_response(media_type: &'static str, value: &Value) -> Response<Body> {
    let mut response = Response::new(Body::from(value.to_string()));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    response
}

fn hash_bytes(bytes: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    bytes.hash(&mut hasher);
    hasher.finish()
}

/// Returns a response with an ETag, or 304 if the client already has this content.
pub(in crate::http) fn response_with_etag(
    request_headers: &HeaderMap,
    media_type: &'static str,
    bytes: Bytes,
) -> Result<Response<Body>> {
    let tag = format!("\"{:016X}\"", hash_bytes(&bytes));
    let is_unchanged = header_str(request_headers, header::IF_NONE_MATCH) == tag;
    let mut response = Response::new(Body::empty());
    let headers = response.headers_mut();
    headers.insert(header::ETAG, HeaderValue::from_bytes(tag.as_bytes()).map_err(Status::internal_error)?);
    headers.insert(header::VARY, HeaderValue::from_static("Accept"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("public"));
    if is_unchanged {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        return Ok(response);
    }
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    *response.body_mut() = Body::from(bytes);
    Ok(response)
}
