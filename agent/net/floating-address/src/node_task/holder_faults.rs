//! Reports the floating addresses that do not work. An address works if a node holds it, and no other machine uses it.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::Result;
use api_client::ResourceApi;
use api_client::node::is_node_ready;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Service};
use kube_core::ResourceExt;
use kube_core::params::ListParams;
use problem_kinds::{
    FaultImpact, NodeFault, ObjectFault, OwnerInput, PhysicalTask, ProblemKind, Remedy, RemedyCommand,
};
use resources::rules::floating_addresses::AddressPool;
use tokio::time::{sleep, timeout};

use super::FloatingAddressTask;
use crate::{AddressStatus, MacAddress};

/// A trouble is reported if two checks in this interval find it. A move of an address takes less time.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The interval after a check that may have needed the API.
const SLOW_CHECK_INTERVAL: Duration = Duration::from_secs(10);
const API_TIMEOUT: Duration = Duration::from_secs(3);
/// The networks of other nodes are unknown, and assumed to be at most this large.
const MIN_PREFIX_LENGTH: u8 = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AddressTrouble {
    NoHolder,
    /// The nodes are in this other network, for example behind a new router.
    OutsideOfNetwork(IpNet),
    UsedByNode,
    UsedByMachine(MacAddress),
}

type AddressTroubles = BTreeMap<IpAddr, AddressTrouble>;

impl FloatingAddressTask {
    pub(super) async fn report_problems(&self) {
        let kinds = [ProblemKind::FloatingAddressHolder, ProblemKind::NoAddress];
        let reporter = self.faults.add_reporter(CHECK_INTERVAL).judging(&kinds);
        let (mut last_found, mut interval) = (None, CHECK_INTERVAL);
        loop {
            sleep(interval).await;
            let status_count = self.addresses.statuses.borrow().len();
            if status_count > 0 {
                self.faults.clear(ProblemKind::FloatingAddresses);
            }
            // What cannot be checked stays as it was reported.
            let Ok(Ok(mut troubles)) = timeout(API_TIMEOUT, self.find_troubles()).await else { continue };
            let Some(earlier) = last_found.replace(troubles.clone()) else { continue };
            troubles.retain(|address, _| earlier.contains_key(address));
            let cluster_address = self.addresses.inputs.borrow().cluster_address;
            let trouble = cluster_address.and_then(|address| troubles.remove_entry(&address));
            self.faults.set(
                ProblemKind::FloatingAddressHolder,
                trouble.map(|(address, trouble)| cluster_address_fault(address, trouble)),
            );
            if let Ok(Ok(faults)) = timeout(API_TIMEOUT, self.find_service_faults(&troubles)).await {
                reporter.set(faults);
            }
            let is_local =
                troubles.is_empty() && status_count == self.addresses.plan.borrow().addresses.len();
            interval = if is_local { CHECK_INTERVAL } else { SLOW_CHECK_INTERVAL };
        }
    }

    async fn find_troubles(&self) -> Result<AddressTroubles> {
        let (plan, statuses) =
            (self.addresses.plan.borrow().clone(), self.addresses.statuses.borrow().clone());
        let mut troubles = AddressTroubles::new();
        for address in plan.addresses.into_keys() {
            let trouble = match statuses.get(&address) {
                _ if plan.members.contains(&address) => Some(AddressTrouble::UsedByNode),
                Some(AddressStatus { other_machine: Some(mac), .. }) => {
                    Some(AddressTrouble::UsedByMachine(*mac))
                }
                Some(status) => status.holder.is_none().then_some(AddressTrouble::NoHolder),
                None => self.find_trouble_without_election(address).await?,
            };
            troubles.extend(trouble.map(|trouble| (address, trouble)));
        }
        Ok(troubles)
    }

    /// This node does not compete for the address, so it asks whether another node can hold the address.
    async fn find_trouble_without_election(&self, address: IpAddr) -> Result<Option<AddressTrouble>> {
        let addresses = network::list_machine_addresses().await?;
        let own =
            addresses.iter().find(|own| own.address == self.addresses.node_address && !own.is_on_tunnel);
        let Some(own) = own else { return Ok(None) };
        let has_no_election =
            self.faults.subscribe().borrow().iter().any(|fault| fault.is(ProblemKind::FloatingAddresses));
        let is_near = |node: &IpAddr| {
            node.is_ipv4() != address.is_ipv4()
                || IpNet::new_assert(*node, MIN_PREFIX_LENGTH).contains(&address)
        };
        let may_hold = |node: &IpAddr| is_near(node) && (has_no_election || !own.network.contains(node));
        let (members, nodes) = (self.roster.get(), ResourceApi::<Node>::all(self.client.clone()));
        for member in members.iter() {
            if member.name != self.node_name
                && member.addresses.iter().any(may_hold)
                && nodes.get_opt(&member.name).await?.is_some_and(|node| is_node_ready(&node))
            {
                return Ok(None);
            }
        }
        let is_on_link = addresses.iter().any(|other| {
            other.interface_index == own.interface_index
                && !other.is_floating
                && other.network.contains(&address)
        });
        Ok(Some(if is_on_link {
            AddressTrouble::NoHolder
        } else {
            AddressTrouble::OutsideOfNetwork(own.network.trunc())
        }))
    }

