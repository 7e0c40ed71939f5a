//! `spec.clusterAddress` and `spec.addressPool` of the object ClusterSettings. The leader publishes them as annotations of a Namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use api_client::{ApiClient, ApiError, ResourceApi};
use cluster_settings::{NotPublishedError, SectionError, SectionState, SettingsSection, SettingsSpec};
use k8s_openapi::api::core::v1::Namespace;
use kube_core::params::Patch;
use resources::rules::floating_addresses::{
    ADDRESS_POOL_ANNOTATION, AddressPool, CLUSTER_ADDRESS_ANNOTATION, FloatingAddressError,
    FloatingAddressSettings, SETTINGS_NAMESPACE,
};
use serde_json::json;
use tokio::sync::watch;

use crate::address_check::{ensure_addresses_are_free, find_reserved_addresses};
use crate::error::AddressError;
use crate::plan::AddressStatuses;

#[derive(Debug, thiserror::Error)]
pub enum AddressSettingsError {
    #[error("cannot read or store the addresses of the cluster")]
    Api(#[from] ApiError),
    #[error(transparent)]
    NotPublished(#[from] NotPublishedError),
    #[error(transparent)]
    Invalid(#[from] FloatingAddressError),
    #[error(transparent)]
    Network(#[from] AddressError),
    #[error("{address} is the address of {node}: choose one that no machine has")]
    UsedByNode { address: IpAddr, node: String },
    #[error("the pool has only the network's own address or its broadcast address")]
    OnlyReservedAddresses,
    #[error(
        "an address pool needs the built-in load balancer: remove loadBalancer from the cluster's settings. If \
         /etc/bramble/config.toml has load_balancer, remove that key too, and restart the agent"
    )]
    NoLoadBalancer,
    #[error("{0} is set, but no node holds it yet (kube-config info shows problems)")]
    NotHeld(IpAddr),
}

/// Checks and changes the floating addresses from one node.
pub struct AddressSection {
    pub node_address: IpAddr,
    pub has_load_balancer: bool,
    /// Returns the names of all members by their addresses.
    pub list_members: Box<dyn Fn() -> BTreeMap<IpAddr, String> + Send + Sync>,
    pub statuses: watch::Receiver<AddressStatuses>,
}

impl AddressSection {
    /// Fails if a machine uses one of the added addresses. Returns the settings without the addresses that no machine can have.
    pub(crate) async fn check(
        &self,
        present: &FloatingAddressSettings,
        mut settings: FloatingAddressSettings,
    ) -> Result<FloatingAddressSettings, AddressSettingsError> {
        if let Some(pool) = settings.pool.as_mut().filter(|pool| Some(&**pool) != present.pool.as_ref()) {
            if !self.has_load_balancer {
                return Err(AddressSettingsError::NoLoadBalancer);
            }
            let reserved = find_reserved_addresses(self.node_address).await?;
            *pool = without_addresses(pool, &reserved).ok_or(AddressSettingsError::OnlyReservedAddresses)?;
        }
        settings.validate()?;
        let added = &list_addresses(&settings) - &list_addresses(present);
        if let Some((address, node)) =
            (self.list_members)().into_iter().find(|(address, _)| added.contains(address))
        {
            return Err(AddressSettingsError::UsedByNode { address, node });
        }
        ensure_addresses_are_free(self.node_address, &added).await?;
        Ok(settings)
    }
}

#[async_trait::async_trait]
impl SettingsSection for AddressSection {
    fn name(&self) -> &'static str {
        "addresses"
    }

    fn published_object(&self) -> &'static str {
        "the Namespace kube-system"
    }

    fn store_keys(&self) -> &'static [&'static str] {
        &["/registry/core/namespaces/kube-system"]
    }

    async fn read(&self, client: &ApiClient) -> Result<SectionState, SectionError> {
        let settings = read_published(client).await?;
        let in_effect = SettingsSpec {
            cluster_address: settings.cluster_address.map(|address| address.to_string()),
            address_pool: settings.pool.map(|pool| pool.to_string()),
            ..SettingsSpec::default()
        };
        Ok(SectionState { in_effect, ..SectionState::default() })
    }

    async fn apply(&self, client: &ApiClient, spec: &SettingsSpec) -> Result<bool, SectionError> {
        let present = read_published(client).await?;
        let wanted = self.check(&present, spec.floating_addresses()?).await?;
        if wanted != present {
            let annotations = json!({
                CLUSTER_ADDRESS_ANNOTATION: wanted.cluster_address,
                ADDRESS_POOL_ANNOTATION: wanted.pool.as_ref().map(AddressPool::to_string),
            });
            let patch = Patch::Merge(json!({"metadata": {"annotations": annotations}}));
            ResourceApi::<Namespace>::all(client.clone()).patch(SETTINGS_NAMESPACE, &patch).await?;
        }
        Ok(wanted != present)
    }
}

pub(crate) async fn read_published(client: &ApiClient) -> Result<FloatingAddressSettings, ApiError> {
    let namespace = ResourceApi::<Namespace>::all(client.clone()).get(SETTINGS_NAMESPACE).await?;
    Ok(FloatingAddressSettings::from_namespace(&namespace))
}

fn list_addresses(settings: &FloatingAddressSettings) -> BTreeSet<IpAddr> {
    settings.pool.iter().flat_map(AddressPool::addresses).chain(settings.cluster_address).collect()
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
