//! Tests of the proxy with real clients and applications.

mod fixture;
mod gateways;
mod ingresses;
mod protocols;
mod restarts;
