//! Tells users what is served and what fails.

pub(crate) mod failure_reporter;
pub(crate) mod metrics;
pub(crate) mod port_holder;
pub(crate) mod service_report;
pub(crate) mod target_ports;
