//! Watches the node's links, addresses and routes. If an interface goes down or its address changes, the
//! kernel silently drops routes to other nodes, and this module restores them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Weak;
use std::time::Duration;

use futures::StreamExt;
use futures::channel::mpsc::UnboundedReceiver;
use rtnetlink::MulticastGroup;
use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::address::{AddressFlags, AddressMessage};
use rtnetlink::sys::SocketAddr;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use crate::kernel::links;
use crate::routing::{local_routes, routes};
use crate::{NetworkError, NodeNetwork};

/// Netlink events come in bursts. All events within this time are handled together.
pub(crate) const EVENT_BURST_DURATION: Duration = Duration::from_millis(200);

/// The kernel announces neither all lost routes nor changed sysctls to this module.
const LOCAL_CHECK_INTERVAL: Duration = Duration::from_secs(20);

const ADDRESS_GROUPS: [MulticastGroup; 2] = [MulticastGroup::Ipv4Ifaddr, MulticastGroup::Ipv6Ifaddr];

type NetlinkEvent = NetlinkMessage<RouteNetlinkMessage>;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct AddressKey {
    interface_index: u32,
    address: Option<IpAddr>,
    prefix_len: u8,
}

impl AddressKey {
    fn parse(message: &AddressMessage) -> Self {
        let (interface_index, prefix_len) = (message.header.index, message.header.prefix_len);
        Self { interface_index, address: links::parse_local_ip(message), prefix_len }
    }
}

/// The kernel's notifications, except those about an address that has only got a new lifetime. Floating addresses get
/// one every few seconds.
#[derive(Debug)]
pub(crate) struct NetlinkEvents {
    events: UnboundedReceiver<(NetlinkEvent, SocketAddr)>,
    known_addresses: BTreeMap<AddressKey, AddressFlags>,
    /// Closes the socket when it is dropped.
    _connection: JoinSet<()>,
}

impl NetlinkEvents {
    async fn subscribe(groups: &[MulticastGroup]) -> Result<Self, NetworkError> {
        let (connection, _, events) =
            rtnetlink::new_multicast_connection(groups).map_err(NetworkError::netlink_socket)?;
        let mut tasks = JoinSet::new();
        tasks.spawn(connection);
        let (handle, _netlink_thread) = &crate::open_netlink().await?;
        let addresses = links::list_addresses(handle).await?;
        let known_addresses = addresses
            .iter()
            .map(|message| (AddressKey::parse(message), links::address_flags(message)))
            .collect();
        Ok(Self { events, known_addresses, _connection: tasks })
    }

    async fn next(&mut self) -> Option<NetlinkEvent> {
        loop {
            let (event, _) = self.events.next().await?;
            match &event.payload {
                NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewAddress(message)) => {
                    let flags = links::address_flags(message);
                    if self.known_addresses.insert(AddressKey::parse(message), flags) == Some(flags) {
                        continue;
                    }
                }
                NetlinkPayload::InnerMessage(RouteNetlinkMessage::DelAddress(message)) => {
                    self.known_addresses.remove(&AddressKey::parse(message));
                }
                NetlinkPayload::InnerMessage(_) => {}
                // The socket's buffer overflowed, so removals may have been lost.
                _ => self.known_addresses.clear(),
            }
            return Some(event);
        }
    }

    async fn skip_burst(&mut self) {
        let end = Instant::now() + EVENT_BURST_DURATION;
        while let Ok(Some(_)) = timeout_at(end, self.next()).await {}
    }
}

pub(crate) async fn subscribe_to_network_changes(node_ip: IpAddr) -> Result<NetlinkEvents, NetworkError> {
    let mut groups = vec![MulticastGroup::Link, MulticastGroup::Ipv4Ifaddr, MulticastGroup::Ipv4Route];
    if node_ip.is_ipv6() {
        groups.extend([MulticastGroup::Ipv6Ifaddr, MulticastGroup::Ipv6Route]);
    }
    NetlinkEvents::subscribe(&groups).await
}

/// Calls `callback` whenever an address of this machine is added or removed, until the async runtime stops.
pub async fn call_on_address_change(callback: impl Fn() + Send + 'static) -> Result<(), NetworkError> {
    let mut events = NetlinkEvents::subscribe(&ADDRESS_GROUPS).await?;
    tokio::spawn(async move {
        while events.next().await.is_some() {
            callback();
        }
    });
    Ok(())
}

/// Publishes the addresses of this machine whenever they change, until the receiver is dropped.
pub async fn watch_addresses() -> Result<watch::Receiver<BTreeSet<IpAddr>>, NetworkError> {
    let mut events = NetlinkEvents::subscribe(&ADDRESS_GROUPS).await?;
    let (handle, netlink_thread) = crate::open_netlink().await?;
    let (sender, receiver) = watch::channel(links::list_local_ips(&handle).await?);
    tokio::spawn(async move {
        // The netlink connection ends together with this task.
        let _connection = netlink_thread;
        loop {
            tokio::select! {
                event = events.next() => if event.is_none() { return },
                () = sender.closed() => return,
            }
            events.skip_burst().await;
            match links::list_local_ips(&handle).await {
                Ok(addresses) => {
                    sender.send_if_modified(|current| std::mem::replace(current, addresses) != *current);
                }
                Err(error) => {
                    tracing::warn!(
                        error = &error as &dyn std::error::Error,
                        "cannot list this node's addresses"
                    );
                }
            }
        }
    });
    Ok(receiver)
}

/// Restores the routes to other nodes after each burst of events, until the network is dropped.
pub(crate) async fn restore_routes_on_change(network: Weak<NodeNetwork>, mut events: NetlinkEvents) {
    while let Some(event) = events.next().await {
        if !may_affect_peer_routes(&event) {
            continue;
        }
        events.skip_burst().await;
        let Some(network) = network.upgrade() else { return };
        if let Err(error) = network.restore_peer_routes().await {
            tracing::warn!(error = &error as &dyn std::error::Error, "cannot restore routes to other nodes");
        }
    }
}

/// Runs until the network is dropped.
pub(crate) async fn maintain_local_routing(network: Weak<NodeNetwork>) {
    let mut has_failed = false;
    loop {
        tokio::time::sleep(LOCAL_CHECK_INTERVAL).await;
        let Some(network) = network.upgrade() else { return };
        let result = local_routes::restore_local_routing(&network).await;
        if let (Err(error), false) = (&result, std::mem::replace(&mut has_failed, result.is_err())) {
            tracing::warn!(
                error = error as &dyn std::error::Error,
                "cannot restore routes to pods and services"
            );
        }
    }
}

/// Whether an event may affect the routes to other nodes. Changes that this crate makes are ignored: reacting
/// to them would never end.
fn may_affect_peer_routes(event: &NetlinkEvent) -> bool {
    match &event.payload {
        NetlinkPayload::InnerMessage(message) => match message {
            RouteNetlinkMessage::NewRoute(route) => route.header.protocol != routes::ROUTE_PROTOCOL,
            RouteNetlinkMessage::NewLink(link) | RouteNetlinkMessage::DelLink(link) => {
                !links::is_own_link(link)
            }
            _ => true,
        },
        // The socket's buffer overflowed, so events were lost.
        _ => true,
    }
}
