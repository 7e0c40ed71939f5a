//! Opens and closes listeners so that they match the rules and the addresses of the node. Only what a change affects
//! is looked at.

use crate::frontend::namespaces::SocketNamespaces;
use crate::frontend::socket_binding::{ReservedAddresses, SocketBinding, socket_bindings};
use crate::frontend::state::FrontendState;
use crate::protocol::rules::{ForwardingRule, Frontend, Protocol};
use crate::protocol::settings::ForwarderSettings;
use crate::protocol::{BindFailure, RuleChanges};
use crate::udp::flows::AdoptedUdpFlow;
use crate::worker::forwarder_shared::ForwarderShared;
use crate::worker::pool::{UdpListenerId, WorkerPool};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// A frontend with its open sockets.
#[derive(Debug)]
pub(crate) struct FrontendListener {
    pub(crate) state: Arc<FrontendState>,
    is_external: bool,
    pub(crate) sockets: BTreeMap<SocketBinding, ListenerId>,
    /// Whether each address of the node needs its own socket, because another program uses the port on one of them.
    needs_socket_per_address: bool,
}

/// An open socket that workers watch.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ListenerId {
    Tcp(u32),
    Udp(UdpListenerId),
}

/// All frontends of this node.
#[derive(Debug, Default)]
pub(crate) struct FrontendListeners {
    pub(crate) frontends: BTreeMap<Frontend, FrontendListener>,
    reserved_addresses: ReservedAddresses,
    /// Frontends of which at least one address could not be bound.
    failures: BTreeMap<Frontend, BindFailure>,
}

impl FrontendListeners {
    /// Changes rules, opens and closes listeners accordingly, and tries again to bind the addresses that failed
    /// before. Returns all addresses that cannot be bound now.
    pub(crate) fn apply_changes(
        &mut self,
        changes: RuleChanges,
        shared: &Arc<ForwarderShared>,
        pool: &mut WorkerPool,
        namespaces: &SocketNamespaces,
    ) -> Vec<BindFailure> {
        let settings = shared.settings();
        let mut removed: Vec<Frontend> = changes.removed;
        if changes.replaces_all {
            let kept: BTreeSet<Frontend> = changes.rules.iter().map(|(frontend, _)| *frontend).collect();
            removed.extend(self.frontends.keys().filter(|frontend| !kept.contains(frontend)));
        }
        let mut affected: BTreeSet<Frontend> = self.failures.keys().copied().collect();
        for frontend in removed {
            if let Some(listener) = self.frontends.remove(&frontend) {
                listener.sockets.into_values().for_each(|socket| close_listener(socket, pool));
                if self.reserved_addresses.set(&frontend, listener.is_external, false, &settings) {
                    affected.extend(self.node_ports_like(&frontend));
                }
            }
            self.failures.remove(&frontend);
        }
        for (frontend, rule) in changes.rules {
            let is_external = rule.is_external;
            self.set_rule(frontend, rule, shared);
            affected.insert(frontend);
            if self.reserved_addresses.set(&frontend, is_external, true, &settings) {
                affected.extend(self.node_ports_like(&frontend));
            }
        }
        self.update_sockets(&affected, &settings, pool, namespaces);
        self.failures.values().cloned().collect()
    }

    /// Sets a rule without opening its sockets.
    pub(crate) fn set_rule(&mut self, frontend: Frontend, rule: ForwardingRule, shared: &ForwarderShared) {
        let is_external = rule.is_external;
        match self.frontends.get_mut(&frontend) {
            Some(listener) => {
                listener.is_external = is_external;
                listener.state.set_rule(rule);
            }
            None => {
                let traffic = shared.traffic(frontend.protocol).clone();
                let state = Arc::new(FrontendState::new(frontend, rule, traffic));
                let sockets = BTreeMap::new();
                let listener =
                    FrontendListener { state, is_external, sockets, needs_socket_per_address: false };
                self.frontends.insert(frontend, listener);
            }
        }
    }

    /// Opens and closes sockets after a change of the settings.
    pub(crate) fn apply_settings(
        &mut self,
        settings: &ForwarderSettings,
        pool: &mut WorkerPool,
        namespaces: &SocketNamespaces,
    ) {
        self.reserved_addresses = ReservedAddresses::default();
        for (frontend, listener) in &self.frontends {
            self.reserved_addresses.set(frontend, listener.is_external, true, settings);
        }
        let all_frontends = self.frontends.keys().copied().collect();
        self.update_sockets(&all_frontends, settings, pool, namespaces);
    }

    /// Closes the sockets in the namespace of the cluster IPs, because another one has replaced it.
    pub(crate) fn close_service_sockets(&mut self, pool: &WorkerPool) {
        for listener in self.frontends.values_mut() {
            let sockets = std::mem::take(&mut listener.sockets).into_iter();
            let (outdated_sockets, kept_sockets): (BTreeMap<_, _>, _) =
                sockets.partition(|(binding, _)| binding.in_service_namespace);
            listener.sockets = kept_sockets;
            outdated_sockets.into_values().for_each(|socket| close_listener(socket, pool));
        }
    }

