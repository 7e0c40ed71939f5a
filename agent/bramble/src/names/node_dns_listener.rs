//! Answers DNS queries of this node's programs on its loopback interface.
//!
//! While the agent listens on port 53 of one address, no other program can bind this port of all addresses, as Pi-hole and
//! AdGuard Home do. So after a boot, these get the port first, also if they run in pods with the network of the node.

use std::net::SocketAddr;
use std::time::Duration;

use dns::DnsSockets;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::{OnceCell, mpsc};
use tokio::time::sleep;

use crate::names::resolv_conf::NODE_DNS_ADDRESS;

const DNS_PORT: u16 = 53;
/// How long after the boot other DNS servers can start.
const OTHER_SERVERS_START_TIME: Duration = Duration::from_secs(180);

pub struct NodeDnsListener {
    /// The DNS server that answers the queries.
    server: mpsc::Sender<DnsSockets>,
    is_listening: OnceCell<bool>,
}

impl NodeDnsListener {
    pub fn new(server: mpsc::Sender<DnsSockets>) -> Self {
        Self { server, is_listening: OnceCell::new() }
    }

    /// Listens at [`NODE_DNS_ADDRESS`], and returns whether that is possible. Another program that uses the port keeps it,
    /// also when it restarts.
    pub async fn start(&self) -> bool {
        *self.is_listening.get_or_init(|| self.listen()).await
    }

    async fn listen(&self) -> bool {
        let time_since_boot: Duration = clock_gettime(ClockId::Monotonic).try_into().unwrap_or_default();
        sleep(OTHER_SERVERS_START_TIME.saturating_sub(time_since_boot)).await;
        match DnsSockets::bind(SocketAddr::new(NODE_DNS_ADDRESS.into(), DNS_PORT)) {
            // This fails only if the server has ended.
            Ok(sockets) => self.server.send(sockets).await.is_ok(),
            Err(error) => {
                let error = &error as &dyn std::error::Error;
                tracing::debug!(error, "cannot answer DNS queries of this node's programs");
                false
            }
        }
    }
}