    async fn find_service_faults(&self, troubles: &AddressTroubles) -> Result<Vec<ObjectFault>> {
        let pool = self.addresses.settings.borrow().as_ref().and_then(|settings| settings.pool.clone());
        let Some(pool) = pool.filter(|_| !troubles.is_empty()) else { return Ok(Vec::new()) };
        let services = ResourceApi::<Service>::all(self.client.clone()).list(&ListParams::default()).await?;
        Ok(services.into_iter().filter_map(|service| find_service_fault(&service, troubles, &pool)).collect())
    }
}

impl AddressTrouble {
    fn describe(self, address: IpAddr) -> String {
        match self {
            Self::NoHolder => format!("no node holds the floating address {address}"),
            Self::OutsideOfNetwork(network) => {
                format!(
                    "no node holds the floating address {address}. The nodes are in the network {network}"
                )
            }
            Self::UsedByNode => format!("a node has the floating address {address} as its own"),
            Self::UsedByMachine(mac) => {
                format!("the machine with the MAC address {mac} uses the floating address {address}")
            }
        }
    }

    /// `command` replaces the setting, whose value is `setting`.
    fn remedy(self, command: &'static str, setting: &str, input: OwnerInput) -> Remedy {
        let command = RemedyCommand::new(command);
        let remedy = match self {
            Self::NoHolder => Remedy::new()
                .physical("Switch on the router or all nodes", PhysicalTask::CheckNetwork)
                .inspect(
                    "Make sure that a node in this network is not excluded from load balancers",
                    "kubectl get nodes -o wide -L node.kubernetes.io/exclude-from-external-load-balancers",
                ),
            Self::UsedByNode | Self::UsedByMachine(_) => Remedy::new().physical(
                "Give that machine another address, and keep floating addresses outside the DHCP range of the router",
                PhysicalTask::ConfigureRouter,
            ),
            Self::OutsideOfNetwork(network) => match move_into_network(setting, network) {
                Some(moved) => Remedy::new().run(
                    format!("If {moved} is outside the DHCP range of the router, use it, also in DNS records and port forwardings"),
                    command.clone().arg(moved),
                ),
                None => Remedy::new(),
            },
        };
        let verb = if remedy.is_empty() { "Choose" } else { "Or choose" };
        let subject = if input == OwnerInput::FreeAddress { "a free address" } else { "free addresses" };
        remedy.run(format!("{verb} {subject} outside the DHCP range"), command.input(input))
    }
}

fn cluster_address_fault(address: IpAddr, trouble: AddressTrouble) -> NodeFault {
    let message = format!("the cluster address does not work: {}", trouble.describe(address));
    let remedy = trouble.remedy("kube-config cluster-address", &address.to_string(), OwnerInput::FreeAddress);
    NodeFault::new(ProblemKind::FloatingAddressHolder, FaultImpact::Warning, message, remedy)
}

fn find_service_fault(
    service: &Service,
    troubles: &AddressTroubles,
    pool: &AddressPool,
) -> Option<ObjectFault> {
    let ingress = service.status.as_ref()?.load_balancer.as_ref()?.ingress.as_ref()?;
    let (address, trouble) =
        ingress.iter().find_map(|ingress| troubles.get_key_value(&ingress.ip.as_ref()?.parse().ok()?))?;
    let name = service.name_any();
    let fault = ObjectFault::new(ProblemKind::NoAddress, "Service", &service.namespace()?, &name)
        .with_explanation(format!(
            "The address of the load balancer {name} does not work: {}.",
            trouble.describe(*address)
        ))
        .with_remedy(trouble.remedy(
            "kube-config address-pool",
            &pool.to_string(),
            OwnerInput::FreeAddressRange,
        ));
    Some(fault)
}

/// Returns IPv4 addresses and ranges with their last numbers in another network, or `None` if they do not fit.
fn move_into_network(ranges: &str, network: IpNet) -> Option<String> {
    let IpNet::V4(network) = network else { return None };
    let move_address = |text: &str| {
        let ([a, b, c, _], [.., last]) =
            (network.network().octets(), text.parse::<Ipv4Addr>().ok()?.octets());
        let moved = Ipv4Addr::new(a, b, c, last);
        (network.network() < moved && moved < network.broadcast()).then(|| moved.to_string())
    };
    let move_range =
        |range: &str| Some(range.split('-').map(move_address).collect::<Option<Vec<_>>>()?.join("-"));
    let moved = ranges.split(',').map(move_range).collect::<Option<Vec<_>>>()?.join(",");
    moved.parse::<AddressPool>().is_ok().then_some(moved)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggested_addresses_keep_their_last_number() {
        for (ranges, network, expected) in [
            ("192.168.1.50", "10.0.0.0/24", Some("10.0.0.50")),
            (
                "192.168.1.7,192.168.1.240-192.168.1.250",
                "10.0.4.0/22",
                Some("10.0.4.7,10.0.4.240-10.0.4.250"),
            ),
            ("192.168.1.240", "10.0.0.0/25", None),
            ("192.168.1.250-192.168.2.5", "10.0.0.0/24", None),
            ("fd00::50", "10.0.0.0/24", None),
        ] {
            assert_eq!(move_into_network(ranges, network.parse().unwrap()).as_deref(), expected);
        }
    }
}
