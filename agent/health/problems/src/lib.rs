//! Finds what does not work in a cluster, and tells the owner what to do.
//!
//! ```text
//!     API objects ──▶ rows ──▶ cluster cache ─┐
//!     reports of the nodes ──▶ machine cache ─┼▶ rules ──▶ collector ──▶ problems, the worst first
//!     Raft status, time ──────────────────────┘    └─ diagnosis
//! ```
//!
//! The `rules` detect by outcome: they find that a workload, a Job or a claim does not work, whatever the reason. The
//! `diagnosis` explains by cause, and names a cause only if the objects prove it.
//!
//! **Invariants:** the crate does no I/O and reads no clock; headlines, explanations and remedies contain only names,
//! numbers and the agent's own words.

pub mod cluster_cache;
mod collector;
mod diagnosis;
pub mod machines;
mod object_key;
mod problem_list;
pub mod rows;
mod rules;
pub mod text;
pub mod usage;

pub use collector::{AffectedObject, ClusterProblem};
pub use diagnosis::{Diagnosis, MachineCondition};
pub use object_key::ObjectKey;
pub use problem_list::build_problem_list;
pub use rules::{EventIndex, MAX_PROBLEMS, explain_pod, explain_pod_by_node, needs_stored_volumes};
