//! Asks the machines of the LAN for their names, as a resolver without multicast support does (RFC 6762, section 5.1).

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::MessageType;
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{Name, RData, RecordType};
use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout, timeout_at};

use super::records::{CLUSTER_NAME, build_query};
use super::{MAX_MDNS_PACKET_LEN, MDNS_GROUP, create_ipv4_socket};
use crate::wire::decode_message;

const MAX_DISCOVERED_NODES: usize = 256;
/// Wi-Fi does not repeat lost multicasts.
const QUERY_COUNT: u32 = 3;
/// An access point holds a multicast for up to 0.3 seconds, until the devices that save power listen.
const QUERY_INTERVAL: Duration = Duration::from_millis(400);

/// Whether this is a name such as `printer.local`. Many clients send only names with two labels to multicast DNS.
pub(crate) fn is_multicast_name(name: &Name) -> bool {
    name.base_name() == CLUSTER_NAME.base_name() && !name.is_wildcard()
}

/// Returns the addresses of the nodes that respond to a query for `bramble.local` within `time_limit`.
pub async fn discover_nodes(own_address: Ipv4Addr, time_limit: Duration) -> io::Result<BTreeSet<Ipv4Addr>> {
    let lookup = MulticastLookup::new(own_address, &CLUSTER_NAME)?;
    lookup.send_query().await?;
    let (deadline, mut nodes) = (Instant::now() + time_limit, BTreeSet::new());
    while nodes.len() < MAX_DISCOVERED_NODES
        && let Ok(response) = timeout_at(deadline, lookup.next_response()).await
    {
        nodes.insert(response?.sender);
    }
    Ok(nodes)
}

/// Returns the IPv4 addresses in the first response, or no address if no machine responds.
pub(crate) async fn look_up_by_multicast(own_address: Ipv4Addr, name: &Name) -> io::Result<Vec<Ipv4Addr>> {
    let lookup = MulticastLookup::new(own_address, name)?;
    for _ in 0..QUERY_COUNT {
        lookup.send_query().await?;
        if let Ok(response) = timeout(QUERY_INTERVAL, lookup.next_response()).await {
            return Ok(response?.addresses);
        }
    }
    Ok(Vec::new())
}

struct MulticastLookup<'a> {
    socket: UdpSocket,
    name: &'a Name,
    id: u16,
}

struct MulticastResponse {
    sender: Ipv4Addr,
    addresses: Vec<Ipv4Addr>,
}

impl<'a> MulticastLookup<'a> {
    fn new(own_address: Ipv4Addr, name: &'a Name) -> io::Result<Self> {
        Ok(Self {
            socket: UdpSocket::from_std(create_ipv4_socket(own_address)?.into())?,
            name,
            id: rand::random(),
        })
    }

    async fn send_query(&self) -> io::Result<()> {
        let mut query = build_query(self.name, RecordType::A);
        query.metadata.id = self.id;
        self.socket.send_to(&query.to_vec().map_err(io::Error::other)?, MDNS_GROUP).await.map(drop)
    }

    async fn next_response(&self) -> io::Result<MulticastResponse> {
        let mut buffer = vec![0; MAX_MDNS_PACKET_LEN];
        loop {
            let (length, SocketAddr::V4(sender)) = self.socket.recv_from(&mut buffer).await? else {
                continue;
            };
            let response = decode_message(&buffer[..length]).filter(|message| {
                message.metadata.message_type == MessageType::Response && message.metadata.id == self.id
            });
            let records = response.iter().flat_map(|message| &message.answers);
            let addresses = Vec::from_iter(records.filter_map(|record| match record.data {
                RData::A(A(address)) if record.name == *self.name => Some(address),
                _ => None,
            }));
            if !addresses.is_empty() {
                return Ok(MulticastResponse { sender: *sender.ip(), addresses });
            }
        }
    }
}
