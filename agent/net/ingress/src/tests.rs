//! Tests of the proxy with real clients and applications.

mod faults;
mod fixture;
mod gateways;
mod ingresses;
mod limits;
mod messages;
mod protocols;
mod restarts;
