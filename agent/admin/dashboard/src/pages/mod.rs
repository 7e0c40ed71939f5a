//! Renders the pages as HTML.

pub(crate) mod chart;
pub(crate) mod handler;
pub(crate) mod login_page;
pub(crate) mod pod_page;
pub(crate) mod render;
pub(crate) mod rendered_sections;
pub(crate) mod text;
