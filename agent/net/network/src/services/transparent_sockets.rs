//! Lets the service forwarder connect to pods with the addresses of clients (`IP_TRANSPARENT`), so that pods see who
//! connects. The replies of a pod have the client as their destination, but must return to the forwarder's socket.
//!
//! Each connection remembers the node whose forwarder opened it. The identifier of a node is the gateway address of
//! its pods, which is also a part of its MAC address in the [`client_tunnel`](crate::services::client_tunnel):
//!
//! ```text
//!   socket with CLIENT_ADDRESS_MARK ──▶ ct mark = this node ──┬── pod of this node
//!                                                             └── bramble.client ──▶ ct mark = sender ──▶ pod
//!   reply ──▶ mark = ct mark ──▶ routing table of that node: local delivery, or back through bramble.client
//!
//! table ip bramble-client {    # and `table ip6 bramble-client`, if pods have IPv6 addresses
//!     chain raw-prerouting {
//!         type filter hook prerouting priority raw;
//!         iifname "bramble.client" ct original zone set ZONE_IN_SOURCE_MAC
//!     }
//!     chain raw-output {
//!         type filter hook output priority raw;
//!         meta mark CLIENT_ADDRESS_MARK ct original zone set ZONE_OF_THIS_NODE
//!     }
//!     chain prerouting {
//!         type filter hook prerouting priority mangle;
//!         iifname "bramble.client" ct direction original ct mark set NODE_IN_SOURCE_MAC
//!         ct direction reply ct mark CLUSTER_CIDR meta mark set ct mark
//!     }
//!     chain output {
//!         type route hook output priority mangle;
//!         meta mark CLIENT_ADDRESS_MARK ct direction original ct mark set THIS_NODE
//!         ct direction reply ct mark CLUSTER_CIDR meta mark set ct mark
//!     }
//!     chain postrouting {
//!         type filter hook postrouting priority mangle;
//!         oifname "bramble.client" meta mark != INGRESS_MARK meta mark set 0
//!         oifname "bramble.vx" meta mark != INGRESS_MARK meta mark set 0
//!     }
//!     chain srcnat {
//!         type nat hook postrouting priority srcnat;
//!         oifname "bramble.client" ip saddr ADDRESS_OF_OTHER_NODE snat to NETWORK_ADDRESS_OF_POD_CIDR
//!     }
//! }
//! ```
//!
//! A forwarder selects a source port without knowing which ports the client and the forwarders of other nodes use for
//! the same pod. So the connections of each forwarder have their own conntrack zone. If two connections have the same
//! addresses and ports, the kernel then changes the source port of the later one.
//!
//! The encapsulated packets of a tunnel inherit the mark, with which they would be routed into the tunnel again, or
//! refused by the network policies of a pod whose address is in the mark. The mark of the ingress stays, because
//! [`ingress_rules`](crate::filtering::ingress_rules) reads it later.
//!
//! Other nodes cannot keep their addresses as clients of their own pods. A node drops IPv4 packets that come from
//! outside with its own address, and does not return replies to its own IPv6 addresses. The replacement is not the gateway,
//! because network policies would take the client for the ingress.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::rule::{RuleAttribute, RuleMessage};
use rtnetlink::{Handle, IpVersion};

use crate::filtering::ingress_rules::{INGRESS_MARK, network_address_of_gateway};
use crate::filtering::nft::{
    self, ConntrackField, IpField, MetaField, NftBatch, NftFamily, NftHook, NftRule, NftTable, Operator,
    PayloadBase,
};
use crate::kernel::links;
use crate::routing::routing_rules::MARK_RULE_PRIORITY;
use crate::routing::vxlan::{CLIENT_TUNNEL, POD_TUNNEL, VxlanDevice};
use crate::routing::{routes, routing_rules};
use crate::{NetworkConfig, NetworkError, PeerNode};

/// The mark (`SO_MARK`) of sockets with a client's address.
pub const CLIENT_ADDRESS_MARK: u32 = 0x6201;
/// The routing table for connections with a client's address. It contains the routes through the client tunnel.
pub(crate) const CLIENT_CONNECTIONS_TABLE: u32 = 97;
/// A routing table in which every address is local to this node.
const LOCAL_DELIVERY_TABLE: u8 = 99;

