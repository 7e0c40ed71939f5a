//! Requests to container registries.
//!
//! The crate `oci-client` is not used, because mirrors, redirects and platform variants have to work as in
//! containerd.

pub(crate) mod auth;
pub(crate) mod client;
pub(crate) mod response;
