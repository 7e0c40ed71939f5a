//! Forwards TCP connections and UDP datagrams from the addresses of Services to their endpoints. It runs as a
//! process of its own, `bramble forwarder`, so that it outlives the agent.
//!
//! The workers use epoll directly instead of `tokio`, so that the whole state of a connection can be handed to the
//! next process.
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

mod control;
mod frontend;
mod protocol;
mod tcp;
mod udp;
mod worker;

pub use control::control_loop::run_forwarder;
pub use frontend::counters::TrafficStatistics;
pub use protocol::client::{ForwarderConnection, ForwarderError};
pub use protocol::forwarder_end::stop_forwarder;
pub use protocol::launcher::ForwarderLauncher;
pub use protocol::rules::{ForwardingRule, Frontend, Protocol};
pub use protocol::settings::{ForwarderSettings, mark_of_hidden_clients, mark_of_pod_address};
pub use protocol::{BindFailure, EndpointStatistics, ForwarderStatistics, FrontendStatistics, RuleChanges};