    /// Adds an open socket of an earlier process, with its flows.
    pub(crate) fn adopt_socket(
        &mut self,
        frontend: &Frontend,
        binding: SocketBinding,
        socket: OwnedFd,
        udp_flows: Vec<AdoptedUdpFlow>,
        pool: &mut WorkerPool,
    ) {
        if let Some(listener) = self.frontends.get_mut(frontend)
            && let Some(id) = watch_listener(socket, &listener.state, udp_flows, pool)
        {
            listener.needs_socket_per_address |=
                frontend.address.ip().is_unspecified() && binding.address != frontend.address;
            listener.sockets.insert(binding, id);
        }
    }

    /// The frontends for all addresses of the node with the same protocol and port.
    fn node_ports_like(&self, frontend: &Frontend) -> Vec<Frontend> {
        let all_addresses: [IpAddr; 2] = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
        all_addresses
            .map(|ip| Frontend { address: SocketAddr::new(ip, frontend.address.port()), ..*frontend })
            .into_iter()
            .filter(|node_port| self.frontends.contains_key(node_port))
            .collect()
    }

    fn update_sockets(
        &mut self,
        affected: &BTreeSet<Frontend>,
        settings: &ForwarderSettings,
        pool: &mut WorkerPool,
        namespaces: &SocketNamespaces,
    ) {
        let Self { frontends, reserved_addresses, failures } = self;
        let needed_bindings = |frontend: &Frontend, listener: &FrontendListener| {
            let per_address = listener.needs_socket_per_address;
            socket_bindings(frontend, listener.is_external, per_address, settings, reserved_addresses)
        };
        // All old sockets are closed first, because new ones may need their addresses.
        for frontend in affected {
            if let Some(listener) = frontends.get_mut(frontend) {
                let bindings = needed_bindings(frontend, listener);
                let is_surplus = |binding: &SocketBinding| !bindings.contains(binding);
                let surplus: Vec<SocketBinding> =
                    listener.sockets.keys().copied().filter(is_surplus).collect();
                for binding in surplus {
                    if let Some(socket) = listener.sockets.remove(&binding) {
                        close_listener(socket, pool);
                    }
                }
            }
        }
        for frontend in affected {
            let Some(listener) = frontends.get_mut(frontend) else { continue };
            let mut failure = None;
            let mut missing = needed_bindings(frontend, listener);
            missing.retain(|binding| !listener.sockets.contains_key(binding));
            while let Some(binding) = missing.pop_first() {
                match open_listener(&binding, &listener.state, pool, namespaces) {
                    Ok(id) => {
                        listener.sockets.insert(binding, id);
                    }
                    // Another program uses the port on one address. The other addresses can still be served.
                    Err(error)
                        if binding.address.ip().is_unspecified()
                            && error.kind() == io::ErrorKind::AddrInUse
                            && !listener.needs_socket_per_address =>
                    {
                        listener.needs_socket_per_address = true;
                        missing = needed_bindings(frontend, listener);
                    }
                    Err(error) => {
                        failure.get_or_insert(BindFailure::new(*frontend, binding.address, &error));
                    }
                }
            }
            match failure {
                // If no address could be bound, the failure is about the whole frontend.
                Some(failure) if listener.sockets.is_empty() => {
                    failures.insert(*frontend, BindFailure { address: frontend.address, ..failure });
                }
                Some(failure) => {
                    failures.insert(*frontend, failure);
                }
                None => {
                    failures.remove(frontend);
                }
            }
        }
    }
}

fn close_listener(id: ListenerId, pool: &WorkerPool) {
    match id {
        ListenerId::Tcp(id) => pool.remove_tcp_listener(id),
        ListenerId::Udp(id) => pool.remove_udp_listener(id),
    }
}

fn open_listener(
    binding: &SocketBinding,
    state: &Arc<FrontendState>,
    pool: &mut WorkerPool,
    namespaces: &SocketNamespaces,
) -> io::Result<ListenerId> {
    let socket =
        namespaces.open_socket(state.frontend.protocol, binding.address, binding.in_service_namespace)?;
    watch_listener(socket, state, Vec::new(), pool)
        .ok_or_else(|| io::Error::other("the socket cannot be watched"))
}

fn watch_listener(
    socket: OwnedFd,
    state: &Arc<FrontendState>,
    udp_flows: Vec<AdoptedUdpFlow>,
    pool: &mut WorkerPool,
) -> Option<ListenerId> {
    match state.frontend.protocol {
        Protocol::Tcp => Some(ListenerId::Tcp(pool.add_tcp_listener(socket, state.clone()))),
        Protocol::Udp => pool.add_udp_listener(socket, state.clone(), udp_flows).map(ListenerId::Udp),
    }
}
