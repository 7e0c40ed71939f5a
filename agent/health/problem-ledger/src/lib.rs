//! Remembers the problems of a cluster until they have ended, and keeps the history of 30 days.
//!
//! ```text
//!     rules ──▶ LedgerReport::apply_to ──▶ list of problems ──▶ page, info, notifications, update window
//!                      ▲                          │
//!                      └───── ProblemLedger ◀─────┘ only on the leader
//! ```
//!
//! The rules see only the present, so a problem also leaves their result when its reporter restarts or its pod is replaced.
//! The leader's [`ProblemLedger`] opens each problem that lasts, and closes it only after the thing has worked for a while.
//!
//! **Invariants:** the crate does no I/O and reads no clock; each lasting outage is opened; the [`LedgerRecord`] has to be written
//! only when something begins or ends; the wall clock decides nothing but the times in the history.

mod history;
mod ledger;
mod mutes;
mod report;

pub use history::{ClockReading, ClusterFact};
pub use ledger::{LedgerRecord, ProblemEnding, ProblemLedger};
pub use mutes::MutedProblems;
pub use report::{LedgerReport, RecoveryEvidence};
