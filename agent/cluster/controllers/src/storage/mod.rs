//! The controllers of persistent volumes and their claims.

pub(crate) mod attachments;
pub(crate) mod ephemeral_volumes;
pub(crate) mod volumes;
