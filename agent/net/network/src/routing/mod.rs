//! Routes between nodes, and to the addresses of services.

pub(crate) mod external_ports;
pub(crate) mod local_routes;
pub(crate) mod paths;
pub(crate) mod peers;
pub(crate) mod routes;
pub(crate) mod routing_rules;
pub(crate) mod vxlan;
pub(crate) mod wireguard;
