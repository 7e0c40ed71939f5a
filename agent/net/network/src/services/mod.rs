//! What the service proxy needs from the kernel.

pub(crate) mod client_tunnel;
pub(crate) mod cluster_ip_namespace;
pub(crate) mod connect_program;
pub(crate) mod dnat;
pub(crate) mod ipv6_cluster_ips;
pub(crate) mod transparent_sockets;
