//! Keeps the ingress apart from pods and from other programs of the node, in both directions:
//!
//! ```text
//! table ip bramble-ingress {    # and ip6, if pods have IPv6 addresses
//!     chain postrouting {
//!         type nat hook postrouting priority srcnat;
//!         ip saddr GATEWAY ip daddr CLUSTER_CIDR ip daddr != POD_CIDR
//!             meta l4proto tcp meta mark != INGRESS_MARK snat to NETWORK_ADDRESS
//!     }
//!     chain prerouting {
//!         type nat hook prerouting priority dstnat + 1;
//!         ip saddr POD_CIDR tcp dport 80 goto to-gateway    # both for each port of the ingress
//!         ip saddr CLUSTER_CIDR ip saddr != POD_CIDR iifname != "bramble.client"
//!             ip daddr GATEWAY tcp dport 80 dnat to THIS_NODE
//!     }
//!     chain to-gateway {
//!         ip daddr OTHER_NODE dnat to GATEWAY_OF_OTHER_NODE
//!         ip daddr CLUSTER_ADDRESS dnat to GATEWAY_OF_HOLDER
//!     }
//! }
//! ```
//!
//! The network policies of other nodes recognize the ingress by the gateway address, so no other TCP connection may have
//! this source. Connections of pods to the ingress stay in the pod network, because masquerading would give them the
//! address of a node, which allow lists for the LAN contain. The other node restores its address as the destination,
//! because the port may belong to a program that listens only there.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use nix::libc::IPPROTO_TCP;

use crate::filtering::nft::{
    self, IpField, MetaField, NftBatch, NftFamily, NftHook, NftRule, NftTable, Operator,
};
use crate::routing::vxlan::CLIENT_TUNNEL;
use crate::{NetworkConfig, NetworkError, PeerNode, ipv6};

/// The mark (`SO_MARK`) of the sockets with which the ingress connects to pods.
pub const INGRESS_MARK: u32 = 0x6203;

const TABLE_NAME: &str = "bramble-ingress";
const POSTROUTING_CHAIN: &str = "postrouting";
const PREROUTING_CHAIN: &str = "prerouting";
const TO_GATEWAY_CHAIN: &str = "to-gateway";

/// Returns the address before a node's gateway, the network address of its pod range. No pod has this address. Pods of
/// other nodes see it instead of the gateway if the client is not the ingress.
pub fn network_address_of_gateway(gateway: IpAddr) -> IpAddr {
    match gateway {
        IpAddr::V4(gateway) => Ipv4Addr::from_bits(gateway.to_bits().saturating_sub(1)).into(),
        IpAddr::V6(gateway) => Ipv6Addr::from_bits(gateway.to_bits().saturating_sub(1)).into(),
    }
}

/// Where clients reach the ingress, apart from the addresses of the nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IngressFrontends {
    pub tcp_ports: BTreeSet<u16>,
    pub cluster_address: Option<IpAddr>,
    /// The address of the node that holds the cluster address. If it is unknown, this node answers its pods.
    pub cluster_address_holder: Option<IpAddr>,
}

/// The rules of the table for one IP version.
#[derive(Clone, Debug, PartialEq, Eq)]
struct IngressChains {
    postrouting: NftRule,
    prerouting: Vec<NftRule>,
    to_gateway: Vec<NftRule>,
}

type IngressTables = BTreeMap<NftFamily, IngressChains>;

#[derive(Debug, Default)]
struct IngressRuleState {
    frontends: Option<IngressFrontends>,
    peers: Option<Vec<PeerNode>>,
    /// `None` before the first change, and after an error.
    installed: Option<IngressTables>,
}

/// The rules from before a restart remain until the frontends and the other nodes are known.
#[derive(Debug, Default)]
pub(crate) struct IngressRules(tokio::sync::Mutex<IngressRuleState>);

