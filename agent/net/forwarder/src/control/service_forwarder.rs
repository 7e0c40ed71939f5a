//! The control thread's view of the forwarder: its settings, listeners and workers.

use crate::control::kept_sockets::{KeptSocketKey, KeptSockets};
use crate::frontend::listeners::FrontendListeners;
use crate::frontend::namespaces::SocketNamespaces;
use crate::protocol::rules::Protocol;
use crate::protocol::settings::ForwarderSettings;
use crate::protocol::{
    BindFailure, EndpointStatistics, ForwarderStatistics, FrontendStatistics, RuleChanges,
};
use crate::worker::Worker;
use crate::worker::forwarder_shared::ForwarderShared;
use crate::worker::pool::{WorkerPool, create_workers};
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

#[derive(Debug)]
pub(crate) struct ServiceForwarder {
    pub(crate) shared: Arc<ForwarderShared>,
    pub(crate) listeners: FrontendListeners,
    pub(crate) pool: WorkerPool,
    pub(crate) namespaces: SocketNamespaces,
    pub(crate) kept_sockets: KeptSockets,
}

impl ServiceForwarder {
    /// Starts without any rule, in the network namespace of the calling thread.
    pub(crate) fn new(namespaces: SocketNamespaces) -> io::Result<Self> {
        let shared = Arc::new(ForwarderShared::default());
        let workers = create_workers(&shared)?;
        Self::with_workers(shared, workers, namespaces)
    }

    pub(crate) fn with_workers(
        shared: Arc<ForwarderShared>,
        workers: Vec<Worker>,
        namespaces: SocketNamespaces,
    ) -> io::Result<Self> {
        Ok(Self {
            namespaces,
            pool: WorkerPool::start(shared.clone(), workers)?,
            shared,
            listeners: FrontendListeners::default(),
            kept_sockets: KeptSockets::default(),
        })
    }

    pub(crate) fn configure(
        &mut self,
        settings: ForwarderSettings,
        service_namespace: Option<OwnedFd>,
    ) -> io::Result<()> {
        self.set_service_namespace(service_namespace)?;
        if *self.shared.settings() != settings {
            self.shared.set_settings(settings.clone());
            self.listeners.apply_settings(&settings, &mut self.pool, &self.namespaces);
        }
        Ok(())
    }

    fn set_service_namespace(&mut self, namespace: Option<OwnedFd>) -> io::Result<()> {
        if self.namespaces.set_service(namespace)? {
            self.listeners.close_service_sockets(&self.pool);
            self.kept_sockets.close_service_sockets();
        }
        Ok(())
    }

    pub(crate) fn change_rules(&mut self, changes: RuleChanges) -> Vec<BindFailure> {
        self.listeners.apply_changes(changes, &self.shared, &mut self.pool, &self.namespaces)
    }

    /// Returns a socket that outlives the agent. `namespace` is that of the cluster IPs, or `None` for the node's.
    pub(crate) fn open_kept_socket(
        &mut self,
        protocol: Protocol,
        address: SocketAddr,
        namespace: Option<OwnedFd>,
    ) -> io::Result<OwnedFd> {
        let in_service_namespace = namespace.is_some();
        if in_service_namespace {
            self.set_service_namespace(namespace)?;
        }
        self.kept_sockets
            .get_or_open(KeptSocketKey { protocol, address, in_service_namespace }, &self.namespaces)
    }

    pub(crate) fn keep_socket(
        &mut self,
        protocol: Protocol,
        address: SocketAddr,
        socket: OwnedFd,
        namespace: Option<OwnedFd>,
    ) -> io::Result<()> {
        let in_service_namespace = namespace.is_some();
        if in_service_namespace {
            self.set_service_namespace(namespace)?;
        }
        self.kept_sockets.add(KeptSocketKey { protocol, address, in_service_namespace }, socket);
        Ok(())
    }

    pub(crate) fn statistics(&self) -> ForwarderStatistics {
        let now = Instant::now();
        let describe_frontend = |listener: &crate::frontend::listeners::FrontendListener| {
            let state = &listener.state;
            let mut endpoints: Vec<EndpointStatistics> = Vec::new();
            state.read_balancers(|balancer, _| {
                for (address, open_connections, has_failed) in balancer.endpoint_states(now) {
                    let open_connections = open_connections as u64;
                    match endpoints.iter_mut().find(|endpoint| endpoint.address == address) {
                        Some(endpoint) => {
                            endpoint.open_connections += open_connections;
                            endpoint.has_failed |= has_failed;
                        }
                        None => endpoints.push(EndpointStatistics { address, open_connections, has_failed }),
                    }
                }
            });
            FrontendStatistics {
                frontend: state.frontend,
                traffic: state.traffic.statistics(),
                listeners: listener.sockets.keys().map(|binding| binding.address).collect(),
                endpoints,
            }
        };
        ForwarderStatistics {
            tcp: self.shared.traffic(Protocol::Tcp).statistics(),
            udp: self.shared.traffic(Protocol::Udp).statistics(),
            tcp_bytes: self.shared.tcp_bytes.load(Ordering::Relaxed),
            frontends: self.listeners.frontends.values().map(describe_frontend).collect(),
        }
    }

    /// Ends all threads, and closes all sockets.
    pub(crate) fn stop(mut self) {
        drop(self.pool.stop());
    }
}
