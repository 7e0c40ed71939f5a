//! Tests the path between the pods of two nodes. A probe pod is a network namespace without processes that is connected
//! like any pod, so its packets pass the same routes, tunnels and firewall chains.
//!
//! Probes are UDP datagrams, and the answer to each is its length.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::kernel::netns::NetworkNamespace;
use crate::routing::{local_routes, paths};
use crate::{NetworkError, NodeNetwork};

const POD_ID_PREFIX: &str = "probe:";
/// The port of the echo protocol.
const PROBE_PORT: u16 = 7;
const UDP_HEADER_LEN: u32 = 8;
/// The size of a packet that every path carries.
const SMALL_PACKET_LEN: u32 = 500;
/// WireGuard repeats a lost handshake after five seconds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(7);
/// The time for larger packets, on a path that carries small ones.
const SIZE_TIMEOUT: Duration = Duration::from_secs(2);
const REPEAT_DELAY: Duration = Duration::from_millis(250);
/// The number of sizes that are tried if the largest one is lost. They are 10 bytes apart at an MTU of 1500.
const SIZE_STEPS: u32 = 100;

pub(crate) fn is_probe_pod(pod_id: &str) -> bool {
    pod_id.starts_with(POD_ID_PREFIX)
}

/// Answers the probes of other nodes until it is dropped.
#[derive(Debug)]
pub struct ProbePod {
    /// IPv4 first.
    pub addresses: Vec<IpAddr>,
    pub mtu: u32,
    network: Arc<NodeNetwork>,
    namespace: NetworkNamespace,
    _stop_sender: oneshot::Sender<()>,
}

impl ProbePod {
    pub async fn start(network: Arc<NodeNetwork>) -> Result<Self, NetworkError> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let pod_id = format!("{POD_ID_PREFIX}{}", COUNT.fetch_add(1, Ordering::Relaxed));
        // A test must not find a fault that the agent would repair a moment later.
        local_routes::restore_local_routing(&network).await?;
        let namespace = sys::run_blocking(NetworkNamespace::create).await?;
        let socket = bind_socket(&namespace, network.config.ipv6.is_some(), PROBE_PORT).await?;
        let (stop_sender, stopped) = oneshot::channel::<()>();
        let (result_sender, result) = oneshot::channel();
        let (pod_network, pod_namespace) = (network.clone(), namespace.clone());
        // The MTU is read before the pod is attached, so that the pod counts as outdated if the MTU changes meanwhile.
        let mtu = network.bridge.pod_mtu();
        // The task also frees the address if the caller stops waiting.
        tokio::spawn(async move {
            let _ = result_sender.send(pod_network.attach_namespace(&pod_id, pod_namespace, false).await);
            tokio::select! {
                () = answer_probes(&socket) => {}
                _ = stopped => {}
            }
            if let Err(error) = pod_network.detach_pod(&pod_id).await {
                tracing::debug!(error = &error as &dyn std::error::Error, "cannot detach probe pod");
            }
        });
        let address = result.await.unwrap_or(Err(NetworkError::Replaced))?;
        let addresses = network.config.pod_addresses(address);
        Ok(Self { addresses, mtu, network, namespace, _stop_sender: stop_sender })
    }

    /// Whether a new pod of `network` would be connected like this one.
    pub fn is_up_to_date(&self, network: &Arc<NodeNetwork>) -> bool {
        Arc::ptr_eq(&self.network, network) && self.mtu == network.bridge.pod_mtu()
    }

    /// Returns the size of the largest packet, up to this pod's MTU, that reaches the probe pod at `target`. `None` if
    /// no packet does. Path MTU discovery and fragmentation apply, as for any pod.
    pub async fn find_largest_packet(&self, target: IpAddr) -> Result<Option<u32>, NetworkError> {
        let socket = bind_socket(&self.namespace, target.is_ipv6(), 0).await?;
        let Some(mut largest) = send_probes(&socket, target, &[SMALL_PACKET_LEN], CONNECT_TIMEOUT).await
        else {
            return Ok(None);
        };
        if send_probes(&socket, target, &[self.mtu], SIZE_TIMEOUT).await == Some(self.mtu) {
            return Ok(Some(self.mtu));
        }
        let step = self.mtu.saturating_sub(SMALL_PACKET_LEN).div_ceil(SIZE_STEPS).max(1);
        let sizes: Vec<u32> = (SMALL_PACKET_LEN..=self.mtu).rev().step_by(step as usize).collect();
        largest = largest.max(send_probes(&socket, target, &sizes, SIZE_TIMEOUT).await.unwrap_or(0));
        Ok(Some(largest))
    }
}

/// A socket for IPv6 also receives IPv4 packets.
async fn bind_socket(
    namespace: &NetworkNamespace,
    is_ipv6: bool,
    port: u16,
) -> Result<UdpSocket, NetworkError> {
    let any_address: IpAddr =
        if is_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    let bind = move |_| async move {
        let socket = std::net::UdpSocket::bind((any_address, port)).map_err(NetworkError::ProbeSocket)?;
        socket.set_nonblocking(true).map_err(NetworkError::ProbeSocket)?;
        Ok(socket)
    };
    UdpSocket::from_std(namespace.run_inside(bind).await?).map_err(NetworkError::ProbeSocket)
}

async fn answer_probes(socket: &UdpSocket) {
    let mut buffer = vec![0; usize::from(u16::MAX)];
    while let Ok((len, sender)) = socket.recv_from(&mut buffer).await {
        // The sender repeats a probe whose answer is lost. Answers get no answer.
        if len > size_of::<u32>() {
            let _ = socket.send_to(&(len as u32).to_be_bytes(), sender).await;
        }
    }
}

/// Sends packets of these sizes again and again, until the first size is answered or the time is up. Returns the largest
/// size that was answered.
async fn send_probes(socket: &UdpSocket, target: IpAddr, sizes: &[u32], duration: Duration) -> Option<u32> {
    let headers_len = paths::ip_header_len(target) + UDP_HEADER_LEN;
    let send = async {
        loop {
            for size in sizes {
                let payload = vec![0; size.saturating_sub(headers_len) as usize];
                // An error means that the packet is lost.
                let _ = socket.send_to(&payload, SocketAddr::new(target, PROBE_PORT)).await;
                // A burst would overflow the receiver's buffer.
                sleep(Duration::from_millis(1)).await;
            }
            sleep(REPEAT_DELAY).await;
        }
    };
    let mut largest = None;
    let receive = async {
        let mut answer = [0; 4];
        while largest < sizes.first().copied() && socket.recv(&mut answer).await.is_ok() {
            largest = largest.max(Some(u32::from_be_bytes(answer).saturating_add(headers_len)));
        }
    };
    tokio::select! {
        () = send => {}
        _ = timeout(duration, receive) => {}
    }
    largest
}
