//! Gives the pod network to the kubelet and to the service proxy.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use kubelet::PodNetworkError;
use network::{ClusterIpNamespace, ExternalPort, TransportProtocol};
use pod_network::NodePodNetwork;

pub struct KubeletNetwork(pub NodePodNetwork);

#[async_trait::async_trait]
impl kubelet::PodNetwork for KubeletNetwork {
    fn reserve_previous_addresses(&self, addresses: BTreeMap<String, Ipv4Addr>) {
        self.0.reserve_previous_addresses(addresses);
    }

    async fn attach(
        &self,
        pod_uid: &str,
        netns: &Path,
        can_route: bool,
    ) -> Result<Vec<IpAddr>, PodNetworkError> {
        Ok(self.0.attach(pod_uid, netns, can_route, kubelet::is_static_pod_uid(pod_uid)).await?)
    }

    async fn detach(&self, pod_uid: &str) -> Result<(), PodNetworkError> {
        Ok(self.0.detach(pod_uid).await?)
    }

    async fn attached_pods(&self) -> Vec<String> {
        self.0.attached_pods().await
    }
}

/// Lets the proxy listen in the network namespace of cluster IPs.
#[derive(Debug)]
pub struct ServiceNamespace(pub ClusterIpNamespace);

#[async_trait::async_trait]
impl proxy::BindNamespace for ServiceNamespace {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.file().as_fd()
    }

    async fn set_routes_to_namespace(
        &self,
        frontends: &BTreeSet<proxy::Frontend>,
    ) -> Result<(), proxy::RouteError> {
        let external_port = |frontend: &proxy::Frontend| {
            let transport = match frontend.protocol {
                proxy::Protocol::Tcp => TransportProtocol::Tcp,
                proxy::Protocol::Udp => TransportProtocol::Udp,
            };
            match frontend.address {
                SocketAddr::V4(address) => Some(ExternalPort { protocol: transport, address }),
                SocketAddr::V6(_) => None,
            }
        };
        Ok(self.0.route_external_ports(&frontends.iter().filter_map(external_port).collect()).await?)
    }
}
