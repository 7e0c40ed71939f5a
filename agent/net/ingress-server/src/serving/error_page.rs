//! The responses that this proxy writes itself.

use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, LOCATION};
use http::{HeaderValue, Response, StatusCode};
use http_body_util::Full;

use crate::serving::message_body::ResponseBody;

/// A page that says what is wrong. Visitors learn nothing about the cluster.
pub fn error_page(status: StatusCode, message: &str) -> Response<ResponseBody> {
    let page = format!("<!doctype html>\n<title>{status}</title>\n<h1>{status}</h1>\n<p>{message}</p>\n");
    let mut response = Response::new(ResponseBody::Full(Full::new(Bytes::from(page))));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// The answer to an HTTP-01 challenge (RFC 8555, section 8.3).
pub(crate) fn challenge_response(key_authorization: &str) -> Response<ResponseBody> {
    let mut response =
        Response::new(ResponseBody::Full(Full::new(Bytes::from(key_authorization.to_owned()))));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

pub fn redirect(status: StatusCode, location: &str) -> Response<ResponseBody> {
    match HeaderValue::from_bytes(location.as_bytes()) {
        Ok(location) => {
            let mut response = Response::new(ResponseBody::empty());
            *response.status_mut() = status;
            response.headers_mut().insert(LOCATION, location);
            response
        }
        Err(_) => error_page(StatusCode::BAD_REQUEST, "The address is invalid."),
    }
}

/// The response to a CORS preflight, without its headers.
pub(crate) fn preflight_response() -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}
