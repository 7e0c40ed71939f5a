//! Files and programs of the build machine.

pub(crate) mod atomic_file;
pub mod hash;
pub mod programs;
pub mod tool_lock;
pub mod toolchain;
