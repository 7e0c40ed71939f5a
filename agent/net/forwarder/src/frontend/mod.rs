//! The addresses at which clients arrive, and the choice of their endpoints.

pub(crate) mod client_address;
pub(crate) mod counters;
pub(crate) mod endpoint_balancer;
pub(crate) mod listeners;
pub(crate) mod listening_socket;
pub(crate) mod namespaces;
pub(crate) mod socket_binding;
pub(crate) mod state;
