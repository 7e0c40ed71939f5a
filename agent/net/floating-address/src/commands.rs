//! The agent's part of `kube-config cluster-address` and `address-pool`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use agent_socket::{FloatingAddressInfo, FloatingAddressList, FloatingAddressRequest};
use api_client::{ApiClient, ApiError, ResourceApi};
use cluster_settings::{SettingsSpec, change_settings, read_settings, wait_until_published};
use k8s_openapi::api::core::v1::Service;
use kube_core::ResourceExt;
use kube_core::params::ListParams;
use resources::rules::floating_addresses::{AddressPool, FloatingAddressSettings};
use tokio::time::timeout;

use crate::address_check::find_silent_router;
use crate::error::AddressError;
use crate::settings::{AddressSection, AddressSettingsError, read_published};

/// How long a command waits until a node holds a new cluster address.
const ACQUISITION_TIMEOUT: Duration = Duration::from_secs(10);

impl AddressSection {
    /// A change needs the client of an administrator.
    pub async fn run_command(
        &self,
        client: &ApiClient,
        request: FloatingAddressRequest,
    ) -> Result<FloatingAddressList, AddressSettingsError> {
        let settings = match request {
            FloatingAddressRequest::List => read_published(client).await?,
            FloatingAddressRequest::SetClusterAddress(address) => {
                let cluster_address = Some(address.map(|address| address.to_string()).unwrap_or_default());
                let settings =
                    self.change(client, SettingsSpec { cluster_address, ..SettingsSpec::default() }).await?;
                if let Some(address) = address {
                    self.wait_until_held(address).await?;
                }
                settings
            }
            FloatingAddressRequest::SetPool(text) => {
                let pool = text.map(|text| text.parse::<AddressPool>()).transpose()?;
                let address_pool = Some(pool.map(|pool| pool.to_string()).unwrap_or_default());
                self.change(client, SettingsSpec { address_pool, ..SettingsSpec::default() }).await?
            }
        };
        Ok(self.describe_addresses(client, &settings).await?)
    }

    /// Does the leader's check first, which keeps a wrong address out of the object. Returns the published settings.
    async fn change(
        &self,
        client: &ApiClient,
        changes: SettingsSpec,
    ) -> Result<FloatingAddressSettings, AddressSettingsError> {
        let mut spec = read_settings(client).await?;
        spec.cluster_address = changes.cluster_address.clone().or(spec.cluster_address);
        spec.address_pool = changes.address_pool.clone().or(spec.address_pool);
        let wanted = self.check(&read_published(client).await?, spec.floating_addresses()?).await?;
        change_settings(client, &changes).await?;
        wait_until_published(|| async { read_published(client).await.is_ok_and(|found| found == wanted) })
            .await?;
        Ok(wanted)
    }

    async fn wait_until_held(&self, address: IpAddr) -> Result<(), AddressSettingsError> {
        let mut statuses = self.statuses.clone();
        let is_held = statuses
            .wait_for(|statuses| statuses.get(&address).is_some_and(|status| status.holder.is_some()));
        timeout(ACQUISITION_TIMEOUT, is_held)
            .await
            .map(drop)
            .map_err(|_| AddressSettingsError::NotHeld(address))
    }

    async fn describe_addresses(
        &self,
        client: &ApiClient,
        settings: &FloatingAddressSettings,
    ) -> Result<FloatingAddressList, ApiError> {
        let mut services_by_address: BTreeMap<IpAddr, Vec<String>> = BTreeMap::new();
        if let Some(pool) = &settings.pool {
            for service in ResourceApi::<Service>::all(client.clone()).list(&ListParams::default()).await? {
                let name = format!("{}/{}", service.namespace().unwrap_or_default(), service.name_any());
                let ingress =
                    service.status.and_then(|status| status.load_balancer?.ingress).unwrap_or_default();
                let addresses = ingress.into_iter().filter_map(|ingress| ingress.ip?.parse().ok());
                for address in addresses.filter(|address| pool.contains(*address)) {
                    services_by_address.entry(address).or_default().push(name.clone());
                }
            }
        }
        let has_addresses = settings.cluster_address.is_some() || settings.pool.is_some();
        let warning = if has_addresses { check_router(self.node_address).await } else { None };
        let (members, statuses) = ((self.list_members)(), self.statuses.borrow());
        let describe = |(address, services)| {
            let holder = statuses.get(&address).and_then(|status| status.holder);
            FloatingAddressInfo {
                address,
                node: holder.and_then(|holder| members.get(&holder).cloned()),
                services,
            }
        };
        Ok(FloatingAddressList {
            cluster_address: settings.cluster_address.map(|address| describe((address, Vec::new()))),
            pool: settings.pool.as_ref().map(AddressPool::to_string),
            load_balancers: services_by_address.into_iter().map(describe).collect(),
            warning,
        })
    }
}

/// Returns a warning unless the router answers. Without its answers, the addresses work until the first node fails, so the
/// user would learn of the problem only when an address has to move.
async fn check_router(node_address: IpAddr) -> Option<String> {
    match find_silent_router(node_address).await {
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
