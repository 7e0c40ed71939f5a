//! Serves HTTP to clients, and forwards their requests to endpoints.

pub mod endpoint_connections;
pub mod endpoint_selector;
pub(crate) mod endpoint_stream;
pub(crate) mod error_page;
pub mod forwarded_headers;
pub mod host_resolver;
pub(crate) mod message_body;
pub(crate) mod pod_network;
pub mod port_listeners;
pub mod proxy_protocol;
pub mod request_handler;
pub mod request_host;
pub(crate) mod server_name;