const CLIENT_TABLE: NftTable = NftTable { family: NftFamily::Ipv4, name: "bramble-client" };
const IPV6_CLIENT_TABLE: NftTable = NftTable { family: NftFamily::Ipv6, ..CLIENT_TABLE };
const RAW_PREROUTING_CHAIN: &str = "raw-prerouting";
const RAW_OUTPUT_CHAIN: &str = "raw-output";
const PREROUTING_CHAIN: &str = "prerouting";
const OUTPUT_CHAIN: &str = "output";
const POSTROUTING_CHAIN: &str = "postrouting";
const SOURCE_NAT_CHAIN: &str = "srcnat";
const DIRECTION_ORIGINAL: &[u8] = &[0];
const DIRECTION_REPLY: &[u8] = &[1];
/// The position of the last four bytes of the source MAC address in an Ethernet frame.
const NODE_IN_SOURCE_MAC: (u32, u32) = (8, 4);
/// The position of its last two bytes, which are the zone of the node. As the end of a gateway address, they are never
/// zero, the default zone.
const ZONE_IN_SOURCE_MAC: (u32, u32) = (10, 2);

/// The rules for connections with a client's address.
#[derive(Debug)]
pub(crate) struct TransparentSocketRules {
    gateway: Ipv4Addr,
    cluster_cidr: Ipv4Net,
    ipv6_pod_cidr: Option<Ipv6Net>,
    /// The other nodes that can use the client tunnel. `None` until they are known: then the routing rules and the
    /// tables from before a restart remain.
    peers: tokio::sync::Mutex<Option<Vec<PeerNode>>>,
}

impl TransparentSocketRules {
    /// Installs the rules for the pods of this node. Existing tables remain until the first
    /// [`TransparentSocketRules::update`], because the forwarder still needs their rules for other nodes.
    pub(crate) async fn install(
        handle: &Handle,
        config: &NetworkConfig,
    ) -> Result<TransparentSocketRules, NetworkError> {
        let rules = TransparentSocketRules {
            gateway: config.pod_gateway(),
            cluster_cidr: config.cluster_cidr,
            ipv6_pod_cidr: config.ipv6.map(|ipv6| ipv6.pod_cidr),
            peers: tokio::sync::Mutex::default(),
        };
        // Otherwise the kernel assigns packets to sockets before it routes them, and drops those that it should forward to
        // a client if a socket of the forwarder has the same addresses and ports. This setting also applies to IPv6.
        if let Err(error) = links::set_sysctl("net/ipv4/ip_early_demux", "0") {
            tracing::debug!(%error, "cannot disable early demultiplexing");
        }
        rules.restore(handle).await?;
        Ok(rules)
    }

    /// The nodes of the last successful [`TransparentSocketRules::update`].
    pub(crate) async fn peers(&self) -> Vec<PeerNode> {
        self.peers.lock().await.clone().unwrap_or_default()
    }

    /// Changes the rules until they match `peers`. Existing connections continue.
    pub(crate) async fn update(&self, handle: &Handle, peers: Vec<PeerNode>) -> Result<(), NetworkError> {
        let mut current_peers = self.peers.lock().await;
        if current_peers.as_ref() != Some(&peers) {
            self.replace_packet_rules(self.nft_tables(), Some(&peers)).await?;
        }
        self.reconcile_routing_rules(handle, Some(&peers)).await?;
        *current_peers = Some(peers);
        Ok(())
    }

    /// Replaces the tables from before a restart, unless [`TransparentSocketRules::update`] has done so. They may be
    /// from another version or configuration.
    pub(crate) async fn replace_inherited_tables(&self) -> Result<(), NetworkError> {
        let peers = self.peers.lock().await;
        if peers.is_none() {
            self.replace_packet_rules(self.nft_tables(), None).await?;
        }
        Ok(())
    }

    /// Restores the rules that another program has removed, or replaced with a saved copy.
    pub(crate) async fn restore(&self, handle: &Handle) -> Result<(), NetworkError> {
        let peers = self.peers.lock().await;
        let mut missing_tables = Vec::new();
        for table in self.nft_tables() {
            let is_installed = match *peers {
                Some(_) => nft::is_chain_intact(table, PREROUTING_CHAIN).await,
                // The tables of an earlier version are never intact, and remain until the first update.
                None => nft::is_chain_installed(table, SOURCE_NAT_CHAIN).await,
            };
            if !is_installed.map_err(NetworkError::TransparentSocketRule)? {
                missing_tables.push(table);
            }
        }
        if !missing_tables.is_empty() {
            self.replace_packet_rules(missing_tables, peers.as_deref()).await?;
        }
        if self.ipv6_pod_cidr.is_none() {
            remove_ipv6_packet_rules().await?;
        }
        self.reconcile_routing_rules(handle, peers.as_deref()).await
    }

    /// The table of each IP version that pods use.
    fn nft_tables(&self) -> Vec<NftTable> {
        [CLIENT_TABLE].into_iter().chain(self.ipv6_pod_cidr.map(|_| IPV6_CLIENT_TABLE)).collect()
    }

    async fn reconcile_routing_rules(
        &self,
        handle: &Handle,
        peers: Option<&[PeerNode]>,
    ) -> Result<(), NetworkError> {
        self.reconcile_mark_rules(handle, AddressFamily::Inet, IpVersion::V4, peers).await?;
        if self.ipv6_pod_cidr.is_some() {
            self.reconcile_mark_rules(handle, AddressFamily::Inet6, IpVersion::V6, peers).await?;
        }
        Ok(())
    }

