//! The agent's part of `kube-config cluster-address` and `address-pool`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use agent_socket::{FloatingAddressInfo, FloatingAddressList, FloatingAddressRequest};
use anyhow::{Context, Result, ensure};
use api_client::{ApiClient, ResourceApi};
use floating_address::AddressError;
use k8s_openapi::api::core::v1::{Namespace, Service};
use kube_core::ResourceExt;
use kube_core::params::{ListParams, Patch};
use resources::rules::floating_addresses::{
    ADDRESS_POOL_ANNOTATION, AddressPool, CLUSTER_ADDRESS_ANNOTATION, FloatingAddressSettings,
    SETTINGS_NAMESPACE,
};
use serde_json::json;
use tokio::time::timeout;

use super::NodeAgent;
use crate::node::running_node::RunningNode;

/// How long a command waits until a node holds a new cluster address.
const ACQUISITION_TIMEOUT: Duration = Duration::from_secs(10);

impl NodeAgent {
    pub async fn run_floating_address_command(
        &self,
        request: FloatingAddressRequest,
    ) -> Result<FloatingAddressList> {
        let node = self.require_running_node()?;
        match request {
            FloatingAddressRequest::List => {}
            FloatingAddressRequest::SetClusterAddress(address) => set_cluster_address(&node, address).await?,
            FloatingAddressRequest::SetPool(text) => {
                ensure!(
                    self.config.load_balancer || text.is_none(),
                    "an address pool needs load_balancer = true in /etc/bramble/config.toml"
                );
                let mut pool: Option<AddressPool> = text.map(|text| text.parse()).transpose()?;
                if let Some(pool) = &mut pool {
                    let reserved = floating_address::find_reserved_addresses(node.state.address()?).await?;
                    *pool = without_addresses(pool, &reserved)
                        .context("the pool has only the network's own address or its broadcast address")?;
                }
                change_settings(&node, |settings| settings.pool = pool).await?;
            }
        }
        list_floating_addresses(&node).await
    }
}

/// Returns the pool without some addresses, or `None` if nothing remains. For example, `192.168.1.240/28` ends with the
/// broadcast address of `192.168.1.0/24`.
fn without_addresses(pool: &AddressPool, excluded: &[IpAddr]) -> Option<AddressPool> {
    let addresses: Vec<IpAddr> = pool.addresses().filter(|address| !excluded.contains(address)).collect();
    let is_next = |a: &IpAddr, b: &IpAddr| match (a, b) {
        (IpAddr::V4(a), IpAddr::V4(b)) => a.to_bits().checked_add(1) == Some(b.to_bits()),
        _ => false,
    };
    let ranges =
        addresses.chunk_by(is_next).filter_map(|range| Some(format!("{}-{}", range.first()?, range.last()?)));
    ranges.collect::<Vec<_>>().join(",").parse().ok()
}

/// Sets or removes the cluster address, and waits until a node holds it.
pub(super) async fn set_cluster_address(node: &RunningNode, address: Option<IpAddr>) -> Result<()> {
    change_settings(node, |settings| settings.cluster_address = address).await?;
    let Some(address) = address else { return Ok(()) };
    let mut statuses = node.floating_addresses.statuses.subscribe();
    let is_held =
        statuses.wait_for(|statuses| statuses.get(&address).is_some_and(|status| status.holder.is_some()));
    let result = timeout(ACQUISITION_TIMEOUT, is_held).await.map(drop);
    result.with_context(|| {
        format!("{address} is set, but no node holds it yet (kube-config info shows problems)")
    })
}

/// Returns a warning unless the router answers. Without its answers, the addresses work until the first node fails, so the
/// user would learn of the problem only when an address has to move.
pub(super) async fn check_router(node_address: IpAddr) -> Option<String> {
    match floating_address::find_silent_router(node_address).await {
        // A node on a VPN holds no addresses.
        Ok(None) | Err(AddressError::NotEthernet(_)) => None,
        Ok(Some(router)) => {
            let requests = if router.is_ipv4() { "ARP requests" } else { "neighbour solicitations" };
            Some(format!(
                "the router {router} does not answer {requests}, so no node holds the cluster address or those of the \
                 pool while any node is off: switch the router on, or correct the default route of the nodes"
            ))
        }
        Err(error) => {
            Some(format!("cannot check whether the router answers: {}", sys::format_error_chain(&error)))
        }
    }
}

