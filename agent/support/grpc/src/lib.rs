//! gRPC for the kubelet's plugins and probes: `tonic` on single connections of `hyper`, with messages of `prost`.
//!
//! The crates `tonic-prost` and `tonic-build` are not used, because they need a newer `prost` than `raft` does.

mod authority;
mod client;
mod codec;
mod server;

pub use client::{GrpcConnection, GrpcError, call_socket};
pub use codec::{decode_message, encode_message};
pub use server::{GrpcService, bind_socket, serve};
pub use tonic::{Code, Status};
