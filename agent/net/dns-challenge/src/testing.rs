//! Mocks of a name server and of the providers' APIs. Each runs in the caller's async runtime until it is dropped.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod cloudflare;
mod duckdns;
mod name_server;

use std::net::IpAddr;

use axum::Router;
use tokio::{net::TcpListener, task::JoinSet};

pub use cloudflare::MockCloudflare;
pub use duckdns::MockDuckDns;
pub use name_server::MockNameServer;

pub const MOCK_TOKEN: &str = "token-that-may-edit-records-0123456789ab";
/// A Cloudflare token without the permission DNS:Edit.
pub const MOCK_READ_ONLY_TOKEN: &str = "token-that-may-only-read-0123456789abcde";

/// Returns the URL of a new server, and its task.
pub(crate) async fn serve_http(address: IpAddr, router: Router) -> (String, JoinSet<()>) {
    let listener = TcpListener::bind((address, 0)).await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let mut task = JoinSet::new();
    task.spawn(async { axum::serve(listener, router).await.unwrap() });
    (url, task)
}
