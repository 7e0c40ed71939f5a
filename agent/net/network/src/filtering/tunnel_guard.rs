//! Keeps other machines out of the pod network, and the packets of pods inside the tunnel that connects the nodes. When a VPN goes down, the kernel sends its
//! packets by the default route at once, also while no agent runs.
//!
//! ```text
//! table ip bramble-guard {    # and ip6
//!     chain postrouting {
//!         type filter hook postrouting priority filter;
//!         # If the node's address is on a VPN, or missing:
//!         ip daddr OTHER_NODE oifname != "wg0" udp dport 8472 drop
//!         ip daddr OTHER_NODE oifname != "wg0" ip saddr POD_CIDR oifname != "bram*" drop
//!         # With encryption:
//!         oifname != "bram*" oifname != "lo" ip daddr CLUSTER_CIDR drop
//!         oifname != "bram*" oifname != "lo" udp dport 8472 drop
//!     }
//!     chain prerouting {
//!         type filter hook prerouting priority filter;
//!         # With encryption:
//!         iifname != "bram*" iifname != "lo" ip saddr CLUSTER_CIDR drop
//!         iifname != "bram*" iifname != "lo" udp dport 8472 drop
//!         # Always:
//!         ct state established,related accept
//!         iifname != "bram*" iifname != "lo" ip daddr CLUSTER_CIDR goto from-outside    # and for the service range
//!         iifname != "bram*" iifname != "lo" udp dport 8472 goto from-outside
//!     }
//!     chain from-outside {
//!         ct status dnat accept
//!         meta iiftype none accept    # a VPN that ends on this node
//!         ip saddr ADMITTED_NETWORK accept    # for each network
//!         drop
//!     }
//! }
//! ```
//!
//! An agent of 25db34d3 replaces this table, so a rollback leaves no outdated list of nodes behind.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use nix::libc::{ARPHRD_NONE, IPPROTO_UDP};

use crate::filtering::nft::{
    self, IpField, MetaField, NftBatch, NftFamily, NftHook, NftRule, NftTable, Operator,
};
use crate::kernel::links::INTERFACE_PREFIX;
use crate::{NetworkConfig, NetworkError};

const TABLE_NAME: &str = "bramble-guard";
const POSTROUTING_CHAIN: &str = "postrouting";
const PREROUTING_CHAIN: &str = "prerouting";
const OUTSIDE_CHAIN: &str = "from-outside";

/// Who may open connections to pods and cluster IPs from another machine. The default admits everyone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterBoundary {
    /// The ranges of pods and services.
    pub closed_networks: Vec<IpNet>,
    pub admitted_networks: BTreeSet<IpNet>,
}

/// The rules of one table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct GuardChains {
    incoming: Vec<NftRule>,
    outgoing: Vec<NftRule>,
    from_outside: Vec<NftRule>,
}

/// The rules of each table that has any.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GuardRules(BTreeMap<NftFamily, GuardChains>);

impl GuardRules {
    /// Lets the packets of pods reach a node only through `interface`, or not at all.
    pub(crate) fn restrict_node(&mut self, config: &NetworkConfig, node: IpAddr, interface: Option<&str>) {
        let mut to_node = NftRule::new().match_network(IpField::Destination, Operator::Equal, &node.into());
        if let Some(name) = interface {
            to_node = to_node.match_interface(MetaField::OutputInterface, Operator::NotEqual, name);
        }
        let pods = match node {
            IpAddr::V4(_) => Some(IpNet::V4(config.pod_cidr)),
            IpAddr::V6(_) => config.ipv6.map(|ipv6| IpNet::V6(ipv6.pod_cidr)),
        };
        let from_pods = pods.map(|pods| {
            to_node.clone().match_network(IpField::Source, Operator::Equal, &pods).match_interface_prefix(
                MetaField::OutputInterface,
                Operator::NotEqual,
                INTERFACE_PREFIX,
            )
        });
        let rules = [match_vxlan(to_node, config)].into_iter().chain(from_pods);
        self.0
            .entry(NftFamily::of_address(&node))
            .or_default()
            .outgoing
            .extend(rules.map(NftRule::drop_packet));
    }

    /// Drops the packets of pods, and VXLAN packets, that would leave or enter the node outside of WireGuard.
    pub(crate) fn require_encryption(&mut self, config: &NetworkConfig) {
        let (outgoing, incoming) =
            (match_external(MetaField::OutputInterface), match_external(MetaField::InputInterface));
        for pods in &config.cluster_cidrs() {
            let chains = self.0.entry(NftFamily::of_address(&pods.addr())).or_default();
            let drop_pods = |rule: &NftRule, field| {
                rule.clone().match_network(field, Operator::Equal, pods).drop_packet()
            };
            chains.outgoing.push(drop_pods(&outgoing, IpField::Destination));
            chains.incoming.push(drop_pods(&incoming, IpField::Source));
        }
        for family in BTreeSet::from([NftFamily::Ipv4, NftFamily::of_address(&config.node_ip)]) {
            let chains = self.0.entry(family).or_default();
            chains.outgoing.push(match_vxlan(outgoing.clone(), config).drop_packet());
            chains.incoming.push(match_vxlan(incoming.clone(), config).drop_packet());
        }
    }

