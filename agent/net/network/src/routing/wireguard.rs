//! Encrypts the packets between the pods of different nodes with the kernel's WireGuard.
//!
//! The private key exists only in the kernel. It survives a restart of the agent, and a reboot replaces it. Other nodes
//! therefore do not take the handshakes of a Pi whose clock has gone back for replays.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;

use ipnet::IpNet;
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr, WireguardAttribute, WireguardCmd,
    WireguardMessage, WireguardPeer, WireguardPeerAttribute, WireguardPeerFlags,
};
use nix::errno::Errno;
use ring::rand::SystemRandom;
use rtnetlink::packet_core::NLM_F_DUMP;
use rtnetlink::packet_route::link::InfoKind;
use rtnetlink::{Handle, LinkUnspec, LinkWireguard};

use crate::error::{NetlinkContext, has_errno};
use crate::kernel::generic_netlink::GenericNetlink;
use crate::kernel::links::{self, WIREGUARD_INTERFACE};
use crate::{NetworkConfig, NetworkError, ipv6};

/// The UDP port of all nodes. WireGuard's usual port 51820 is left to the VPNs of users.
pub const WIREGUARD_PORT: u16 = 8474;
/// Starts the handshakes without any traffic of pods, and keeps the state in a firewall between the nodes.
const KEEPALIVE_SECONDS: u16 = 25;

/// The public key of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WireGuardKey(pub [u8; 32]);

/// Whether this node encrypts the packets of its pods to other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum EncryptionState {
    #[default]
    Off,
    /// The packets are not encrypted yet, but the other nodes can try handshakes with this key.
    Standby(WireGuardKey),
    /// The packets are not encrypted, and WireGuard does not work because of this error.
    Unavailable(String),
    /// The other nodes need this key.
    On(WireGuardKey),
    /// The packets are dropped, because of this error.
    Failed(String),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct WireGuardPeerConfig {
    pub(crate) endpoint: Option<SocketAddr>,
    /// The networks that are sent to the node, and the only sources that are accepted from it.
    pub(crate) allowed_ips: BTreeSet<IpNet>,
}

pub(crate) type WireGuardPeers = BTreeMap<WireGuardKey, WireGuardPeerConfig>;

#[derive(Clone, Copy, Debug)]
pub(crate) struct WireGuardDevice {
    pub(crate) index: u32,
    pub(crate) public_key: WireGuardKey,
}

/// Creates or corrects the device, and makes `peers` its only peers. Sessions with unchanged peers continue.
pub(crate) async fn ensure_wireguard_device(
    handle: &Handle,
    config: &NetworkConfig,
    mtu: u32,
    peers: WireGuardPeers,
) -> Result<WireGuardDevice, NetworkError> {
    if links::find_link(handle, WIREGUARD_INTERFACE).await?.is_none() {
        match handle.link().add(LinkWireguard::new(WIREGUARD_INTERFACE).build()).execute().await {
            Err(error) if has_errno(&error, Errno::EOPNOTSUPP) => return Err(NetworkError::WireGuardMissing),
            result => result.with_context(|| format!("create {WIREGUARD_INTERFACE}"))?,
        }
    }
    let link = links::get_link(handle, WIREGUARD_INTERFACE).await?;
    if links::link_kind(&link) != Some(&InfoKind::Wireguard) {
        let name = WIREGUARD_INTERFACE.to_owned();
        return Err(NetworkError::InterfaceConflict { name, why: "not a WireGuard device" });
    }
    let index = link.header.index;
    let result = tokio::task::spawn_blocking(move || configure_device(index, &peers)).await;
    let public_key = result.map_err(io::Error::other).flatten().map_err(NetworkError::WireGuard)?;
    let result = handle.link().set(LinkUnspec::new_with_index(index).mtu(mtu).up().build()).execute().await;
    result.with_context(|| format!("set up {WIREGUARD_INTERFACE} with UDP port {WIREGUARD_PORT}"))?;
    if config.ipv6.is_some() {
        ipv6::prepare_own_interface(WIREGUARD_INTERFACE)?;
    }
    Ok(WireGuardDevice { index, public_key })
}

