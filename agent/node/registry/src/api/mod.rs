//! The HTTP API of the OCI distribution specification.

pub(crate) mod access;
pub(crate) mod blob_requests;
pub(crate) mod error;
pub(crate) mod list_requests;
pub(crate) mod manifest_requests;
pub(crate) mod pushed_manifest;
pub(crate) mod repository_name;
pub(crate) mod router;
pub(crate) mod upload_sessions;
