//! Finds out whether a node writes enough to wear out its SD card within two years, and what writes the most.
//!
//! The input is the kernel's counters of the card, of cgroups and of threads. The caller saves the [`WearRecord`] while the
//! node writes too much, so that a reboot or a power loss does not end the problem.

mod card;
mod counters;
mod fault;
mod record;

pub use card::SdCard;
pub use counters::{CardWriter, WriteCounters, WritingWorkload};
pub use fault::describe_wear;
pub use record::{DailyWrites, SAMPLES_PER_DAY, WearRecord};
