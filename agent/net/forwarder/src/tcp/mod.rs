//! Forwards TCP connections.

pub(crate) mod clients;
pub(crate) mod deadline_queue;
pub(crate) mod health_check;
pub(crate) mod pending_connection;
pub(crate) mod pipe_pool;
pub(crate) mod proxy_protocol;
pub(crate) mod transfer;
