//! The validation that all kinds share, and its messages.

pub(crate) mod formats;
pub(crate) mod metadata;
pub mod names;
pub mod normalization;
pub mod status_causes;
