//! The vocabulary that all reporters and readers of problems share: kinds, severities and remedies.

mod command;
mod delay;
mod kind;
mod remedy;

pub use command::{CommandArgument, OwnerInput, RemedyCommand};
pub use delay::{problem_clock_speed, scale_problem_delay};
pub use kind::{ProblemKind, ProblemSeverity};
pub use remedy::{PhysicalTask, Remedy, RemedyAction, RemedyStep, as_sentence};
