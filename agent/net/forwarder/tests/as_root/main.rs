//! Tests of the forwarder with real clients and servers. Each test runs in its own network namespace.
#![allow(missing_docs, clippy::unwrap_used)]

mod common;
mod handover;
mod tcp;
mod udp;
