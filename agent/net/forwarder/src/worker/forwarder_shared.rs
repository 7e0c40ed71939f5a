//! The state that the workers and the control thread share.

use crate::frontend::counters::TrafficCounters;
use crate::frontend::state::FrontendState;
use crate::protocol::rules::Protocol;
use crate::protocol::settings::ForwarderSettings;
use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use parking_lot::RwLock;

/// What the workers and the control thread share.
#[derive(Debug, Default)]
pub(crate) struct ForwarderShared {
    settings: RwLock<Arc<ForwarderSettings>>,
    tcp_listeners: RwLock<HashMap<u32, Arc<TcpListener>>>,
    tcp_traffic: Arc<TrafficCounters>,
    udp_traffic: Arc<TrafficCounters>,
    /// The number of TCP clients, including those that are not connected to an endpoint yet.
    pub(crate) tcp_clients: AtomicUsize,
    pub(crate) udp_flows: AtomicUsize,
    /// Bytes that were forwarded over TCP in both directions.
    pub(crate) tcp_bytes: AtomicU64,
}

#[derive(Debug)]
pub(crate) struct TcpListener {
    pub(crate) socket: OwnedFd,
    pub(crate) frontend: Arc<FrontendState>,
}

impl ForwarderShared {
    pub(crate) fn settings(&self) -> Arc<ForwarderSettings> {
        self.settings.read().clone()
    }

    pub(crate) fn set_settings(&self, settings: ForwarderSettings) {
        *self.settings.write() = Arc::new(settings);
    }

    pub(crate) fn traffic(&self, protocol: Protocol) -> &Arc<TrafficCounters> {
        match protocol {
            Protocol::Tcp => &self.tcp_traffic,
            Protocol::Udp => &self.udp_traffic,
        }
    }

    pub(crate) fn tcp_listener(&self, id: u32) -> Option<Arc<TcpListener>> {
        self.tcp_listeners.read().get(&id).cloned()
    }

    pub(crate) fn add_tcp_listener(&self, id: u32, listener: Arc<TcpListener>) {
        self.tcp_listeners.write().insert(id, listener);
    }

    pub(crate) fn remove_tcp_listener(&self, id: u32) -> Option<Arc<TcpListener>> {
        self.tcp_listeners.write().remove(&id)
    }
}
