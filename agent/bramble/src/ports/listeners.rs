//! The listening sockets of a node. All are bound before the node starts anything else, so that nothing has
//! to be undone if a port is in use.

use std::net::{Ipv6Addr, SocketAddr};

use anyhow::{Context, Result};
use tokio::net::{TcpListener, TcpSocket};

use crate::config::AgentConfig;

/// How many connections can wait in the kernel's queue until they are accepted.
const LISTEN_BACKLOG: u32 = 512;

pub struct NodeListeners {
    pub api_listener: TcpListener,
    pub kubelet_listener: TcpListener,
    pub status_page_listener: TcpListener,
}

impl NodeListeners {
    /// Binds all ports on all addresses of the machine.
    pub fn bind_all(config: &AgentConfig, open_status_port: Option<TcpListener>) -> Result<Self> {
        Ok(Self {
            api_listener: bind_port(config.api_port, "the API", "api_port")?,
            kubelet_listener: bind_port(config.kubelet_port, "the kubelet", "kubelet_port")?,
            status_page_listener: match open_status_port {
                Some(listener) => listener,
                None => bind_port(config.status_port, "the status page", "status_port")?,
            },
        })
    }
}

/// Listens on an address. The port can be reused immediately after a restart.
pub fn listen_on(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = if address.is_ipv6() { TcpSocket::new_v6()? } else { TcpSocket::new_v4()? };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG)
}

/// Listens on all addresses of the machine.
pub fn listen_on_all_addresses(port: u16) -> std::io::Result<TcpListener> {
    match listen_on(SocketAddr::from((Ipv6Addr::UNSPECIFIED, port))) {
        // The kernel does not support IPv6.
        Err(e) if e.raw_os_error() == Some(rustix::io::Errno::AFNOSUPPORT.raw_os_error()) => {
            listen_on(SocketAddr::from(([0, 0, 0, 0], port)))
        }
        other => other,
    }
}

fn bind_port(port: u16, purpose: &str, key: &str) -> Result<TcpListener> {
    listen_on_all_addresses(port).with_context(|| {
        format!(
            "{purpose} cannot listen on port {port} (ss -ltnp 'sport = :{port}' shows which process uses it; \
             {key} in /etc/bramble/config.toml sets another port)"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn error_for_a_used_port_names_port_and_purpose() {
        let listener = bind_port(0, "a test", "a_port").unwrap();
        let port = listener.local_addr().unwrap().port();
        let error = format!("{:#}", bind_port(port, "the API", "api_port").unwrap_err());
        assert!(
            error.contains(&port.to_string()) && error.contains("the API") && error.contains("in use"),
            "{error}"
        );
    }
}
