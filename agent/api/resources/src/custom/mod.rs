//! Kinds that a CustomResourceDefinition (CRD) defines: their descriptors, defaults, pruning and validation.

mod accepted_names;
pub mod conversion;
pub(crate) mod definition;
mod descriptors;
pub(crate) mod json_path;
pub(crate) mod openapi;
mod printer_columns;
mod prune;
mod stored_definition;
mod structural;
mod structural_completeness;
#[cfg(test)]
mod tests;
mod validate;
mod validation_rules;
mod version;

pub use accepted_names::update_crd_status;
pub use definition::{CRD_CLEANUP_FINALIZER, CRD_GROUP, CRD_PLURAL, with_cleanup_finalizer};
pub use descriptors::served_descriptors;
pub use version::CustomResourceVersion;
