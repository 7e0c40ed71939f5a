//! Writes events to the API.

pub(crate) mod aggregator;
pub(crate) mod api_event;
pub(crate) mod node_recorder;
pub(crate) mod rate_limiter;
pub(crate) mod recorder;
