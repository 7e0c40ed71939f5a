//! The admission plugins that complete and check pods.

pub(super) mod default_tolerations;
pub(super) mod limit_ranger;
pub(super) mod pod_resize;
pub(super) mod pod_security;
pub(super) mod priority;
pub(super) mod runtime_class;
pub(super) mod service_account;
