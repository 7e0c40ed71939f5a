//! Lets the kernel pass TCP connections from outside the cluster to pods of this node, without the service forwarder:
//!
//! ```text
//! table ip bramble-dnat {
//!     chain prerouting {
//!         type nat hook prerouting priority dstnat + 1;
//!         iifname "bram*" accept
//!         ip saddr CLUSTER_CIDR accept
//!         ip daddr ADDRESS tcp dport PORT counter dnat to ENDPOINT    # for each port
//!     }
//! }
//! ```
//!
//! These packets do not pass the input hook, where the node's firewall decides who may connect to a port. So a node with a
//! firewall has no such table. Open connections continue without their rule, because conntrack has the translation.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddrV4;

use ipnet::Ipv4Net;

use crate::filtering::nft::{
    self, BaseChain, DnatConnection, IpField, MetaField, NftBatch, NftFamily, NftHook, NftRule, NftTable,
    Operator,
};
use crate::kernel::links::INTERFACE_PREFIX;
use crate::{NetworkError, NodeNetwork};

const DNAT_TABLE: NftTable = NftTable { family: NftFamily::Ipv4, name: "bramble-dnat" };
const DNAT_CHAIN: &str = "prerouting";
/// The beginning of the names of all tables of Bramble.
const OWN_TABLE_PREFIX: &str = "bramble";
const IPPROTO_TCP: u8 = 6;

/// The endpoint for each address to which clients connect.
pub type DnatPorts = BTreeMap<SocketAddrV4, SocketAddrV4>;
/// The number of connections that each rule has translated, by the address to which the clients connected.
pub type DnatCounters = Vec<(SocketAddrV4, u64)>;

/// What the service proxy has requested, and what the kernel has.
#[derive(Debug, Default)]
pub(crate) struct DnatState {
    /// `None` until the ports are known: then the rules from before a restart remain, unless there is a firewall or
    /// they come from a saved ruleset.
    requested: Option<DnatPorts>,
    /// `None` before the first change, and after an error.
    installed: Option<DnatPorts>,
    /// The counters of rules that were removed since the last change of the requested ports.
    earlier_counters: DnatCounters,
    has_firewall: bool,
}

impl NodeNetwork {
    /// Translates exactly these ports, unless the node has a firewall. Returns the counters of the rules that this replaces.
    /// After an error, no port is translated until the ports change.
    pub async fn set_dnat_ports(&self, ports: DnatPorts) -> Result<DnatCounters, NetworkError> {
        let mut state = self.dnat.lock().await;
        if state.requested.as_ref() == Some(&ports) {
            return Ok(DnatCounters::new());
        }
        state.requested = Some(ports);
        state.reconcile(self.config.cluster_cidr).await?;
        Ok(std::mem::take(&mut state.earlier_counters))
    }

    /// Whether another program filters the packets that this node receives or forwards.
    pub async fn has_firewall(&self) -> bool {
        self.dnat.lock().await.has_firewall
    }

    /// Returns the counters since the last change of the ports.
    pub async fn read_dnat_counters(&self) -> Result<DnatCounters, NetworkError> {
        let state = self.dnat.lock().await;
        let counters = state.read_counters().await.map_err(NetworkError::DnatStatistics)?;
        Ok([&state.earlier_counters[..], &counters].concat())
    }

    /// Lists the translated connections to pods of this node, also those of earlier rules.
    pub async fn list_dnat_connections(&self) -> Result<Vec<DnatConnection>, NetworkError> {
        let mut connections = nft::list_dnat_connections().await.map_err(NetworkError::DnatStatistics)?;
        connections.retain(|connection| self.config.pod_cidr.contains(connection.endpoint.ip()));
        Ok(connections)
    }

    /// Restores the table if another program has removed or replaced it, and removes it if a firewall was enabled.
    pub(crate) async fn restore_dnat_rules(&self) -> Result<(), NetworkError> {
        let mut state = self.dnat.lock().await;
        // A failed attempt removes the table, which causes another call. That must not repeat the attempt.
        if state.requested.is_some() && state.installed.is_none() {
            return Ok(());
        }
        state.reconcile(self.config.cluster_cidr).await
    }
}

impl DnatState {
    async fn read_counters(&self) -> io::Result<DnatCounters> {
        let Some(ports) = self.installed.as_ref().filter(|ports| !ports.is_empty()) else {
            return Ok(DnatCounters::new());
        };
        let counters = nft::read_rule_counters(DNAT_TABLE, DNAT_CHAIN).await?;
        Ok(ports.keys().copied().zip(counters).collect())
    }

