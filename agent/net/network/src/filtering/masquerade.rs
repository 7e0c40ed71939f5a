//! Replaces the source address of packets that leave the cluster, and the port of the node's DNS queries:
//!
//! ```text
//! table ip bramble {    # and `table ip6 bramble`, if pods have IPv6 addresses
//!     chain postrouting {
//!         type nat hook postrouting priority srcnat;
//!         ip saddr POD_CIDR ip daddr != CLUSTER_CIDR oifname != "bram*" masquerade
//!         ip saddr != CLUSTER_CIDR oifname "bramble.wg" snat to NETWORK_ADDRESS
//!     }
//!     chain node-dns {    # only for IPv4
//!         type nat hook output priority dstnat;
//!         ip daddr 127.0.0.98 udp dport 53 dnat to 127.0.0.98:298    # and for TCP, and for 127.0.0.53 on cards
//!     }
//! }
//! ```
//!
//! Agents of all versions replace this table at their start. In a table of its own, `node-dns` would remain after a
//! rollback, and hide an agent that listens on port 53.

use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};

use ipnet::IpNet;
use nix::libc::{IPPROTO_TCP, IPPROTO_UDP};
use procfs::FromReadSI;
use procfs::net::UdpNetEntries;

use crate::NetworkError;
use crate::filtering::nft::{
    self, IpField, MetaField, NftBatch, NftFamily, NftHook, NftRule, NftTable, Operator,
};
use crate::kernel::links::{INTERFACE_PREFIX, WIREGUARD_INTERFACE};

const TABLE_NAME: &str = "bramble";
const MASQUERADE_CHAIN: &str = "postrouting";
const NODE_DNS_CHAIN: &str = "node-dns";

/// The address at which the agent answers DNS queries of this node's programs. If the agent is not running, the kernel
/// refuses the queries, and programs ask the next server without delay.
pub const NODE_DNS_ADDRESS: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 98), 53);
/// Receives the packets for [`NODE_DNS_ADDRESS`]. A socket with port 53 would keep Pi-hole from binding this port of all
/// addresses. The port is privileged, so that no other user can answer while the agent is not running.
pub const NODE_DNS_LISTEN_ADDRESS: SocketAddrV4 = SocketAddrV4::new(*NODE_DNS_ADDRESS.ip(), 298);
/// Cards move the stub of systemd-resolved to this address, for the same reason.
const MOVED_STUB_ADDRESS: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 53), 298);

/// Replaces the whole table of the CIDRs' IP version, so the rule of an earlier configuration disappears.
pub(crate) async fn replace_masquerade_rule(
    pod_cidr: impl Into<IpNet>,
    cluster_cidr: impl Into<IpNet>,
) -> Result<(), NetworkError> {
    let (pod_cidr, cluster_cidr) = (pod_cidr.into(), cluster_cidr.into());
    let table = masquerade_table(NftFamily::of_address(&pod_cidr.addr()));
    let hook =
        NftHook { chain_type: "nat", hook: NftHook::POSTROUTING, priority: NftHook::PRIORITY_SOURCE_NAT };
    let rule = NftRule::new()
        .match_network(IpField::Source, Operator::Equal, &pod_cidr)
        .match_network(IpField::Destination, Operator::NotEqual, &cluster_cidr)
        .match_interface_prefix(MetaField::OutputInterface, Operator::NotEqual, INTERFACE_PREFIX)
        .masquerade();
    let mut batch = NftBatch::new();
    batch.replace_table(table);
    batch.add_base_chain(table, MASQUERADE_CHAIN, hook);
    batch.add_rule(table, MASQUERADE_CHAIN, rule);
    // WireGuard accepts only the sources of pods, and the clients of a VPN or a routed network have other addresses.
    let routed_clients = NftRule::new()
        .match_network(IpField::Source, Operator::NotEqual, &cluster_cidr)
        .match_interface(MetaField::OutputInterface, Operator::Equal, WIREGUARD_INTERFACE);
    batch.add_rule(table, MASQUERADE_CHAIN, routed_clients.replace_source_address(pod_cidr.network()));
    if table.family == NftFamily::Ipv4 {
        add_node_dns_chain(&mut batch, table);
    }
    batch.commit().await.map_err(NetworkError::MasqueradeRule)
}

fn add_node_dns_chain(batch: &mut NftBatch, table: NftTable) {
    let hook =
        NftHook { chain_type: "nat", hook: NftHook::OUTPUT, priority: NftHook::PRIORITY_DESTINATION_NAT };
    batch.add_base_chain(table, NODE_DNS_CHAIN, hook);
    redirect_dns_port(batch, table, NODE_DNS_LISTEN_ADDRESS);
    if has_udp_socket(MOVED_STUB_ADDRESS) {
        redirect_dns_port(batch, table, MOVED_STUB_ADDRESS);
    }
}

fn has_udp_socket(address: SocketAddrV4) -> bool {
    UdpNetEntries::from_file("/proc/thread-self/net/udp", procfs::current_system_info())
        .is_ok_and(|sockets| sockets.0.iter().any(|socket| socket.local_address == address.into()))
}

/// Passes packets for port 53 of the listener's IP address to its port.
fn redirect_dns_port(batch: &mut NftBatch, table: NftTable, listener: SocketAddrV4) {
    for protocol in [IPPROTO_UDP, IPPROTO_TCP] {
        let rule = NftRule::new()
            .match_network(IpField::Destination, Operator::Equal, &IpAddr::V4(*listener.ip()).into())
            .load_meta(MetaField::TransportProtocol)
            .compare(Operator::Equal, &[protocol as u8])
            .load_destination_port()
            .compare(Operator::Equal, &NODE_DNS_ADDRESS.port().to_be_bytes())
            .replace_destination(listener);
        batch.add_rule(table, NODE_DNS_CHAIN, rule);
    }
}

/// Whether the rule for this IP version exists, and does not come from a saved ruleset.
pub(crate) async fn is_masquerade_rule_installed(family: NftFamily) -> Result<bool, NetworkError> {
    let result = nft::is_chain_intact(masquerade_table(family), MASQUERADE_CHAIN).await;
    result.map_err(NetworkError::MasqueradeRule)
}

pub(crate) async fn remove_ipv6_masquerade_rule() -> Result<(), NetworkError> {
    let result = nft::remove_table_with_chain(masquerade_table(NftFamily::Ipv6), MASQUERADE_CHAIN).await;
    result.map_err(NetworkError::MasqueradeRule)
}

pub(crate) async fn remove_masquerade_rules() -> Result<(), NetworkError> {
    remove_ipv6_masquerade_rule().await?;
    nft::remove_table(masquerade_table(NftFamily::Ipv4)).await.map_err(NetworkError::MasqueradeRule)
}

fn masquerade_table(family: NftFamily) -> NftTable {
    NftTable { family, name: TABLE_NAME }
}
