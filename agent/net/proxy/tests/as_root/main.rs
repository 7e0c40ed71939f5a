//! Tests of the service proxy with a forwarder and real connections. Each test runs in its own network namespace.
#![allow(missing_docs, clippy::unwrap_used)]

#[path = "../../../forwarder/tests/as_root/common/mod.rs"]
mod common;
mod watch;
