//! What drivers have mounted or may have mounted on this node: on disk, and in memory.

pub(crate) mod record;
pub(crate) mod table;
