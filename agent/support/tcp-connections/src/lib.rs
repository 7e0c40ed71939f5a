//! The TCP connections of the agent's servers and proxies: how many are open at the same time, and whether the other
//! end still responds.
//!
//! [`accept_connections`] serves a port within the limits of a [`ConnectionLimiter`]. A [`MonitoredStream`] fails when
//! the other end has lost power. [`send_http_request`] and [`fetch_http_response`] send an HTTP/1 request on a stream.

mod connection_limiter;
mod http_client;
mod monitored_stream;

pub use connection_limiter::{
    ConnectionClient, ConnectionLimiter, ConnectionOwner, ConnectionPermit, ConnectionShare,
    TooManyConnections, accept_connections, record_connection_purpose,
};
pub use http_client::{
    HttpConnection, HttpFetchError, HttpResponseLimits, fetch_http_response, send_http_request,
};
pub use monitored_stream::{MonitoredStream, enable_tcp_keepalive, limit_unsent_bytes};
