//! How a kind is described as data.

pub(crate) mod builtin_kind;
pub(crate) mod descriptor;
pub(crate) mod field_rule;
pub(crate) mod subresource;
