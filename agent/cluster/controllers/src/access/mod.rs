//! The controllers of service accounts, roles and quotas.

pub(crate) mod cluster_role_aggregation;
pub(crate) mod namespace_defaults;
pub(crate) mod resource_quota;
pub(crate) mod service_account_tokens;
