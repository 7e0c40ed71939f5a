//! Detects another machine with this node's own IPv4 address, and defends the address against it (RFC 5227).

use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::error::AddressError;
use crate::frames::{LinkHost, MacAddress, ReceivedFrame, announcement_frames, probe_frame};
use crate::link::Netlink;
use crate::link_sockets::LinkSockets;

/// RFC 5227 allows one defence of an address in this time.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// A duplicate has ended after this many probes without an answer. Wi-Fi devices that save power miss some probes.
const SILENT_PROBES: u32 = 4;
/// Limits the memory for the answers to one probe.
const MAX_ANSWERS: usize = 16;

/// Calls `report` after each probe. The defence lets the other nodes reach this node again, and read its report.
pub async fn defend_node_address(
    address: Ipv4Addr,
    report: impl Fn(Option<MacAddress>),
) -> Result<Infallible, AddressError> {
    let (netlink, address) = (Netlink::open()?, IpAddr::V4(address));
    let link = netlink.read_link(address).await?;
    let sockets = LinkSockets::open(link.index, false)?;
    // No machine has the address of the network. A machine that answers for it is an ARP proxy, as in clouds.
    let Some(unused) =
        link.networks().find(|network| network.contains(&address)).map(|network| network.network())
    else {
        return std::future::pending().await;
    };
    let (mut duplicate, mut silent_probes) = (None, 0);
    loop {
        sockets.send(&probe_frame(link.host.mac, address));
        sockets.send(&probe_frame(link.host.mac, unused));
        let (deadline, mut answers) = (Instant::now() + PROBE_INTERVAL, Vec::new());
        while let Ok(frame) = timeout_at(deadline, sockets.receive()).await {
            if let Some(ReceivedFrame::Advertisement(host)) = frame
                && [address, unused].contains(&host.address)
                && !answers.contains(&host)
                && answers.len() < MAX_ANSWERS
            {
                answers.push(host);
            }
        }
        // Linux answers on each of its interfaces for all of its addresses.
        let own_macs = if answers.is_empty() { Vec::new() } else { netlink.list_macs().await? };
        if let Some(mac) = find_other_machine(&answers, unused, &own_macs) {
            // The router may have given the address away after this node has lost it.
            let host = netlink.read_link(address).await?.host;
            announcement_frames(host.mac, address).iter().for_each(|frame| sockets.send(frame));
            (duplicate, silent_probes) = (Some(mac), 0);
        } else if duplicate.is_some() {
            silent_probes += 1;
            duplicate.take_if(|_| silent_probes >= SILENT_PROBES);
        }
        report(duplicate);
    }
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
