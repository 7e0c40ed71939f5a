//! The TCP connections of the agent's servers and proxies: how many are open at the same time, and whether the other
//! end still responds.
//!
//! [`accept_connections`] serves a port within the limits of a [`ConnectionLimiter`]. A [`MonitoredStream`] fails when
//! the other end has lost power.

mod connection_limiter;
mod monitored_stream;

pub use connection_limiter::{
    ConnectionLimiter, ConnectionPermit, accept_connections, record_connection_purpose,
};
pub use monitored_stream::{MonitoredStream, enable_tcp_keepalive, limit_unsent_bytes};
