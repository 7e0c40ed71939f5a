//! Decides which values apply, and what the owner is told.

pub(crate) mod faults;
pub(crate) mod next_spec;
pub(crate) mod node_values;
pub(crate) mod status;
#[cfg(test)]
mod tests;
