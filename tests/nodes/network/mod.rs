//! The pod network, services, DNS and network policies.

mod caught_up;
mod client_addresses;
mod closed;
mod connect_redirect;
mod dnat;
pub mod dns;
mod dual_stack;
mod floating_addresses;
mod forwarder;
mod ingress_policies;
mod network_policy;
pub mod stop_file;
mod unreachable_nodes;
mod vpn;
mod wifi;
