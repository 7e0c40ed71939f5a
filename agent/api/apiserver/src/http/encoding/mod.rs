//! Decodes the bodies of requests, and encodes responses.

pub(crate) mod body_chunks;
mod event_cache;
mod field_order;
pub(crate) mod node_projection;
pub(crate) mod raw_list;
pub(crate) mod request_body;
pub(crate) mod response_format;
pub(crate) mod responses;
pub(crate) mod unread_responses;
pub(crate) mod watch_response;
pub(crate) mod websocket;
mod zero_field_cache;
