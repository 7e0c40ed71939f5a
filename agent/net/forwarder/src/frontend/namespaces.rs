//! Opens sockets in the network namespace of the cluster IPs. Only the control thread uses it: the namespace
//! belongs to a thread, and worker threads must stay in that of the node.

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;

/// The network namespaces of the control thread.
#[derive(Debug)]
pub(crate) struct ControlThreadNamespaces {
    node: OwnedFd,
    service: Option<OwnedFd>,
    is_in_service_namespace: bool,
}

impl ControlThreadNamespaces {
    /// The calling thread is in the namespace of the node.
    pub(crate) fn new() -> io::Result<Self> {
        let node = File::open("/proc/thread-self/ns/net")?.into();
        Ok(Self { node, service: None, is_in_service_namespace: false })
    }

    pub(crate) fn service(&self) -> Option<&OwnedFd> {
        self.service.as_ref()
    }

    /// Sets the namespace of the cluster IPs. Returns whether it is a different one than before.
    pub(crate) fn set_service(&mut self, namespace: Option<OwnedFd>) -> io::Result<bool> {
        let id = |namespace: &Option<OwnedFd>| namespace.as_ref().map(namespace_id).transpose();
        let is_changed = id(&namespace)? != id(&self.service)?;
        self.enter_node()?;
        self.service = namespace;
        Ok(is_changed)
    }

    pub(crate) fn enter_node(&mut self) -> io::Result<()> {
        if self.is_in_service_namespace {
            move_into_link_name_space(self.node.as_fd(), Some(LinkNameSpaceType::Network))?;
            self.is_in_service_namespace = false;
        }
        Ok(())
    }

    /// Does nothing if cluster IPs are bound in the namespace of the node.
    pub(crate) fn enter_service(&mut self) -> io::Result<()> {
        if let Some(service) = &self.service
            && !self.is_in_service_namespace
        {
            move_into_link_name_space(service.as_fd(), Some(LinkNameSpaceType::Network))?;
            self.is_in_service_namespace = true;
        }
        Ok(())
    }
}

/// Identifies a namespace as long as it exists.
pub(crate) fn namespace_id(namespace: &OwnedFd) -> io::Result<u64> {
    Ok(File::from(namespace.try_clone()?).metadata()?.ino())
}
