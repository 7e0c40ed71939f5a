//! Forwards TCP connections and UDP datagrams from the addresses of Services to their endpoints. It runs as a
//! process of its own, `bramble forwarder`, so that it outlives the agent.
//!
//! ```text
//!     agent (crate `proxy`) ── rules ──▶ Unix socket ── control thread ── opens and closes listeners
//!                                                            │
//!     client ◀──────── worker thread for each core (epoll) ──┴──▶ endpoint, selected by EndpointBalancer
//! ```
//!
//! The process knows nothing of Kubernetes. The agent finds or starts it with a [`ForwarderLauncher`], and sends
//! [`ForwarderSettings`] and [`ForwardingRule`]s. While there is no agent, it continues with the last ones.
//!
//! After an upgrade, the agent starts the new program, which takes over everything from the old process:
//! listeners, open connections with the bytes under way, UDP flows and the endpoints of clients with session
//! affinity. Messages are JSON, and unknown fields are ignored, so versions can differ.
//!
//! An idle connection needs about 100 bytes. Buffers and pipes are used only while data is under way. Small
//! messages are copied, bulk data stays in the kernel (splice(2)).
//!
//! Nothing is stored on disk. If the process is killed, the agent starts it again and sends all rules.

mod client;
mod client_address;
mod control_loop;
mod counters;
mod deadline_queue;
mod endpoint_balancer;
mod event_source;
mod forwarder_end;
mod forwarder_shared;
mod frontend_listeners;
mod frontend_state;
mod handover;
mod health_check;
mod kept_sockets;
mod launcher;
mod listening_socket;
mod message_stream;
mod namespaces;
mod pending_connection;
mod pipe_pool;
mod protocol;
mod proxy_protocol;
mod rules;
mod service_forwarder;
mod settings;
mod slot_table;
mod socket_binding;
mod tcp_clients;
mod tcp_transfer;
mod udp_activity;
mod udp_flows;
mod worker;
mod worker_pool;

pub use client::{ForwarderConnection, ForwarderError};
pub use control_loop::run_forwarder;
pub use counters::TrafficStatistics;
pub use forwarder_end::stop_forwarder;
pub use launcher::ForwarderLauncher;
pub use protocol::{BindFailure, EndpointStatistics, ForwarderStatistics, FrontendStatistics, RuleChanges};
pub use rules::{ForwardingRule, Frontend, Protocol};
pub use settings::{ForwarderSettings, mark_of_pod_address};