    async fn reconcile_mark_rules(
        &self,
        handle: &Handle,
        family: AddressFamily,
        version: IpVersion,
        peers: Option<&[PeerNode]>,
    ) -> Result<(), NetworkError> {
        routes::make_all_addresses_local_in_table(handle, family, LOCAL_DELIVERY_TABLE).await?;
        let mut missing_rules = self.tables_by_mark(peers);
        let mut outdated_rules = Vec::new();
        for ((mark, table), rule) in list_mark_rules(handle, version).await? {
            let has_priority = rule.attributes.contains(&RuleAttribute::Priority(MARK_RULE_PRIORITY));
            if has_priority && missing_rules.get(&mark) == Some(&table) {
                missing_rules.remove(&mark);
            } else if peers.is_some() {
                outdated_rules.push(rule);
            }
        }
        // New rules are added before the old rules are deleted, because open connections need a rule at every moment.
        for (mark, table) in missing_rules {
            add_mark_rule(handle, family, mark, table).await?;
        }
        for rule in outdated_rules {
            routing_rules::delete_rule(handle, rule).await?;
        }
        Ok(())
    }

    /// The routing table for each mark.
    fn tables_by_mark(&self, peers: Option<&[PeerNode]>) -> BTreeMap<u32, u32> {
        let gateways = peers.into_iter().flatten().map(PeerNode::gateway);
        let other_nodes = gateways.map(|gateway| (node_mark(gateway), node_table(gateway)));
        let local_rules = [
            (CLIENT_ADDRESS_MARK, CLIENT_CONNECTIONS_TABLE),
            (node_mark(self.gateway), LOCAL_DELIVERY_TABLE.into()),
        ];
        other_nodes.chain(local_rules).collect()
    }

    async fn replace_packet_rules(
        &self,
        tables: Vec<NftTable>,
        peers: Option<&[PeerNode]>,
    ) -> Result<(), NetworkError> {
        let addresses: BTreeSet<IpAddr> =
            peers.into_iter().flatten().flat_map(PeerNode::node_addresses).collect();
        let mut batch = NftBatch::new();
        for table in tables {
            let network_address = match self.ipv6_pod_cidr {
                Some(pod_cidr) if table.family == NftFamily::Ipv6 => pod_cidr.network().into(),
                _ => network_address_of_gateway(self.gateway.into()),
            };
            add_packet_rules(&mut batch, table, self.gateway, self.cluster_cidr, &addresses, network_address);
        }
        batch.commit().await.map_err(NetworkError::TransparentSocketRule)
    }
}

async fn remove_ipv6_packet_rules() -> Result<(), NetworkError> {
    let result = nft::remove_table_with_chain(IPV6_CLIENT_TABLE, PREROUTING_CHAIN).await;
    result.map_err(NetworkError::TransparentSocketRule)
}

pub(crate) async fn remove_packet_rules() -> Result<(), NetworkError> {
    remove_ipv6_packet_rules().await?;
    nft::remove_table(CLIENT_TABLE).await.map_err(NetworkError::TransparentSocketRule)
}

/// The mark of packets and connections that belong to a node. In memory, it is the address itself.
fn node_mark(gateway: Ipv4Addr) -> u32 {
    u32::from_ne_bytes(gateway.octets())
}

/// The number of the routing table that leads to a node.
pub(crate) fn node_table(gateway: Ipv4Addr) -> u32 {
    gateway.into()
}

