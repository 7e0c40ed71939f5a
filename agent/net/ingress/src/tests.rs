//! Tests of the proxy with real clients and applications.

mod fixture;
mod gateways;
mod ingresses;
mod limits;
mod messages;
mod protocols;
mod restarts;
