//! Loads small BPF programs and attaches them to cgroups of version 2, where they decide about the processes in
//! the cgroup and below it. The programs are written as instructions, so no compiler is needed.
//!
//! The crate `aya` would need a BPF compiler in the build.
//!
//! The kernel keeps an attached program, and the maps that it uses, for as long as the cgroup exists. Neither
//! depends on the process that loaded it.

mod assembler;
mod instruction;
mod map;
mod program;
mod syscall;

pub use crate::assembler::Assembler;
pub use crate::instruction::{Function, Instruction, Register};
pub use crate::map::{Map, MapKind};
pub use crate::program::{AttachMode, Hook, Program, detach_program};
