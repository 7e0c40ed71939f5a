//! Sockets of the agent that outlive it, such as those of cluster DNS. The forwarder does not use them. While there is
//! no agent, clients wait in their buffers.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use serde::{Deserialize, Serialize};

use crate::frontend::namespaces::SocketNamespaces;
use crate::protocol::rules::Protocol;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeptSocketKey {
    pub(crate) protocol: Protocol,
    pub(crate) address: SocketAddr,
    pub(crate) in_service_namespace: bool,
}

#[derive(Debug, Default)]
pub(crate) struct KeptSockets(Vec<(KeptSocketKey, OwnedFd)>);

impl KeptSockets {
    /// Returns the socket that was opened before, or opens it.
    pub(crate) fn get_or_open(
        &mut self,
        key: KeptSocketKey,
        namespaces: &SocketNamespaces,
    ) -> io::Result<OwnedFd> {
        if let Some((_, socket)) = self.0.iter().find(|(existing, _)| *existing == key) {
            return socket.try_clone();
        }
        let socket = namespaces.open_socket(key.protocol, key.address, key.in_service_namespace)?;
        let copy = socket.try_clone()?;
        self.0.push((key, socket));
        Ok(copy)
    }

    /// Keeps a socket that an earlier forwarder has opened.
    pub(crate) fn add(&mut self, key: KeptSocketKey, socket: OwnedFd) {
        self.0.retain(|(existing, _)| *existing != key);
        self.0.push((key, socket));
    }

    /// Closes the sockets in the namespace of the cluster IPs, because another one has replaced it.
    pub(crate) fn close_service_sockets(&mut self) {
        self.0.retain(|(key, _)| !key.in_service_namespace);
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &(KeptSocketKey, OwnedFd)> {
        self.0.iter()
    }
}
