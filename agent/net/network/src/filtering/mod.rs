//! Packet-filter rules with nf_tables.

pub(crate) mod firewall;
pub(crate) mod ingress_rules;
pub(crate) mod masquerade;
pub mod nft;
pub(crate) mod pod_sources;
pub(crate) mod rule_watch;
pub(crate) mod tunnel_guard;