/// Stores changed settings, unless a machine uses one of the added addresses.
async fn change_settings(
    node: &RunningNode,
    change: impl FnOnce(&mut FloatingAddressSettings),
) -> Result<()> {
    let client = node.control_plane.administrator_access().create_client().await?;
    let old_settings = read_settings(&client).await?;
    let mut settings = old_settings.clone();
    change(&mut settings);
    settings.validate()?;
    let all_addresses = |settings: &FloatingAddressSettings| -> BTreeSet<IpAddr> {
        settings.pool.iter().flat_map(AddressPool::addresses).chain(settings.cluster_address).collect()
    };
    let added = &all_addresses(&settings) - &all_addresses(&old_settings);
    for member in node.roster.get().iter() {
        let address = member.addresses.iter().find(|address| added.contains(address));
        if let Some(address) = address {
            anyhow::bail!("{address} is the address of {}: choose one that no machine has", member.name);
        }
    }
    floating_address::ensure_addresses_are_free(node.state.address()?, &added).await?;
    let patch = json!({"metadata": {"annotations": {
        CLUSTER_ADDRESS_ANNOTATION: settings.cluster_address,
        ADDRESS_POOL_ANNOTATION: settings.pool.as_ref().map(AddressPool::to_string),
    }}});
    let result = ResourceApi::<Namespace>::all(client).patch(SETTINGS_NAMESPACE, &Patch::Merge(patch)).await;
    result.map(drop).context("cannot store the addresses")
}

async fn read_settings(client: &ApiClient) -> Result<FloatingAddressSettings> {
    let namespace = ResourceApi::<Namespace>::all(client.clone()).get(SETTINGS_NAMESPACE).await;
    Ok(FloatingAddressSettings::from_namespace(
        &namespace.context("cannot read the addresses from the cluster")?,
    ))
}

async fn list_floating_addresses(node: &RunningNode) -> Result<FloatingAddressList> {
    let client = ApiClient::new(node.control_plane.client.clone());
    let settings = read_settings(&client).await?;
    let mut services_by_address: BTreeMap<IpAddr, Vec<String>> = BTreeMap::new();
    if let Some(pool) = &settings.pool {
        for service in ResourceApi::<Service>::all(client).list(&ListParams::default()).await? {
            let name = format!("{}/{}", service.namespace().unwrap_or_default(), service.name_any());
            let ingress = service.status.and_then(|status| status.load_balancer?.ingress).unwrap_or_default();
            let addresses = ingress.into_iter().filter_map(|ingress| ingress.ip?.parse().ok());
            for address in addresses.filter(|address| pool.contains(*address)) {
                services_by_address.entry(address).or_default().push(name.clone());
            }
        }
    }
    let has_addresses = settings.cluster_address.is_some() || settings.pool.is_some();
    let warning = if has_addresses { check_router(node.state.address()?).await } else { None };
    let (members, statuses) = (node.roster.get(), node.floating_addresses.statuses.borrow());
    let describe = |(address, services)| {
        let holder = statuses.get(&address).and_then(|status| status.holder);
        let member =
            holder.and_then(|holder| members.iter().find(|member| member.addresses.contains(&holder)));
        FloatingAddressInfo { address, node: member.map(|member| member.name.clone()), services }
    };
    Ok(FloatingAddressList {
        cluster_address: settings.cluster_address.map(|address| describe((address, Vec::new()))),
        pool: settings.pool.as_ref().map(AddressPool::to_string),
        load_balancers: services_by_address.into_iter().map(describe).collect(),
        warning,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_addresses_are_removed_from_a_pool() {
        let reserved = [[10, 9, 0, 0].into(), [10, 9, 1, 255].into()];
        for (pool, expected) in [
            ("10.9.1.240/28", Some("10.9.1.240-10.9.1.254")),
            ("10.9.0.240/28", Some("10.9.0.240-10.9.0.255")),
            ("10.9.1.7,10.9.0.0/30", Some("10.9.1.7,10.9.0.1-10.9.0.3")),
            ("10.9.1.255", None),
        ] {
            let pool = without_addresses(&pool.parse().unwrap(), &reserved);
            assert_eq!(pool.map(|pool| pool.to_string()).as_deref(), expected);
        }
    }
}
