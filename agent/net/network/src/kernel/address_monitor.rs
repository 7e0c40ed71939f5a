//! Watches the node's links, addresses and routes. If an interface goes down or its address changes, the
//! kernel silently drops routes to other nodes, and this module restores them.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Weak;
use std::time::Duration;

use futures::StreamExt;
use futures::channel::mpsc::UnboundedReceiver;
use rtnetlink::MulticastGroup;
use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::sys::SocketAddr;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use crate::kernel::links;
use crate::routing::routes;
use crate::{NetworkError, NodeNetwork};

/// Netlink events come in bursts. All events within this time are handled together.
pub(crate) const EVENT_BURST_DURATION: Duration = Duration::from_millis(200);

pub(crate) type NetlinkEvents = UnboundedReceiver<(NetlinkMessage<RouteNetlinkMessage>, SocketAddr)>;

pub(crate) fn subscribe_to_network_changes(
    tasks: &mut JoinSet<()>,
    node_ip: IpAddr,
) -> Result<NetlinkEvents, NetworkError> {
    let mut groups = vec![MulticastGroup::Link, MulticastGroup::Ipv4Ifaddr, MulticastGroup::Ipv4Route];
    if node_ip.is_ipv6() {
        groups.extend([MulticastGroup::Ipv6Ifaddr, MulticastGroup::Ipv6Route]);
    }
    let (connection, _, events) =
        rtnetlink::new_multicast_connection(&groups).map_err(NetworkError::netlink_socket)?;
    tasks.spawn(connection);
    Ok(events)
}

/// Calls `callback` whenever an address of this machine is added or removed, until the async runtime stops.
pub fn call_on_address_change(callback: impl Fn() + Send + 'static) -> Result<(), NetworkError> {
    let groups = [MulticastGroup::Ipv4Ifaddr, MulticastGroup::Ipv6Ifaddr];
    let (connection, _, mut events) =
        rtnetlink::new_multicast_connection(&groups).map_err(NetworkError::netlink_socket)?;
    tokio::spawn(connection);
    tokio::spawn(async move {
        while events.next().await.is_some() {
            callback();
        }
    });
    Ok(())
}

/// Publishes the addresses of this machine whenever they change, until the receiver is dropped.
pub async fn watch_addresses() -> Result<watch::Receiver<BTreeSet<IpAddr>>, NetworkError> {
    let groups = [MulticastGroup::Ipv4Ifaddr, MulticastGroup::Ipv6Ifaddr];
    let (connection, _, mut events) =
        rtnetlink::new_multicast_connection(&groups).map_err(NetworkError::netlink_socket)?;
    let mut tasks = JoinSet::new();
    tasks.spawn(connection);
    let (handle, netlink_thread) = crate::open_netlink().await?;
    let (sender, receiver) = watch::channel(links::list_local_ips(&handle).await?);
    tokio::spawn(async move {
        // The netlink connections end together with this task.
        let _connections = (tasks, netlink_thread);
        loop {
            tokio::select! {
                event = events.next() => if event.is_none() { return },
                () = sender.closed() => return,
            }
            let end = Instant::now() + EVENT_BURST_DURATION;
            while let Ok(Some(_)) = timeout_at(end, events.next()).await {}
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
    while let Some((event, _)) = events.next().await {
        if !may_affect_peer_routes(&event) {
            continue;
        }
        let end = Instant::now() + EVENT_BURST_DURATION;
        while let Ok(Some(_)) = timeout_at(end, events.next()).await {}
        let Some(network) = network.upgrade() else { return };
        if let Err(error) = network.restore_peer_routes().await {
            tracing::warn!(error = &error as &dyn std::error::Error, "cannot restore routes to other nodes");
        }
    }
}

/// Whether an event may affect the routes to other nodes. Changes that this crate makes are ignored: reacting
/// to them would never end.
fn may_affect_peer_routes(event: &NetlinkMessage<RouteNetlinkMessage>) -> bool {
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
