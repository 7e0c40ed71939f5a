//! Addresses of the local network that one node holds at a time: the cluster address, and those of load balancers.
//!
//! The agent publishes an [`AddressPlan`], and [`run_address_election`] decides with the other nodes of the same link
//! which of them holds each address. They use neither the API nor Raft for that, so addresses also move while the cluster
//! has no majority. Nothing is written to disk. [`AddressSection`] checks and publishes the addresses that the owner chooses.
//!
//! This is not VRRP, whose nodes both keep an address if they cannot hear each other, and move it whenever an agent
//! restarts. `docs/internals/network.md` describes the protocol.

mod address_check;
mod commands;
mod duplicate_address;
mod election;
mod error;
mod frames;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod link;
mod link_sockets;
mod message;
mod neighbours;
mod node_task;
mod plan;
mod runner;
mod settings;

pub use address_check::{ensure_addresses_are_free, find_reserved_addresses, find_silent_router};
pub use duplicate_address::defend_node_address;
pub use error::AddressError;
pub use frames::MacAddress;
pub use node_task::{FloatingAddressTask, FloatingAddresses, NodeDeparture};
pub use plan::{AddressKind, AddressPlan, AddressStatus, AddressStatuses, PlannedAddress, Suitability};
pub use runner::{ElectionConfig, run_address_election};
pub use settings::{AddressSection, AddressSettingsError};
