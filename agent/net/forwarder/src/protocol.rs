//! The messages between the agent and the forwarder. Each request has one response.
//!
//! Agent and forwarder can have different versions. Fields are only added, and a receiver ignores those that it does
//! not know. A forwarder responds to an unknown request with `Failed`.

pub(crate) mod client;
pub(crate) mod forwarder_end;
pub(crate) mod launcher;
pub(crate) mod message_stream;
pub(crate) mod rules;
pub(crate) mod settings;

use crate::frontend::counters::TrafficStatistics;
use crate::protocol::rules::{ForwardingRule, Frontend, Protocol};
use crate::protocol::settings::ForwarderSettings;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::SocketAddr;

/// The version of this protocol. It increases when a forwarder can no longer work with an older agent or forwarder.
pub(crate) const PROTOCOL_VERSION: u32 = 1;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ForwarderRequest {
    /// Responds with `Identity`.
    Identify,
    /// Carries the network namespace of the cluster IPs, if there is one.
    Configure(ForwarderSettings),
    /// Responds with `RulesChanged`.
    ChangeRules(RuleChanges),
    /// Responds with `Statistics`.
    ReadStatistics,
    /// Opens a socket that outlives the agent, and responds with `Done` and the socket. Carries the network namespace
    /// in which it is bound, if that is not the node's.
    OpenSocket { protocol: Protocol, address: SocketAddr },
    /// Keeps a socket that an earlier forwarder has opened. Carries it, and the namespace as `OpenSocket`.
    KeepSocket { protocol: Protocol, address: SocketAddr },
    /// Sends everything to the next forwarder, and ends.
    TakeOver,
    /// Closes all connections and ends.
    Stop,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ForwarderResponse {
    Identity { version: u32, process: u32 },
    Done,
    RulesChanged { failures: Vec<BindFailure> },
    Statistics(ForwarderStatistics),
    Failed { error: String },
}

/// Changes of the rules. An empty change only tries again to bind the addresses that failed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RuleChanges {
    /// New and changed rules.
    pub rules: Vec<(Frontend, ForwardingRule)>,
    pub removed: Vec<Frontend>,
    /// Whether all frontends without a rule in this change are removed.
    pub replaces_all: bool,
}

/// An address that could not be bound.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BindFailure {
    pub frontend: Frontend,
    /// The address that could not be bound. If the frontend stands for all addresses of the node, this can be a single
    /// one of them.
    pub address: SocketAddr,
    pub error: String,
    /// Whether another program uses the address.
    pub is_in_use: bool,
}

impl BindFailure {
    pub(crate) fn new(frontend: Frontend, address: SocketAddr, error: &io::Error) -> Self {
        let is_in_use = error.kind() == io::ErrorKind::AddrInUse;
        Self { frontend, address, error: error.to_string(), is_in_use }
    }
}

/// What the forwarder has done since it was first started, including the processes from which it has taken over.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ForwarderStatistics {
    pub tcp: TrafficStatistics,
    pub udp: TrafficStatistics,
    /// Bytes that were forwarded over TCP in both directions.
    pub tcp_bytes: u64,
    pub frontends: Vec<FrontendStatistics>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FrontendStatistics {
    pub frontend: Frontend,
    pub traffic: TrafficStatistics,
    /// The addresses on which the forwarder listens.
    pub listeners: Vec<SocketAddr>,
    pub endpoints: Vec<EndpointStatistics>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointStatistics {
    pub address: SocketAddr,
    pub open_connections: u64,
    /// Whether the endpoint is avoided, because a connection to it has just failed.
    pub has_failed: bool,
}
