//! The controllers of nodes: their pod ranges, and what happens when they fail.

pub(crate) mod conditions;
pub(crate) mod ipam;
pub(crate) mod lifecycle;
pub(crate) mod taints;
