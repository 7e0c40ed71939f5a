//! Connections between the proxy and pods: which source addresses the proxy uses, and which it accepts.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use ipnet::Ipv4Net;
use nix::sys::socket::{setsockopt, sockopt};
use parking_lot::RwLock;
use tokio::net::{TcpSocket, TcpStream};

/// Selects the source address of connections, so that applications and policies see addresses of one range, whichever
/// node has received the request. With IPv6, the routes to pods do this. The node lets only sockets with the mark of the
/// ingress keep this source, by which the policies of other nodes recognize the ingress.
#[derive(Default)]
pub struct PodConnector {
    source: RwLock<Option<PodSource>>,
}

#[derive(Clone, Copy)]
struct PodSource {
    /// The network of all pods.
    cluster_cidr: Ipv4Net,
    /// The address of this node in the network of all pods.
    gateway: Ipv4Addr,
    socket_mark: Option<u32>,
}

impl PodConnector {
    pub fn set_source(&self, cluster_cidr: Ipv4Net, gateway: Option<Ipv4Addr>, socket_mark: Option<u32>) {
        *self.source.write() = gateway.map(|gateway| PodSource { cluster_cidr, gateway, socket_mark });
    }

    /// Hosts that are not pods have no route to the pod network, so they see the address of the node.
    pub async fn connect(&self, address: SocketAddr) -> io::Result<TcpStream> {
        let source = *self.source.read();
        let Some(source) = source else { return TcpStream::connect(address).await };
        let socket = match address.ip() {
            IpAddr::V4(ip) if source.cluster_cidr.contains(&ip) => {
                let socket = TcpSocket::new_v4()?;
                sys::defer_port_selection(&socket)?;
                socket.bind((source.gateway, 0).into())?;
                socket
            }
            IpAddr::V4(_) => return TcpStream::connect(address).await,
            IpAddr::V6(_) => TcpSocket::new_v6()?,
        };
        if let Some(mark) = source.socket_mark {
            setsockopt(&socket, sockopt::Mark, &mark)?;
        }
        socket.connect(address).await
    }
}

/// Whether the client is a pod that uses its link-local address, by which NetworkPolicies do not recognize it.
pub(crate) fn is_link_local_pod(stream: &TcpStream, client: SocketAddr) -> bool {
    let SocketAddr::V6(client) = client else { return false };
    client.ip().is_unicast_link_local()
        && rustix::net::netdevice::index_to_name(stream, client.scope_id())
            .map_or(true, |name| name.starts_with(sys::CLUSTER_INTERFACE_PREFIX))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn only_pods_see_the_gateway() {
        let connector = PodConnector::default();
        connector.set_source("127.1.0.0/16".parse().unwrap(), Some(Ipv4Addr::new(127, 1, 3, 1)), None);
        for (host, expected) in [("127.1.7.2", "127.1.3.1"), ("127.2.0.2", "127.0.0.1")] {
            let listener = TcpListener::bind((host, 0)).await.unwrap();
            let _stream = connector.connect(listener.local_addr().unwrap()).await.unwrap();
            assert_eq!(listener.accept().await.unwrap().1.ip().to_string(), expected);
        }
    }
}
