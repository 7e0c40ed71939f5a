//! The main thread: requests of the agent, and the handover to a successor.

pub(crate) mod control_loop;
pub(crate) mod handover;
pub(crate) mod kept_sockets;
pub(crate) mod service_forwarder;
