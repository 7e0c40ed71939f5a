//! Serves the status page's port while this node is in no cluster.

use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;

use agent_socket::{PUBLIC_FAILURE_FILE, PUBLIC_MISTAKES_FILE};
use anyhow::Result;
use axum::Router;
use axum::extract::Request;
use axum::response::Response;
use bramble_control_plane::peers::http_port::HttpPort;
use dashboard::{NodeSetupFacts, OutsideVisitor};
use home_network::HomeNetwork;
use rustls::server::{NoClientAuth, ResolvesServerCertUsingSni};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::config::AgentConfig;
use crate::ports::listeners::listen_on_all_addresses;

/// Serves the page until it is dropped.
pub struct SetupPort {
    socket: OwnedFd,
    _shutdown: DropGuard,
}

impl SetupPort {
    pub fn start(config: Arc<AgentConfig>) -> Result<Self> {
        let listener = listen_on_all_addresses(config.status_port)?;
        let (socket, shutdown) = (listener.as_fd().try_clone_to_owned()?, CancellationToken::new());
        // The node has no certificate yet, so each handshake fails.
        let tls =
            tls_trust::server_config(Arc::new(NoClientAuth), Arc::new(ResolvesServerCertUsingSni::new()))?;
        let port = HttpPort {
            listener,
            purpose: "setup-page",
            tls: watch::channel(Arc::new(tls)).1,
            shutdown: shutdown.clone(),
        };
        sys::spawn_boxed(port.serve(move |client| {
            let (config, visitor) = (config.clone(), client.address);
            Router::new().fallback(move |request| answer_request(config, visitor, request))
        }));
        Ok(Self { socket, _shutdown: shutdown.drop_guard() })
    }

    /// Returns the port for the status pages. This page keeps answering while the node joins, which can take minutes.
    pub fn share_listener(&self) -> std::io::Result<TcpListener> {
        TcpListener::from_std(self.socket.try_clone()?.into())
    }
}

async fn answer_request(config: Arc<AgentConfig>, visitor: IpAddr, mut request: Request) -> Response {
    let addresses = network::list_machine_addresses().await.unwrap_or_default();
    let home =
        HomeNetwork { networks: pod_network::select_own_networks(&addresses, &[]), ..HomeNetwork::default() };
    if !home.is_home_request(visitor, request.headers(), |_| false) {
        request.extensions_mut().insert(OutsideVisitor);
    }
    let mut mistakes = String::new();
    for file in [PUBLIC_MISTAKES_FILE, PUBLIC_FAILURE_FILE] {
        mistakes += &tokio::fs::read_to_string(Path::new("/").join(file)).await.unwrap_or_default();
    }
    let facts = NodeSetupFacts {
        name: config.node_name_or_hostname(),
        address: node_address::own_address(config.address).await.ok(),
        board: machine_monitor::read_board_model(Path::new("/")),
        mistakes: mistakes.lines().map(str::to_owned).collect(),
    };
    dashboard::answer_without_cluster(facts, &request)
}
