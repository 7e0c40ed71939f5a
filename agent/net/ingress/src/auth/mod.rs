//! HTTP basic authentication.

pub(crate) mod password_cache;
pub(crate) mod password_file;
pub(crate) mod password_hash;
