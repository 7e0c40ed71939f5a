//! Detects another machine with this node's own IPv4 address, and defends the address against it (RFC 5227).

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::error::AddressError;
use crate::frames::{
    LinkHost, MacAddress, ReceivedFrame, announcement_frames, broadcast_message_frame, probe_frame,
};
use crate::link::Netlink;
use crate::link_sockets::LinkSockets;

/// RFC 5227 allows one defence of an address in this time.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// A duplicate has ended after this time without an answer. Wi-Fi devices that save power miss some probes.
const DUPLICATE_LIFETIME: Duration = Duration::from_secs(35);
/// Limits the memory for answers and duplicates.
const MAX_MACHINES: usize = 16;
/// Begins the broadcast in which a node names its address and the other machine. No message of an election begins like this.
const NOTICE_PREFIX: &[u8] = b"\0bramble-duplicate";

/// Calls `report` after each probe with the duplicates of this node's address, and with those that other nodes broadcast. A
/// node with a duplicate may be unreachable, so that only other nodes can report it.
pub async fn defend_node_address(
    own_address: Ipv4Addr,
    report: impl Fn(BTreeMap<IpAddr, MacAddress>),
) -> Result<Infallible, AddressError> {
    let (netlink, address) = (Netlink::open()?, IpAddr::V4(own_address));
    let link = netlink.read_link(address).await?;
    let sockets = LinkSockets::open(link.index, false)?;
    sockets.keep_only_replies_and_messages(NOTICE_PREFIX[0])?;
    // No machine has the address of the network. A machine that answers for it is an ARP proxy, as in clouds.
    let Some(unused) =
        link.networks().find(|network| network.contains(&address)).map(|network| network.network())
    else {
        return std::future::pending().await;
    };
    let mut duplicates = BTreeMap::new();
    loop {
        sockets.send(&probe_frame(link.host.mac, address));
        sockets.send(&probe_frame(link.host.mac, unused));
        let (deadline, mut answers) = (Instant::now() + PROBE_INTERVAL, Vec::new());
        while let Ok(frame) = timeout_at(deadline, sockets.receive()).await {
            match frame {
                Some(ReceivedFrame::Advertisement(host))
                    if [address, unused].contains(&host.address)
                        && !answers.contains(&host)
                        && answers.len() < MAX_MACHINES =>
                {
                    answers.push(host);
                }
                Some(ReceivedFrame::Message { payload, .. }) if duplicates.len() < MAX_MACHINES => {
                    duplicates.extend(
                        decode_notice(&payload).map(|host| (host.address, (host.mac, Instant::now()))),
                    );
                }
                _ => {}
            }
        }
        // Linux answers on each of its interfaces for all of its addresses.
        let own_macs = if answers.is_empty() { Vec::new() } else { netlink.list_macs().await? };
        if let Some(mac) = find_other_machine(&answers, unused, &own_macs) {
            // This fails if the node has lost the address, which the router may then have given away.
            let host = netlink.read_link(address).await?.host;
            announcement_frames(host.mac, address).iter().for_each(|frame| sockets.send(frame));
            sockets.send(&broadcast_message_frame(
                host.mac,
                &[NOTICE_PREFIX, &own_address.octets(), &mac.0].concat(),
            ));
            duplicates.insert(address, (mac, Instant::now()));
        }
        duplicates.retain(|_, (_, seen_at)| seen_at.elapsed() < DUPLICATE_LIFETIME);
        report(duplicates.iter().map(|(address, (mac, _))| (*address, *mac)).collect());
    }
}

fn decode_notice(payload: &[u8]) -> Option<LinkHost> {
    let (address, rest) = payload.strip_prefix(NOTICE_PREFIX)?.split_first_chunk::<4>()?;
    Some(LinkHost { address: (*address).into(), mac: MacAddress(*rest.first_chunk()?) })
}

fn find_other_machine(answers: &[LinkHost], unused: IpAddr, own_macs: &[MacAddress]) -> Option<MacAddress> {
    let is_proxy = |mac| answers.contains(&LinkHost { address: unused, mac });
    answers.iter().map(|host| host.mac).find(|mac| !own_macs.contains(mac) && !is_proxy(*mac))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_interfaces_and_proxies_are_no_duplicates() {
        let host =
            |address, mac| LinkHost { address: [192, 168, 1, address].into(), mac: MacAddress([mac; 6]) };
        let find =
            |answers: &[LinkHost]| find_other_machine(answers, host(0, 0).address, &[MacAddress([1; 6])]);
        assert_eq!(find(&[host(7, 1), host(7, 2), host(0, 2)]), None);
        assert_eq!(find(&[host(7, 1), host(7, 3)]), Some(MacAddress([3; 6])));
    }
}
