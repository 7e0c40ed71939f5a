//! Renders the pages as HTML. The templates escape all text from the cluster.

pub(crate) mod certificates_page;
pub(crate) mod chart;
pub(crate) mod chart_panel;
pub(crate) mod error_page;
pub(crate) mod frame;
pub(crate) mod handler;
pub(crate) mod log;
pub(crate) mod login_page;
pub(crate) mod node_page;
pub(crate) mod overview_page;
pub(crate) mod pod_page;
pub(crate) mod setup_page;
pub(crate) mod workload_page;
