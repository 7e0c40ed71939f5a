//! Forwards UDP datagrams.

pub(crate) mod activity;
pub(crate) mod flows;
