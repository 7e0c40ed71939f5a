//! Unmodified clients: kubectl, helm and client libraries.

mod helm;
mod kubectl;
mod libraries;
mod session;
mod streams;
