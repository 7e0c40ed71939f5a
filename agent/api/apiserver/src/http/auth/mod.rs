//! Finds out who sent a request, and answers reviews of tokens and permissions.

pub(crate) mod authentication;
pub(crate) mod impersonation;
pub(crate) mod reviews;
pub(crate) mod static_tokens;
