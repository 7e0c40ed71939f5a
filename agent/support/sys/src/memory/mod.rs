//! Controls which pages of this process stay in memory.

pub(crate) mod code_lock;
pub mod heap_trim;
