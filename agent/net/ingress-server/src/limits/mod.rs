//! Bounds the memory and the time that clients can use.

pub(crate) mod client_body;
pub(crate) mod client_stream;
pub(crate) mod connection_usage;
pub mod memory_budget;
pub mod message_limits;
pub(crate) mod paced_body;
pub mod request_limiter;
pub(crate) mod transfer;