    /// Drops new connections of other machines. Call this last, because its rules accept the other packets.
    pub(crate) fn close_boundary(&mut self, config: &NetworkConfig, boundary: &ClusterBoundary) {
        let family_of = |network: &IpNet| NftFamily::of_address(&network.addr());
        let external = match_external(MetaField::InputInterface);
        for family in BTreeSet::from_iter(boundary.closed_networks.iter().map(family_of)) {
            let (chains, has_family) =
                (self.0.entry(family).or_default(), |net: &&IpNet| family_of(net) == family);
            let to_network =
                |network| external.clone().match_network(IpField::Destination, Operator::Equal, network);
            // VXLAN would carry any packet past the other rules.
            let entrances = boundary.closed_networks.iter().filter(has_family).map(to_network);
            let entrances = entrances.chain([match_vxlan(external.clone(), config)]);
            chains.incoming.push(NftRule::new().match_established_connection().accept());
            chains.incoming.extend(entrances.map(|rule| rule.go_to(OUTSIDE_CHAIN)));
            let from_vpn = NftRule::new()
                .load_meta(MetaField::InputInterfaceType)
                .compare(Operator::Equal, &ARPHRD_NONE.to_ne_bytes());
            let from_network =
                |network| NftRule::new().match_network(IpField::Source, Operator::Equal, network);
            let admitted = boundary.admitted_networks.iter().filter(has_family).map(from_network);
            let accepted =
                [NftRule::new().match_replaced_destination(), from_vpn].into_iter().chain(admitted);
            chains.from_outside =
                accepted.map(NftRule::accept).chain([NftRule::new().drop_packet()]).collect();
        }
    }

    async fn install(&self) -> Result<(), NetworkError> {
        for family in [NftFamily::Ipv4, NftFamily::Ipv6] {
            let table = guard_table(family);
            let result = match self.0.get(&family) {
                Some(chains) => replace_table(table, chains).await,
                None => nft::remove_table_with_chain(table, POSTROUTING_CHAIN).await,
            };
            result.map_err(NetworkError::GuardRule)?;
        }
        Ok(())
    }

    async fn are_intact(&self) -> Result<bool, NetworkError> {
        for (family, chains) in &self.0 {
            let chain = if chains.outgoing.is_empty() { PREROUTING_CHAIN } else { POSTROUTING_CHAIN };
            let result = nft::is_chain_intact(guard_table(*family), chain).await;
            if !result.map_err(NetworkError::GuardRule)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// The installed rules. Those from before a restart remain until the first update.
#[derive(Debug, Default)]
pub(crate) struct TunnelGuard(tokio::sync::Mutex<Option<GuardRules>>);

impl TunnelGuard {
    pub(crate) async fn update(&self, rules: GuardRules) -> Result<(), NetworkError> {
        let mut installed_rules = self.0.lock().await;
        if installed_rules.as_ref() != Some(&rules) {
            rules.install().await?;
            *installed_rules = Some(rules);
        }
        Ok(())
    }

    /// Closes the boundary unless rules from before a restart exist.
    pub(crate) async fn close_if_open(
        &self,
        config: &NetworkConfig,
        boundary: &ClusterBoundary,
    ) -> Result<(), NetworkError> {
        let exists = nft::is_chain_installed(guard_table(NftFamily::Ipv4), PREROUTING_CHAIN).await;
        if exists.map_err(NetworkError::GuardRule)? {
            return Ok(());
        }
        let mut rules = GuardRules::default();
        rules.close_boundary(config, boundary);
        self.update(rules).await
    }

    /// Restores the rules that another program has removed, or replaced with a saved copy.
    pub(crate) async fn restore(&self) -> Result<(), NetworkError> {
        match &*self.0.lock().await {
            Some(rules) if !rules.are_intact().await? => rules.install().await,
            _ => Ok(()),
        }
    }
}

pub(crate) async fn remove_guard_rules() -> Result<(), NetworkError> {
    GuardRules::default().install().await
}

fn guard_table(family: NftFamily) -> NftTable {
    NftTable { family, name: TABLE_NAME }
}

fn match_external(interface: MetaField) -> NftRule {
    NftRule::new().match_interface_prefix(interface, Operator::NotEqual, INTERFACE_PREFIX).match_interface(
        interface,
        Operator::NotEqual,
        "lo",
    )
}

fn match_vxlan(rule: NftRule, config: &NetworkConfig) -> NftRule {
    rule.load_meta(MetaField::TransportProtocol)
        .compare(Operator::Equal, &[IPPROTO_UDP as u8])
        .load_destination_port()
        .compare(Operator::Equal, &config.vxlan_port.to_be_bytes())
}

async fn replace_table(table: NftTable, chains: &GuardChains) -> std::io::Result<()> {
    let mut batch = NftBatch::new();
    batch.replace_table(table);
    batch.add_chain(table, OUTSIDE_CHAIN);
    for rule in &chains.from_outside {
        batch.add_rule(table, OUTSIDE_CHAIN, rule.clone());
    }
    for (chain, hook, rules) in [
        (POSTROUTING_CHAIN, NftHook::POSTROUTING, &chains.outgoing),
        (PREROUTING_CHAIN, NftHook::PREROUTING, &chains.incoming),
    ] {
        batch.add_base_chain(
            table,
            chain,
            NftHook { chain_type: "filter", hook, priority: NftHook::PRIORITY_FILTER },
        );
        for rule in rules {
            batch.add_rule(table, chain, rule.clone());
        }
    }
    batch.commit().await
}
