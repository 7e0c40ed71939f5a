//! The values that `server` reports as metrics and statistics. Only small counters are stored. Everything else is read
//! from the kernel for each request.

pub(crate) mod counters;
pub(crate) mod instrumented_runtime;
pub(crate) mod node_stats;
pub(crate) mod proc_files;
pub(crate) mod workload_usage;
