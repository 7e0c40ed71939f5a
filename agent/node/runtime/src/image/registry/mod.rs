//! Requests to container registries.

pub(crate) mod auth;
pub(crate) mod client;
pub(crate) mod response;
