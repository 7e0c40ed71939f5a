//! Opens sockets in the network namespace of the cluster IPs. Entering a namespace needs `CAP_SYS_ADMIN`, so a thread
//! enters it once before the process is confined, and stays there.

use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::sync::mpsc;

use confinement::Confinement;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::frontend::listening_socket::open_listening_socket;
use crate::protocol::rules::Protocol;

/// A thread in the namespace of the cluster IPs. It ends when this value is dropped.
#[derive(Debug)]
struct NamespaceThread {
    namespace_id: u64,
    requests: mpsc::Sender<(Protocol, SocketAddr)>,
    sockets: mpsc::Receiver<io::Result<OwnedFd>>,
}

impl NamespaceThread {
    fn start(namespace: &OwnedFd, confinement: Option<Confinement>) -> io::Result<Self> {
        let (requests, request_receiver) = mpsc::channel();
        let (socket_sender, sockets) = mpsc::channel();
        let (start_sender, start_result) = mpsc::channel();
        let own_copy = namespace.try_clone()?;
        let enter = move || {
            move_into_link_name_space(own_copy.as_fd(), Some(LinkNameSpaceType::Network))?;
            confinement.map_or(Ok(()), Confinement::apply_to_thread).map_err(io::Error::other)
        };
        std::thread::Builder::new().name("cluster-ips".into()).spawn(move || {
            // Sending fails only after the thread's value was dropped, which also ends the requests.
            let _ = start_sender.send(enter());
            for (protocol, address) in request_receiver {
                let _ = socket_sender.send(open_listening_socket(protocol, address));
            }
        })?;
        start_result.recv().map_err(io::Error::other)??;
        Ok(Self { namespace_id: namespace_id(namespace)?, requests, sockets })
    }
}

/// Opens sockets in the namespace of the calling thread, or in that of the cluster IPs.
#[derive(Debug, Default)]
pub(crate) struct SocketNamespaces {
    service: Option<OwnedFd>,
    thread: Option<NamespaceThread>,
    /// True after the agent has named a namespace that this process cannot enter. Only a new process can.
    pub(crate) has_failed: bool,
}

impl SocketNamespaces {
    /// Enters the namespace that the agent is going to name, and then confines the calling thread.
    pub(crate) fn confined(service: &OwnedFd, confinement: Confinement) -> io::Result<Self> {
        let thread = NamespaceThread::start(service, Some(confinement))?;
        confinement.apply_to_thread().map_err(io::Error::other)?;
        Ok(Self { thread: Some(thread), ..Self::default() })
    }

    pub(crate) fn service(&self) -> Option<&OwnedFd> {
        self.service.as_ref()
    }

    /// Sets the namespace of the cluster IPs. Returns whether it is a different one than before.
    pub(crate) fn set_service(&mut self, namespace: Option<OwnedFd>) -> io::Result<bool> {
        let id = |namespace: &Option<OwnedFd>| namespace.as_ref().map(namespace_id).transpose();
        let is_changed = id(&namespace)? != id(&self.service)?;
        if let Some(namespace) = &namespace
            && self.thread.as_ref().map(|thread| thread.namespace_id) != Some(namespace_id(namespace)?)
        {
            self.thread =
                Some(NamespaceThread::start(namespace, None).inspect_err(|_| self.has_failed = true)?);
        }
        self.service = namespace;
        Ok(is_changed)
    }

    /// Without a namespace of the cluster IPs, all sockets are opened in the namespace of the node.
    pub(crate) fn open_socket(
        &self,
        protocol: Protocol,
        address: SocketAddr,
        in_service_namespace: bool,
    ) -> io::Result<OwnedFd> {
        match self.thread.as_ref().filter(|_| in_service_namespace && self.service.is_some()) {
            Some(thread) => {
                thread.requests.send((protocol, address)).map_err(io::Error::other)?;
                thread.sockets.recv().map_err(io::Error::other)?
            }
            None => open_listening_socket(protocol, address),
        }
    }
}

/// Identifies a namespace as long as it exists.
fn namespace_id(namespace: &OwnedFd) -> io::Result<u64> {
    Ok(File::from(namespace.try_clone()?).metadata()?.ino())
}
