//! What several controllers of workloads need.

pub(crate) mod generated_names;
pub(crate) mod ownership;
pub(crate) mod pending_limit;
pub(crate) mod pod_backoff;
pub(crate) mod pod_template;
pub(crate) mod revision;