impl IngressRules {
    pub(crate) async fn set_frontends(
        &self,
        config: &NetworkConfig,
        frontends: IngressFrontends,
    ) -> Result<(), NetworkError> {
        let mut state = self.0.lock().await;
        state.frontends = Some(frontends);
        state.reconcile(config).await.map_err(NetworkError::IngressRule)
    }

    /// Logs an error instead of returning it, because pods can run without these rules. The next call of
    /// [`IngressRules::set_frontends`] tries again.
    pub(crate) async fn set_peers(&self, config: &NetworkConfig, peers: Vec<PeerNode>) {
        let mut state = self.0.lock().await;
        state.peers = Some(peers);
        if let Err(error) = state.reconcile(config).await {
            tracing::debug!(%error, "cannot install the packet rules of the ingress");
        }
    }

    /// Restores the rules that another program has removed, or replaced with a saved copy.
    pub(crate) async fn restore(&self, config: &NetworkConfig) -> Result<(), NetworkError> {
        let mut state = self.0.lock().await;
        let Some(tables) = &state.installed else { return Ok(()) };
        if !are_tables_intact(tables).await.map_err(NetworkError::IngressRule)? {
            state.installed = None;
            state.reconcile(config).await.map_err(NetworkError::IngressRule)?;
        }
        Ok(())
    }
}

impl IngressRuleState {
    async fn reconcile(&mut self, config: &NetworkConfig) -> io::Result<()> {
        let (Some(frontends), Some(peers)) = (&self.frontends, &self.peers) else { return Ok(()) };
        let tables = plan_tables(config, frontends, peers);
        if self.installed.take().as_ref() != Some(&tables) {
            install_tables(&tables).await?;
        }
        self.installed = Some(tables);
        Ok(())
    }
}

pub(crate) async fn remove_ingress_rules() -> Result<(), NetworkError> {
    install_tables(&IngressTables::new()).await.map_err(NetworkError::IngressRule)
}

fn plan_tables(config: &NetworkConfig, frontends: &IngressFrontends, peers: &[PeerNode]) -> IngressTables {
    let mut gateways_by_address: BTreeMap<IpAddr, IpAddr> = BTreeMap::new();
    for peer in peers {
        for address in peer.node_addresses() {
            gateways_by_address.extend(gateway_of_peer(peer, address).map(|gateway| (address, gateway)));
        }
    }
    let gateways = config.pod_addresses(config.pod_gateway());
    let networks = config.pod_cidrs().zip(config.cluster_cidrs()).zip(gateways);
    let plan_table = |((pod_cidr, cluster_cidr), gateway): ((IpNet, IpNet), IpAddr)| {
        let from_own_pod = NftRule::new().match_network(IpField::Source, Operator::Equal, &pod_cidr);
        // The forwarders of other nodes connect through the client tunnel, and mean the gateway itself.
        let from_other_pod = NftRule::new()
            .match_network(IpField::Source, Operator::Equal, &cluster_cidr)
            .match_network(IpField::Source, Operator::NotEqual, &pod_cidr)
            .match_interface(MetaField::InputInterface, Operator::NotEqual, CLIENT_TUNNEL.name)
            .match_network(IpField::Destination, Operator::Equal, &gateway.into());
        let mut prerouting = Vec::new();
        for port in &frontends.tcp_ports {
            prerouting.push(match_tcp_port(from_own_pod.clone(), *port).go_to(TO_GATEWAY_CHAIN));
            if config.node_ip.is_ipv4() == gateway.is_ipv4() {
                let rule = match_tcp_port(from_other_pod.clone(), *port);
                prerouting.push(rule.replace_destination_address(config.node_ip));
            }
        }
        // Another program may have the port on this node, so pods get the same server as clients in the LAN.
        let holder = peers.iter().find(|peer| Some(peer.address) == frontends.cluster_address_holder);
        let holder_gateway = holder.and_then(|peer| gateway_of_peer(peer, gateway)).unwrap_or(gateway);
        let cluster_address = frontends.cluster_address.map(|address| (address, holder_gateway));
        let destinations = gateways_by_address.clone().into_iter().chain(cluster_address);
        let chains = IngressChains {
            postrouting: reserve_gateway(gateway, &pod_cidr, &cluster_cidr),
            prerouting,
            to_gateway: destinations
                .filter(|(address, _)| address.is_ipv4() == gateway.is_ipv4())
                .map(|(address, gateway)| {
                    NftRule::new()
                        .match_network(IpField::Destination, Operator::Equal, &address.into())
                        .replace_destination_address(gateway)
                })
                .collect(),
        };
        (NftFamily::of_address(&gateway), chains)
    };
    networks.map(plan_table).collect()
}

