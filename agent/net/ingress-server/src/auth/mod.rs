//! Authenticates clients by password or by certificate.

pub mod client_authority;
pub mod client_certificates;
pub mod password_cache;
pub mod password_file;
pub mod password_hash;