/// Adds the table of one IP version.
fn add_packet_rules(
    batch: &mut NftBatch,
    table: NftTable,
    gateway: Ipv4Addr,
    cluster_cidr: Ipv4Net,
    node_addresses: &BTreeSet<IpAddr>,
    network_address: IpAddr,
) {
    let from_tunnel =
        || NftRule::new().match_interface(MetaField::InputInterface, Operator::Equal, CLIENT_TUNNEL.name);
    let to_tunnel = |device: VxlanDevice| {
        NftRule::new().match_interface(MetaField::OutputInterface, Operator::Equal, device.name)
    };
    let clear_mark = |device| {
        let rule = to_tunnel(device).load_meta(MetaField::Mark);
        rule.compare(Operator::NotEqual, &INGRESS_MARK.to_ne_bytes()).load_constant(&[0; 4]).set_mark()
    };
    let route_replies = route_replies(cluster_cidr);
    let remember_sender = match_direction(from_tunnel(), DIRECTION_ORIGINAL)
        .load_payload(PayloadBase::LinkLayer, NODE_IN_SOURCE_MAC.0, NODE_IN_SOURCE_MAC.1)
        .set_connection_mark();

    batch.replace_table(table);
    let priority = NftHook::PRIORITY_MANGLE;
    let mut add_chain = |name: &str, hook: NftHook, rules: Vec<NftRule>| {
        batch.add_base_chain(table, name, hook);
        for rule in rules {
            batch.add_rule(table, name, rule);
        }
    };
    let raw_hook = |hook| NftHook { chain_type: "filter", hook, priority: NftHook::PRIORITY_RAW };
    let zone_of_sender =
        from_tunnel().load_payload(PayloadBase::LinkLayer, ZONE_IN_SOURCE_MAC.0, ZONE_IN_SOURCE_MAC.1);
    add_chain(RAW_PREROUTING_CHAIN, raw_hook(NftHook::PREROUTING), vec![zone_of_sender.set_original_zone()]);
    let own_zone = match_client_address_mark().load_constant(&gateway.octets()[2..]);
    add_chain(RAW_OUTPUT_CHAIN, raw_hook(NftHook::OUTPUT), vec![own_zone.set_original_zone()]);
    add_chain(
        PREROUTING_CHAIN,
        NftHook { chain_type: "filter", hook: NftHook::PREROUTING, priority },
        vec![remember_sender, route_replies.clone()],
    );
    add_chain(
        OUTPUT_CHAIN,
        NftHook { chain_type: "route", hook: NftHook::OUTPUT, priority },
        vec![remember_this_node(gateway), route_replies],
    );
    add_chain(
        POSTROUTING_CHAIN,
        NftHook { chain_type: "filter", hook: NftHook::POSTROUTING, priority },
        [CLIENT_TUNNEL, POD_TUNNEL].map(clear_mark).into(),
    );
    let hide_node = |address: &IpAddr| {
        to_tunnel(CLIENT_TUNNEL)
            .match_network(IpField::Source, Operator::Equal, &IpNet::from(*address))
            .replace_source_address(network_address)
    };
    add_chain(
        SOURCE_NAT_CHAIN,
        NftHook { chain_type: "nat", hook: NftHook::POSTROUTING, priority: NftHook::PRIORITY_SOURCE_NAT },
        node_addresses
            .iter()
            .filter(|address| NftFamily::of_address(address) == table.family)
            .map(hide_node)
            .collect(),
    );
}

fn match_direction(rule: NftRule, direction: &[u8]) -> NftRule {
    rule.load_conntrack(ConntrackField::Direction).compare(Operator::Equal, direction)
}

/// Marks replies with the node whose forwarder opened the connection.
fn route_replies(cluster_cidr: Ipv4Net) -> NftRule {
    match_direction(NftRule::new(), DIRECTION_REPLY)
        .load_conntrack(ConntrackField::Mark)
        .mask(&cluster_cidr.netmask().octets())
        .compare(Operator::Equal, &cluster_cidr.network().octets())
        .load_conntrack(ConntrackField::Mark)
        .set_mark()
}

/// Starts a rule that matches the packets of sockets with [`CLIENT_ADDRESS_MARK`].
pub fn match_client_address_mark() -> NftRule {
    NftRule::new().load_meta(MetaField::Mark).compare(Operator::Equal, &CLIENT_ADDRESS_MARK.to_ne_bytes())
}

/// Marks the connections that the forwarder of this node opens with a client's address.
fn remember_this_node(gateway: Ipv4Addr) -> NftRule {
    match_direction(match_client_address_mark(), DIRECTION_ORIGINAL)
        .load_constant(&gateway.octets())
        .set_connection_mark()
}

/// Lists the routing rules of this module with their marks and tables.
async fn list_mark_rules(
    handle: &Handle,
    version: IpVersion,
) -> Result<Vec<((u32, u32), RuleMessage)>, NetworkError> {
    let rules = routing_rules::list_own_rules(handle, version).await?.into_iter();
    Ok(rules.filter_map(|rule| Some((parse_mark_rule(&rule)?, rule))).collect())
}

/// Returns `None` for the rules of external ports, which have no mark.
fn parse_mark_rule(rule: &RuleMessage) -> Option<(u32, u32)> {
    let (mut mark, mut table) = (None, rule.header.table.into());
    for attribute in &rule.attributes {
        match attribute {
            RuleAttribute::FwMark(number) => mark = Some(*number),
            RuleAttribute::Table(number) => table = *number,
            _ => {}
        }
    }
    Some((mark?, table))
}

async fn add_mark_rule(
    handle: &Handle,
    family: AddressFamily,
    mark: u32,
    table: u32,
) -> Result<(), NetworkError> {
    // The header has no space for large numbers, so the attribute is used for all.
    let mut rule = routing_rules::rule_for_table(family, 0, MARK_RULE_PRIORITY);
    rule.attributes.extend([RuleAttribute::FwMark(mark), RuleAttribute::Table(table)]);
    routing_rules::add_rule(handle, rule).await
}