/// Returns the gateway that has the IP version of `address`.
fn gateway_of_peer(peer: &PeerNode, address: IpAddr) -> Option<IpAddr> {
    if address.is_ipv4() {
        return Some(peer.gateway().into());
    }
    Some(ipv6::pod_address(peer.ipv6.as_ref()?.pod_cidr, peer.pod_cidr, peer.gateway()).into())
}

/// Only TCP is translated, because the ingress uses nothing else. With encryption, the UDP packets of the client tunnel
/// have the gateway as their source.
fn reserve_gateway(gateway: IpAddr, pod_cidr: &IpNet, cluster_cidr: &IpNet) -> NftRule {
    let to_other_nodes = NftRule::new()
        .match_network(IpField::Source, Operator::Equal, &gateway.into())
        .match_network(IpField::Destination, Operator::Equal, cluster_cidr)
        .match_network(IpField::Destination, Operator::NotEqual, pod_cidr);
    match_tcp(to_other_nodes)
        .load_meta(MetaField::Mark)
        .compare(Operator::NotEqual, &INGRESS_MARK.to_ne_bytes())
        .replace_source_address(network_address_of_gateway(gateway))
}

fn match_tcp(rule: NftRule) -> NftRule {
    rule.load_meta(MetaField::TransportProtocol).compare(Operator::Equal, &[IPPROTO_TCP as u8])
}

fn match_tcp_port(rule: NftRule, port: u16) -> NftRule {
    match_tcp(rule).load_destination_port().compare(Operator::Equal, &port.to_be_bytes())
}

fn ingress_table(family: NftFamily) -> NftTable {
    NftTable { family, name: TABLE_NAME }
}

async fn are_tables_intact(tables: &IngressTables) -> io::Result<bool> {
    for family in tables.keys() {
        if !nft::is_chain_intact(ingress_table(*family), POSTROUTING_CHAIN).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

async fn install_tables(tables: &IngressTables) -> io::Result<()> {
    for family in [NftFamily::Ipv4, NftFamily::Ipv6] {
        let table = ingress_table(family);
        match tables.get(&family) {
            Some(chains) => replace_table(table, chains).await?,
            None => nft::remove_table_with_chain(table, POSTROUTING_CHAIN).await?,
        }
    }
    Ok(())
}

async fn replace_table(table: NftTable, chains: &IngressChains) -> io::Result<()> {
    let mut batch = NftBatch::new();
    batch.replace_table(table);
    let nat_hook = |hook, priority| NftHook { chain_type: "nat", hook, priority };
    let source_hook = nat_hook(NftHook::POSTROUTING, NftHook::PRIORITY_SOURCE_NAT);
    batch.add_base_chain(table, POSTROUTING_CHAIN, source_hook);
    // The first translation applies, so the user's translations take precedence.
    let destination_hook = nat_hook(NftHook::PREROUTING, NftHook::PRIORITY_DESTINATION_NAT + 1);
    batch.add_base_chain(table, PREROUTING_CHAIN, destination_hook);
    batch.add_chain(table, TO_GATEWAY_CHAIN);
    batch.add_rule(table, POSTROUTING_CHAIN, chains.postrouting.clone());
    for (chain, rules) in [(PREROUTING_CHAIN, &chains.prerouting), (TO_GATEWAY_CHAIN, &chains.to_gateway)] {
        for rule in rules {
            batch.add_rule(table, chain, rule.clone());
        }
    }
    batch.commit().await
}
