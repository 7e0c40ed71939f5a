//! Test support that keeps released interfaces compatible and documented. Each program's unit tests call it,
//! so this crate does not depend on the programs.
//!
//! `configuration_docs` compares the manual with the settings that a program accepts.
//! `metrics_docs` does the same for `docs/reference/metrics.md`.
//! `recorded_interfaces` checks that a program still accepts what is recorded in `fixtures/`. `manual_page` generates the
//! manual page of a program. `schema_fields` lists the fields of a kind, for tests that none of them is ignored.

pub mod configuration_docs;
#[cfg(test)]
mod environment_variables;
pub mod manual_page;
pub mod metrics_docs;
pub mod recorded_interfaces;
pub mod schema_fields;
#[cfg(test)]
mod source_files;
