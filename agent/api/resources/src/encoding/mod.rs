//! The encodings of objects: JSON, YAML and protobuf.

pub mod field_mask;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
pub(crate) mod json;
pub mod object_text;
pub mod protobuf;
pub mod yaml;
pub mod zero_fields;
