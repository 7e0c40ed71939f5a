//! Label and field selectors.

pub mod field_selector;
pub mod label_selector;