/// Returns the peers that have completed a handshake, for which packets have passed in both directions.
pub(crate) async fn read_answering_peers() -> io::Result<BTreeSet<WireGuardKey>> {
    sys::run_blocking(|| {
        let attributes = vec![WireguardAttribute::IfName(WIREGUARD_INTERFACE.to_owned())];
        let request = WireguardMessage { cmd: WireguardCmd::GetDevice, attributes };
        let messages = GenericNetlink::open::<WireguardMessage>()?.request(request, NLM_F_DUMP)?;
        Ok(DeviceState::parse(messages).answering_peers)
    })
    .await
}

/// Whether the kernel has WireGuard.
pub async fn has_wireguard() -> bool {
    // The kernel loads the module when its netlink family is requested.
    sys::run_blocking(|| GenericNetlink::open::<WireguardMessage>().is_ok()).await
}

/// Returns the device's public key.
fn configure_device(index: u32, peers: &WireGuardPeers) -> io::Result<WireGuardKey> {
    let netlink = GenericNetlink::open::<WireguardMessage>()?;
    let message = |cmd, attribute: Option<WireguardAttribute>| WireguardMessage {
        cmd,
        attributes: [WireguardAttribute::IfIndex(index)].into_iter().chain(attribute).collect(),
    };
    let read = || netlink.request(message(WireguardCmd::GetDevice, None), NLM_F_DUMP).map(DeviceState::parse);
    let set = |attribute| netlink.request(message(WireguardCmd::SetDevice, Some(attribute)), 0);
    set(WireguardAttribute::ListenPort(WIREGUARD_PORT))?;
    let mut device = read()?;
    if device.public_key.is_none() {
        // The kernel turns any 32 bytes into a valid key.
        let private_key =
            ring::rand::generate(&SystemRandom::new()).map_err(|_| io::Error::other("no random numbers"))?;
        set(WireguardAttribute::PrivateKey(private_key.expose()))?;
        device = read()?;
    }
    // One message for each peer, because an attribute has at most 64 KiB.
    for mut change in peer_changes(&device.peers, peers) {
        change.0.push(WireguardPeerAttribute::PersistentKeepalive(KEEPALIVE_SECONDS));
        set(WireguardAttribute::Peers(vec![change]))?;
    }
    Ok(device.public_key.ok_or(io::ErrorKind::InvalidData)?)
}

fn peer_changes(current: &WireGuardPeers, wanted: &WireGuardPeers) -> Vec<WireguardPeer> {
    use WireguardPeerAttribute::{AllowedIps, Endpoint, Flags, PublicKey};
    let removed_keys = current.keys().filter(|key| !wanted.contains_key(key));
    let removals = removed_keys.map(|key| vec![PublicKey(key.0), Flags(WireguardPeerFlags::RemoveMe)]);
    let changed_peers = wanted.iter().filter(|(key, peer)| current.get(key) != Some(peer));
    let updates = changed_peers.map(|(key, peer)| {
        let mut attributes = vec![PublicKey(key.0)];
        attributes.extend(peer.endpoint.map(Endpoint));
        // Unchanged networks are not sent, because the kernel drops packets while it replaces a peer's networks.
        if current.get(key).is_none_or(|current| current.allowed_ips != peer.allowed_ips) {
            let allowed_ips = peer.allowed_ips.iter().map(encode_allowed_ip).collect();
            attributes.extend([Flags(WireguardPeerFlags::ReplaceAllowedIps), AllowedIps(allowed_ips)]);
        }
        attributes
    });
    removals.chain(updates).map(WireguardPeer).collect()
}

