//! The sources of what the pages show.

pub(crate) mod monitoring;
pub(crate) mod page_data;
