//! Finds the objects in the files of a repository, and says what it cannot see.

pub(crate) mod hidden_values;
pub(crate) mod kustomizations;
pub(crate) mod manifest_files;
pub(crate) mod releases;
