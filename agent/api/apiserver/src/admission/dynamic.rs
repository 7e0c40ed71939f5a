//! Admission that users configure with objects: policies and webhooks.

mod expressions;
pub(super) mod policies;
mod request_authorizer;
pub(super) mod webhooks;
