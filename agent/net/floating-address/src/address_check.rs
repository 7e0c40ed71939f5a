//! Checks addresses before they become floating addresses, and the router that their election asks.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::error::AddressError;
use crate::frames::{LinkHost, ReceivedFrame, probe_frame, solicitation_frame};
use crate::link::Netlink;
use crate::link_sockets::LinkSockets;

const PROBE_COUNT: usize = 3;
/// Wi-Fi devices that save power receive broadcasts only a few times per second.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(400);
/// Keeps the probes of a large pool from overflowing the queue of the interface.
const PROBE_PAUSE: Duration = Duration::from_millis(1);

/// Returns the network and broadcast addresses of this node's interface, which no machine can have.
pub async fn find_reserved_addresses(node_address: IpAddr) -> Result<Vec<IpAddr>, AddressError> {
    let link = Netlink::open()?.read_link(node_address).await?;
    let addresses = link.networks().flat_map(|network| [network.network(), network.broadcast()]);
    Ok(addresses.filter(|address| !link.is_on_link(*address)).collect())
}

/// Returns the router of this node's interface if it does not answer the requests that the election sends. Addresses are
/// then held only while all nodes are on.
pub async fn find_silent_router(node_address: IpAddr) -> Result<Option<IpAddr>, AddressError> {
    let link = Netlink::open()?.read_link(node_address).await?;
    let Some(router) = link.router else { return Ok(None) };
    let sockets = LinkSockets::open(link.index, router.is_ipv6())?;
    for _ in 0..PROBE_COUNT {
        sockets.send(&solicitation_frame(link.host, router, None));
        let answer = receive_advertisement(&sockets, |address| address == router);
        if timeout(ANSWER_TIMEOUT, answer).await.is_ok() {
            return Ok(None);
        }
    }
    Ok(Some(router))
}

/// Returns an error unless the addresses are in a network of this node's interface, and no machine answers for them.
pub async fn ensure_addresses_are_free(
    node_address: IpAddr,
    addresses: &BTreeSet<IpAddr>,
) -> Result<(), AddressError> {
    if addresses.is_empty() {
        return Ok(());
    }
    let link = Netlink::open()?.read_link(node_address).await?;
    for address in addresses.iter().copied() {
        if link.has_address(address) {
            return Err(AddressError::UsedByThisNode(address));
        }
        if !link.is_on_link(address) {
            let is_link_local =
                |network: &IpAddr| matches!(network, IpAddr::V6(ip) if ip.is_unicast_link_local());
            let networks = link.networks().filter(|network| !is_link_local(&network.addr()));
            let networks = networks.map(|network| network.to_string()).collect::<Vec<_>>().join(", ");
            return Err(AddressError::OutsideOfNetwork { address, networks });
        }
    }
    let sockets = LinkSockets::open(link.index, addresses.iter().any(IpAddr::is_ipv6))?;
    let send_probes = async {
        for _ in 0..PROBE_COUNT {
            for address in addresses {
                sockets.send(&probe_frame(link.host.mac, *address));
                sleep(PROBE_PAUSE).await;
            }
            sleep(ANSWER_TIMEOUT).await;
        }
    };
    let find_user = receive_advertisement(&sockets, |address| addresses.contains(&address));
    tokio::select! {
        () = send_probes => Ok(()),
        host = find_user => Err(AddressError::UsedByOtherMachine { address: host.address, mac: host.mac }),
    }
}

async fn receive_advertisement(sockets: &LinkSockets, is_wanted: impl Fn(IpAddr) -> bool) -> LinkHost {
    loop {
        if let Some(ReceivedFrame::Advertisement(host)) = sockets.receive().await
            && is_wanted(host.address)
        {
            return host;
        }
    }
}