fn encode_allowed_ip(network: &IpNet) -> WireguardAllowedIp {
    let family = match network {
        IpNet::V4(_) => WireguardAddressFamily::Ipv4,
        IpNet::V6(_) => WireguardAddressFamily::Ipv6,
    };
    WireguardAllowedIp(vec![
        WireguardAllowedIpAttr::Family(family),
        WireguardAllowedIpAttr::IpAddr(network.network()),
        WireguardAllowedIpAttr::Cidr(network.prefix_len()),
    ])
}

fn parse_allowed_ip(allowed_ip: &WireguardAllowedIp) -> Option<IpNet> {
    let (mut address, mut prefix_len) = (None, None);
    for attribute in &allowed_ip.0 {
        match attribute {
            WireguardAllowedIpAttr::IpAddr(value) => address = Some(*value),
            WireguardAllowedIpAttr::Cidr(value) => prefix_len = Some(*value),
            _ => {}
        }
    }
    IpNet::new(address?, prefix_len?).ok()
}

#[derive(Debug, Default)]
struct DeviceState {
    /// `None` until the device has a private key.
    public_key: Option<WireGuardKey>,
    peers: WireGuardPeers,
    answering_peers: BTreeSet<WireGuardKey>,
}

impl DeviceState {
    fn parse(messages: Vec<WireguardMessage>) -> Self {
        let mut state = Self::default();
        for attribute in messages.into_iter().flat_map(|message| message.attributes) {
            match attribute {
                WireguardAttribute::PublicKey(key) => state.public_key = Some(WireGuardKey(key)),
                WireguardAttribute::Peers(peers) => peers.iter().for_each(|peer| state.add_peer(peer)),
                _ => {}
            }
        }
        state
    }

    /// The networks of one peer can be spread over several messages.
    fn add_peer(&mut self, peer: &WireguardPeer) {
        let key = peer.0.iter().find_map(|attribute| match attribute {
            WireguardPeerAttribute::PublicKey(key) => Some(WireGuardKey(*key)),
            _ => None,
        });
        let Some(key) = key else { return };
        let config = self.peers.entry(key).or_default();
        for attribute in &peer.0 {
            match attribute {
                WireguardPeerAttribute::Endpoint(endpoint) => config.endpoint = Some(*endpoint),
                WireguardPeerAttribute::AllowedIps(networks) => {
                    config.allowed_ips.extend(networks.iter().filter_map(parse_allowed_ip));
                }
                WireguardPeerAttribute::LastHandshake(time) if time.seconds > 0 => {
                    self.answering_peers.insert(key);
                }
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_peers_are_sent_to_the_kernel() {
        let peer = |key: u8, host: u8| {
            let networks = [format!("10.1.{host}.0/24"), format!("fd01:0:0:{host}::/64")];
            let allowed_ips = networks.map(|network| network.parse().unwrap()).into();
            let endpoint = Some(SocketAddr::from(([192, 168, 1, host], WIREGUARD_PORT)));
            (WireGuardKey([key; 32]), WireGuardPeerConfig { endpoint, allowed_ips })
        };
        let peers = WireGuardPeers::from([peer(1, 1), peer(2, 2)]);
        let attributes = vec![WireguardAttribute::Peers(peer_changes(&WireGuardPeers::new(), &peers))];
        let device = DeviceState::parse(vec![WireguardMessage { cmd: WireguardCmd::GetDevice, attributes }]);
        assert_eq!(device.peers, peers);
        assert_eq!(peer_changes(&device.peers, &peers), []);
        // The second node has another key after a reboot.
        let changes = peer_changes(&device.peers, &[peer(1, 1), peer(3, 2)].into());
        let keys: Vec<_> = changes.iter().map(|change| change.0[0].clone()).collect();
        assert_eq!(keys, [[2; 32], [3; 32]].map(WireguardPeerAttribute::PublicKey));
        assert_eq!(changes[0].0[1], WireguardPeerAttribute::Flags(WireguardPeerFlags::RemoveMe));
    }
}
