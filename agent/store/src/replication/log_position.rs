//! Identifies an entry of the Raft log.

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LogPosition {
    pub index: u64,
    pub term: u64,
}
