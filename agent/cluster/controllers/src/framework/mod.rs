//! What runs all controllers: watches, the work queue, and the execution of writes.

pub(crate) mod controller;
pub(crate) mod discovery;
pub(crate) mod executor;
pub(crate) mod listwatch;
pub(crate) mod queue_metrics;
pub(crate) mod reconcile;
pub(crate) mod rewrite_backoff;
pub(crate) mod runner;
pub(crate) mod work_queue;
pub(crate) mod write;
pub(crate) mod write_error;
