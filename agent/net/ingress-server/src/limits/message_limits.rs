//! The sizes of headers and buffers, and the estimates of memory that follow from them.

use http::HeaderMap;

/// Maximum size of the header of a request or response. With HTTP/1, this is also the maximum of the read buffer.
pub(crate) const MAX_HEADER_BYTES: usize = 64 << 10;
/// Maximum numbers of fields in a header of HTTP/1. HTTP/2 only limits the size.
pub(crate) const MAX_REQUEST_FIELDS: usize = 256;
pub(crate) const MAX_RESPONSE_FIELDS: usize = 1024;
/// The number of requests that a connection with HTTP/2 can have at the same time.
pub(crate) const MAX_HTTP2_STREAMS: u32 = 100;
/// How much a client with HTTP/2 can upload before the applications have received it.
pub(crate) const HTTP2_UPLOAD_WINDOW: u32 = 1 << 20;
/// How much of a response an endpoint with HTTP/2 sends before the client has received it.
pub(crate) const HTTP2_DOWNLOAD_WINDOW: u32 = 32 << 10;
/// The most that one read of a response returns. hyper doubles its buffer of 8 KiB when a read fills it.
pub(crate) const SMALL_READ_BYTES: usize = (8 << 10) - 1;
/// How much encrypted data waits for a client: one record.
pub(crate) const TLS_SEND_BUFFER_BYTES: usize = 17 << 10;

/// An idle connection or WebSocket.
pub const CONNECTION_BYTES: usize = 24 << 10;
/// Received data up to this size is part of [`CONNECTION_BYTES`].
pub(crate) const INCLUDED_INPUT_BYTES: usize = 4 << 10;
/// A stream's entries in the tables of an HTTP/2 connection, which never shrink.
pub(crate) const HTTP2_STREAM_BYTES: usize = 1536;
/// The task of a request, without its header.
pub(crate) const REQUEST_BYTES: usize = 6 << 10;
/// The connection or stream to the endpoint, with two parts of the response.
pub(crate) const FORWARDING_BYTES: usize = 32 << 10;
/// The buffers of TLS for an endpoint.
pub(crate) const ENDPOINT_TLS_BYTES: usize = 32 << 10;
/// A download whose reads have up to [`MAX_HEADER_BYTES`]: two parts for the client, and two from the endpoint.
pub(crate) const LARGE_BUFFERS_BYTES: usize = 4 * MAX_HEADER_BYTES;

/// Estimates the memory of a parsed header.
pub(crate) fn header_memory_bytes(headers: &HeaderMap) -> usize {
    const ENTRY_BYTES: usize = 100;
    headers.iter().map(|(name, value)| name.as_str().len() + value.len() + ENTRY_BYTES).sum()
}
