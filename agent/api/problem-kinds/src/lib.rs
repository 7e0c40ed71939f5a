//! What all reporters and readers of problems share: the table of all kinds, severities, remedies, and the registry of a
//! node's faults. The crates in `agent/health` turn the faults into the list of problems.

mod command;
mod delay;
mod kind;
mod node_fault;
mod object_fault;
mod registry;
mod remedy;

pub use command::{CommandArgument, OwnerInput, RemedyCommand};
pub use delay::{problem_clock_speed, scale_problem_delay};
pub use kind::{ProblemKind, ProblemSeverity};
pub use node_fault::{FaultImpact, NodeFault};
pub use object_fault::{ObjectFault, PageSighting, UpdateImpact};
pub use registry::{FaultRegistry, ObjectFaultFinder, ObjectFaultReporter};
pub use remedy::{PhysicalTask, Remedy, RemedyAction, RemedyStep, as_sentence};
