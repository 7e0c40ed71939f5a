//! Replaces the source address of packets that leave the cluster:
//!
//! ```text
//! table ip bramble {    # and `table ip6 bramble`, if pods have IPv6 addresses
//!     chain postrouting {
//!         type nat hook postrouting priority srcnat;
//!         ip saddr POD_CIDR ip daddr != CLUSTER_CIDR oifname != "bram*" masquerade
//!     }
//! }
//! ```

use ipnet::IpNet;

use crate::NetworkError;
use crate::filtering::nft::{
    self, IpField, MetaField, NftBatch, NftFamily, NftHook, NftRule, NftTable, Operator,
};
use crate::kernel::links::INTERFACE_PREFIX;

const TABLE_NAME: &str = "bramble";
const MASQUERADE_CHAIN: &str = "postrouting";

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
    batch.commit().await.map_err(NetworkError::MasqueradeRule)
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