    async fn reconcile(&mut self, cluster_cidr: Ipv4Net) -> Result<(), NetworkError> {
        let result = self.replace_outdated_table(cluster_cidr).await;
        if result.is_err() && self.requested.is_some() {
            self.installed = None;
            // Outdated rules would lead to pods that no longer exist. The first error is the one to report.
            let _ = remove_dnat_rules().await;
        }
        result.map_err(NetworkError::DnatRule)
    }

    async fn replace_outdated_table(&mut self, cluster_cidr: Ipv4Net) -> io::Result<()> {
        let chains = nft::list_ipv4_base_chains().await?;
        let has_firewall = chains.iter().any(is_firewall_chain) || has_legacy_filter_table();
        if has_firewall && !self.has_firewall {
            tracing::info!("found a firewall, forwarding all connections from outside in userspace");
        }
        self.has_firewall = has_firewall;
        let has_table = chains.iter().any(|chain| chain.table == DNAT_TABLE.name);
        let is_intact = has_table && nft::is_chain_intact(DNAT_TABLE, DNAT_CHAIN).await?;
        let ports = match &self.requested {
            _ if has_firewall => DnatPorts::new(),
            Some(ports) => ports.clone(),
            // A table from a saved ruleset is removed, because its addresses may belong to other pods by now.
            None if has_table && !is_intact => DnatPorts::new(),
            None => return Ok(()),
        };
        let is_current =
            if ports.is_empty() { !has_table } else { is_intact && self.installed.as_ref() == Some(&ports) };
        if !is_current {
            if is_intact {
                // Lost counters must not prevent the change.
                let counters = self.read_counters().await.unwrap_or_default();
                self.earlier_counters.extend(counters.into_iter().filter(|(_, count)| *count > 0));
            }
            if ports.is_empty() {
                nft::remove_table(DNAT_TABLE).await?;
            } else {
                dnat_table(&ports, cluster_cidr).commit().await?;
            }
        }
        self.installed = Some(ports);
        Ok(())
    }
}

pub(crate) async fn remove_dnat_rules() -> Result<(), NetworkError> {
    nft::remove_table(DNAT_TABLE).await.map_err(NetworkError::DnatRule)
}

fn is_firewall_chain(chain: &BaseChain) -> bool {
    [NftHook::INPUT, NftHook::FORWARD].contains(&chain.hook) && !chain.table.starts_with(OWN_TABLE_PREFIX)
}

/// Whether `iptables-legacy` is in use. The file exists only if its kernel module is loaded.
fn has_legacy_filter_table() -> bool {
    let tables = std::fs::read_to_string("/proc/thread-self/net/ip_tables_names");
    tables.is_ok_and(|tables| tables.lines().any(|table| table == "filter"))
}

fn dnat_table(ports: &DnatPorts, cluster_cidr: Ipv4Net) -> NftBatch {
    let mut batch = NftBatch::new();
    batch.replace_table(DNAT_TABLE);
    // The first translation applies, so those of the user take precedence.
    let priority = NftHook::PRIORITY_DESTINATION_NAT + 1;
    let hook = NftHook { chain_type: "nat", hook: NftHook::PREROUTING, priority };
    batch.add_base_chain(DNAT_TABLE, DNAT_CHAIN, hook);
    let from_this_node =
        NftRule::new().match_interface_prefix(MetaField::InputInterface, Operator::Equal, INTERFACE_PREFIX);
    let from_pods = NftRule::new().match_network(IpField::Source, Operator::Equal, &cluster_cidr.into());
    let translations = ports.iter().map(|(address, endpoint)| {
        NftRule::new()
            .load_address(NftFamily::Ipv4, IpField::Destination)
            .compare(Operator::Equal, &address.ip().octets())
            .load_meta(MetaField::TransportProtocol)
            .compare(Operator::Equal, &[IPPROTO_TCP])
            .load_destination_port()
            .compare(Operator::Equal, &address.port().to_be_bytes())
            .count_packets()
            .replace_destination(*endpoint)
    });
    for rule in [from_this_node.accept(), from_pods.accept()].into_iter().chain(translations) {
        batch.add_rule(DNAT_TABLE, DNAT_CHAIN, rule);
    }
    batch
}
